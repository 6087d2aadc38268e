//! The measured processes: their programs, versions and CPU time.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use dmux_lab::Testbed;
use rustix::time::{ClockId, clock_gettime};

/// The first line that `program --version` prints.
pub fn version(program: &Path) -> String {
    let output = Command::new(program)
        .arg(if program.ends_with("haproxy") { "-v" } else { "--version" })
        .stdin(Stdio::null())
        .output();
    let line = output.ok().and_then(|o| {
        let text = String::from_utf8_lossy(if o.stdout.is_empty() { &o.stderr } else { &o.stdout }).into_owned();
        text.lines().next().map(str::to_owned)
    });
    line.unwrap_or_else(|| "version unknown".to_owned())
}

/// The name and version of a program, without what follows them.
pub fn version_on_path(name: &str) -> String {
    let line = dmux_lab::on_path(name).map(|program| version(&program)).unwrap_or_default();
    let number = line.split(' ').find(|word| word.contains(|c: char| c.is_ascii_digit()));
    format!("{name} {}", number.unwrap_or("(missing)"))
}

/// The `dmux` binary beside this one, as `cargo build --release --workspace --bins` leaves it.
pub fn dmux_binary() -> Result<PathBuf> {
    let own = std::env::current_exe().context("cannot find the path of this program")?;
    let dmux = own.with_file_name("dmux");
    if !dmux.is_file() {
        bail!("no dmux beside dmux-bench: run `cargo build --release --workspace --bins` first");
    }
    Ok(dmux)
}

/// A testbed in `dir`, for the `dmux` beside this program. Its switches run machine code from the first packet on.
pub fn testbed(dir: &Path) -> Result<Testbed> {
    let mut testbed = Testbed::new(&dmux_binary()?, dir)?;
    testbed.compiles_at_load = true;
    Ok(testbed)
}

/// CPU time that a process has used so far, all threads, user and system.
pub fn cpu_time(pid: u32) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .with_context(|| format!("process {pid} is gone: its CPU time cannot be read"))?;
    let ticks = stat_ticks(&stat).context("/proc/PID/stat is not as expected")?;
    let per_second = rustix::param::clock_ticks_per_second();
    Ok(Duration::from_nanos(ticks * 1_000_000_000 / per_second))
}

/// CPU time that the whole machine has used since its start.
pub fn machine_cpu_time() -> Result<Duration> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let ticks: Vec<u64> =
        stat.lines().next().unwrap_or("").split_whitespace().skip(1).filter_map(|n| n.parse().ok()).collect();
    // user, nice, system, idle, waiting, interrupts, soft interrupts
    let [user, nice, system, _, _, hard, soft, ..] = ticks[..] else { bail!("/proc/stat is not as expected") };
    let per_second = rustix::param::clock_ticks_per_second();
    Ok(Duration::from_millis((user + nice + system + hard + soft) * 1000 / per_second))
}

/// CPU time of the calling thread. Unlike wall-clock time, it excludes time in which other threads run.
pub fn thread_cpu_time() -> Result<Duration> {
    Ok(clock_gettime(ClockId::ThreadCPUTime).try_into()?)
}

/// `utime + stime`: fields 14 and 15. They are counted from the closing bracket, because the name in field 2 may
/// contain anything.
fn stat_ticks(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    user.checked_add(system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_read_behind_any_name() {
        let stat = "42 (a) b (c)) S 1 2 3 4 5 6 7 8 9 10 110 20 0 0 20 0 1 0 100";
        assert_eq!(stat_ticks(stat), Some(130));
        assert_eq!(stat_ticks("42 (x) S 1 2"), None);
    }

    #[test]
    fn own_cpu_time_grows() {
        let before = cpu_time(std::process::id()).unwrap();
        let mut x = 0u64;
        while cpu_time(std::process::id()).unwrap() == before {
            x = std::hint::black_box(x.wrapping_add(1));
        }
        assert!(cpu_time(std::process::id()).unwrap() > before);
    }
}
