//! The faults of a soak.

use std::fmt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use dmux_lab::cloud::Cloud;
use dmux_lab::namespace::ip;
use rand::RngExt;
use rand::rngs::StdRng;

use super::network::MACHINES;

/// One daemon of each kind is not among these, because a restart would hide its growth.
pub const RESTARTED: [&str; 6] = ["paris", "oslo", "spare", "south-controller", "south-switch", "south-router"];
const MAX_SECONDS: u64 = 12;
/// The guides ask for clocks that are right to the minute.
const MAX_STEP: i64 = 55;

/// A library for LD_PRELOAD that adds the seconds in the file `clock` to the wall clock, which namespaces share.
const CLOCK: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <time.h>
static volatile long long *step = MAP_FAILED;
static int (*real)(clockid_t, struct timespec *);
__attribute__((constructor)) static void start(void) {
    real = dlsym(RTLD_NEXT, "clock_gettime");
    step = mmap(0, sizeof *step, PROT_READ, MAP_SHARED, open("clock", O_RDONLY | O_CLOEXEC), 0);
}
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = real(clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && step != MAP_FAILED) time->tv_sec += *step;
    return result;
}
"#;

/// Writes `clock.so`.
pub fn build_clock(dir: &Path) -> Result<()> {
    std::fs::write(dir.join("clock.c"), CLOCK)?;
    dmux_lab::run(Command::new("cc").args(["-shared", "-fPIC", "-o", "clock.so", "clock.c", "-ldl"]).current_dir(dir))?;
    Ok(())
}

pub fn set_clock(cloud: &Cloud, machine: &str, step: i64) -> Result<()> {
    let path = cloud.dir.join(machine).join("clock");
    let file = std::fs::File::options().create(true).truncate(false).write(true).open(path)?;
    Ok(file.write_all_at(&step.to_ne_bytes(), 0)?)
}

enum Kind {
    Restart,
    LinkFlap,
    ClockStep(i64),
}

pub struct Fault {
    kind: Kind,
    name: &'static str,
    duration: Duration,
}

impl Fault {
    pub fn draw(random: &mut StdRng) -> Self {
        let machine = MACHINES[random.random_range(0..MACHINES.len())].0;
        let (kind, name) = match random.random_range(0..3) {
            0 => (Kind::Restart, RESTARTED[random.random_range(0..RESTARTED.len())]),
            1 => (Kind::LinkFlap, machine),
            _ => (Kind::ClockStep(random.random_range(-MAX_STEP..=MAX_STEP)), machine),
        };
        Self { kind, name, duration: Duration::from_secs(random.random_range(1..=MAX_SECONDS)) }
    }

    /// Returns when the fault is over.
    pub fn happen(&self, cloud: &mut Cloud) -> Result<()> {
        let Self { name, duration, .. } = *self;
        match self.kind {
            Kind::Restart => {
                cloud.processes.get(name)?.kill();
                sleep(duration);
                cloud.processes.get(name)?.restart()?;
            }
            Kind::LinkFlap => {
                ip(&format!("link set {name} down"))?;
                sleep(duration);
                ip(&format!("link set {name} up"))?;
            }
            Kind::ClockStep(step) => {
                set_clock(cloud, name, step)?;
                sleep(duration);
                set_clock(cloud, name, 0)?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, duration, .. } = self;
        match self.kind {
            Kind::Restart => write!(f, "{name} is dead for {duration:?}"),
            Kind::LinkFlap => write!(f, "the link of {name} is down for {duration:?}"),
            Kind::ClockStep(step) => write!(f, "the clock of {name} is off by {step} s for {duration:?}"),
        }
    }
}
