//! A soak: all services under traffic, with one seeded fault in each round. Certificates renew all the time.

mod faults;
mod network;
mod traffic;
mod usage;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dmux_lab::cloud::Cloud;
use dmux_lab::namespace::{Privileges, enter};
use dmux_lab::wait::until;
use rand::SeedableRng;
use rand::rngs::StdRng;

use self::faults::Fault;
use self::traffic::Service;
use self::usage::History;

const ROUND: Duration = Duration::from_secs(30);
/// Time after a fault within which all services must answer again.
const RECOVERY: Duration = Duration::from_secs(90);

pub fn run(dmux: &Path, dir: &Path, minutes: u64, seed: u64) -> Result<()> {
    enter(Privileges::Root)?;
    std::fs::create_dir(dir).with_context(|| format!("{} cannot be created: name a new folder", dir.display()))?;
    let mut cloud = network::start(&dir.canonicalize()?, dmux)?;
    let services = traffic::start(&cloud)?;
    recover(&cloud, &services)?;

    let mut random = StdRng::seed_from_u64(seed);
    let mut history = History::default();
    let mut problems = Vec::new();
    let began = Instant::now();
    while began.elapsed().as_secs() / 60 < minutes {
        let round = Instant::now();
        let fault = Fault::draw(&mut random);
        let heading = format!("{:5} s  {fault}", began.elapsed().as_secs());
        fault.happen(&mut cloud)?;
        match recover(&cloud, &services) {
            Ok(time) => println!("{heading}: all is well {:.1} s later", time.as_secs_f64()),
            Err(error) => {
                println!("{heading}: {error:#}");
                problems.push(heading);
            }
        }

        std::thread::sleep(ROUND.saturating_sub(round.elapsed()));
        history.sample(&mut cloud, &services)?;
        std::fs::write(dir.join("usage.md"), history.table())?;
    }

    println!("\n{}", history.table());
    services.iter().for_each(|service| println!("{service}"));
    problems.extend(history.growing());
    ensure!(problems.is_empty(), "see the logs in {}:\n{}", dir.display(), problems.join("\n"));
    Ok(())
}

/// Waits until each service has answered, and `dmux status` agrees.
fn recover(cloud: &Cloud, services: &[Service]) -> Result<Duration> {
    let began = Instant::now();
    let silent = || services.iter().filter(|service| !service.has_answered_since(began)).map(|service| service.name);
    until(RECOVERY, "all services answer", || silent().next().is_none().then_some(()))
        .with_context(|| Vec::from_iter(silent()).join("; "))?;

    loop {
        let status = cloud.dmux("berlin", "status").output()?;
        if status.status.success() {
            return Ok(began.elapsed());
        }
        ensure!(began.elapsed() < RECOVERY, "{}", String::from_utf8_lossy(&status.stdout));
        std::thread::sleep(Duration::from_secs(1));
    }
}
