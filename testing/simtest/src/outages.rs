//! Failures of a gateway do not count as flaps of its routers, but restarts of a router are.

use std::time::Duration;

use dmux_controller::internal::model::{Command, Level, Reply};

use crate::faults::Fault;
use crate::run::{Failure, Run};
use crate::scenarios::{LATE_ROUTER, SITES, command, settled_cluster_with, wait, with_log};
use crate::setup::Setup;
use crate::topology;

/// Shorter and longer than the lifetime of a registration without keepalives.
const OUTAGES: [Duration; 2] = [Duration::from_millis(1_500), Duration::from_secs(6)];
/// Number of outages: this many flaps would suppress a router.
const TIMES: usize = 3;
/// Timeout for all controllers to use the newest format version.
const AGREE: Duration = Duration::from_secs(30);

/// The switch and controller of a site, the path to its routers, the quorum, and the whole site fail repeatedly: no
/// router gets a penalty. Then a router flaps and is suppressed until an operator clears its penalty.
///
/// # Errors
/// The condition that did not hold.
pub async fn outages_are_not_counted_as_flaps(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster_with(seed, Setup { dampening: true, ..Setup::PLAIN }).await?;
    let outcome = outages(&mut run).await;
    with_log(seed, &run, outcome).await
}

async fn outages(run: &mut Run) -> Result<(), String> {
    wait_for_newest_format(run).await?;
    // Two routers at the first site, because a gateway needs a second one to distinguish a failure of the path from
    // that of a router.
    run.perform(Fault::RouterStart(LATE_ROUTER)).await?;
    run.settle().await?;
    let way = vec![(0, 0)];
    let faults = [
        ("switch", vec![Fault::SwitchOff(0)], vec![Fault::SwitchOn(0)]),
        ("controller", vec![Fault::Crash(0)], vec![Fault::Boot(0)]),
        ("way to its routers", vec![Fault::Cut(way.clone(), true)], vec![Fault::Cut(way, false)]),
        ("quorum", vec![Fault::Crash(1), Fault::Crash(2)], vec![Fault::Boot(1), Fault::Boot(2)]),
    ];
    for time in [OUTAGES; TIMES].concat() {
        for (what, begin, end) in &faults {
            perform(run, begin).await?;
            wait(run, time).await?;
            perform(run, end).await?;
            run.settle().await?;
            no_router_has_a_penalty(run).map_err(|why| format!("the {what} was away for {time:?}: {why}"))?;
        }
    }
    for _ in 0..TIMES {
        perform(
            run,
            &[Fault::Crash(0), Fault::SwitchOff(0), Fault::RouterMove(0, 1), Fault::RouterMove(LATE_ROUTER, 1)],
        )
        .await?;
        wait(run, OUTAGES[1]).await?;
        perform(run, &[Fault::SwitchOn(0), Fault::Boot(0), Fault::RouterMove(0, 0), Fault::RouterMove(LATE_ROUTER, 0)])
            .await?;
        run.settle().await?;
        no_router_has_a_penalty(run).map_err(|why| format!("a site was away, and anycast led to another: {why}"))?;
    }
    for _ in 0..TIMES {
        perform(run, &[Fault::RouterStop(0, false)]).await?;
        wait(run, OUTAGES[1]).await?;
        perform(run, &[Fault::RouterStart(0)]).await?;
        wait(run, Duration::from_millis(500)).await?;
    }
    cleared(run).await
}

async fn perform(run: &mut Run, faults: &[Fault]) -> Result<(), String> {
    for fault in faults {
        run.perform(fault.clone()).await?;
    }
    Ok(())
}

/// Waits until all controllers use the newest format version: gateways have owners, and outages excuse routers.
pub(crate) async fn wait_for_newest_format(run: &mut Run) -> Result<(), String> {
    // Refused while the controllers raise the version by themselves, which has the same result.
    if let Err(why) = command(run, 0, |_| Command::RaiseLevel { level: Level::V16 }).await {
        run.world.log(|| format!("the level is not raised by a command: {why}"));
    }
    let patience = run.world.now() + AGREE;
    while run.nodes[0].store().is_none_or(|store| store.read(|r| r.level() < Level::V16)) {
        if run.world.now() > patience {
            return Err(format!("the cluster's format version has not risen after {AGREE:?}"));
        }
        wait(run, Duration::from_millis(250)).await?;
    }
    Ok(())
}

/// Number of recorded flaps of a router.
fn flaps(run: &Run, n: usize) -> Option<u32> {
    run.nodes[0].store()?.read(|r| r.penalty(&topology::key(n), 0)).map(|penalty| penalty.flaps)
}

fn no_router_has_a_penalty(run: &Run) -> Result<(), String> {
    match (0..=SITES).find_map(|n| Some((n, flaps(run, n)?))) {
        Some((n, flaps)) => Err(format!("router {n} has {flaps} flaps")),
        None => Ok(()),
    }
}

/// The first router flaps, and an operator clears its penalty.
async fn cleared(run: &mut Run) -> Result<(), String> {
    if flaps(run, 0).is_none_or(|flaps| flaps < 2) {
        return Err(format!("a router came and went {TIMES} times, and has {:?} flaps", flaps(run, 0)));
    }
    let reply = command(run, 1, |at| Command::ClearPenalty { at, key: topology::key(0) }).await?;
    if reply != Reply::Done {
        return Err(format!("clearing its penalty answers {reply:?}"));
    }
    run.settle().await?;
    match flaps(run, 0) {
        None => Ok(()),
        Some(flaps) => Err(format!("its penalty was cleared, and it has {flaps} flaps")),
    }
}
