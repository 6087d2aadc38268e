//! A scenario: failures of a gateway do not count as flaps of its routers, but restarts of a router do.
//!
//! A router *flaps* when its registration ends and begins again. Each flap adds to its *penalty*, and a router with a
//! high penalty gets no clients (flap dampening).
//!
//! A *site* is one gateway: a switch with its controller. Router `n` is registered at site `n`, and stays so by regular
//! keepalives. All outages here are those of site 0.

use std::time::Duration;

use dmux_controller::internal::model::{Command, Level, Reply};

use crate::faults::Fault;
use crate::run::{Failure, Run};
use crate::scenarios::{LATE_ROUTER, SITES, attach_log, command, settled_cluster_with, wait};
use crate::setup::Setup;
use crate::topology;

/// Shorter and longer than the lifetime of a registration without keepalives.
const OUTAGES: [Duration; 2] = [Duration::from_millis(1_500), Duration::from_secs(6)];
/// Number of outages: this many flaps would suppress a router.
const TIMES: usize = 3;
/// Timeout of [`wait_for_format_16`].
const FORMAT_TIMEOUT: Duration = Duration::from_secs(30);

/// The switch and controller of a site, the path to its routers, the quorum, and the whole site fail repeatedly: no
/// router gets a penalty. Then a router flaps and is suppressed until an operator clears its penalty.
///
/// # Errors
/// The condition that did not hold.
pub async fn outages_are_not_counted_as_flaps(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster_with(seed, Setup { dampening: true, ..Setup::PLAIN }).await?;
    let outcome = fail_gateway_then_router(&mut run).await;
    attach_log(seed, &run, outcome).await
}

async fn fail_gateway_then_router(run: &mut Run) -> Result<(), String> {
    wait_for_format_16(run).await?;
    // Two routers at the first site, because a gateway needs a second one to distinguish a failure of the path from
    // that of a router.
    run.perform(Fault::StartRouter(LATE_ROUTER)).await?;
    run.settle().await?;

    for duration in [OUTAGES; TIMES].concat() {
        fail_each_part(run, duration).await?;
    }
    for _ in 0..TIMES {
        fail_whole_site(run).await?;
    }

    // Now the first router really flaps.
    for _ in 0..TIMES {
        run.perform(Fault::StopRouter { router: 0, deregisters: false }).await?;
        wait(run, OUTAGES[1]).await?;
        run.perform(Fault::StartRouter(0)).await?;
        wait(run, Duration::from_millis(500)).await?;
    }
    clear_penalty(run).await
}

/// Each part on which the first site's registrations depend fails for some time.
async fn fail_each_part(run: &mut Run, duration: Duration) -> Result<(), String> {
    let within_site = vec![(0, 0)];
    for (part, faults, repairs) in [
        ("switch", vec![Fault::SwitchOff(0)], vec![Fault::SwitchOn(0)]),
        ("controller", vec![Fault::CrashController(0)], vec![Fault::StartController(0)]),
        ("way to its routers", vec![Fault::CutLinks(within_site.clone())], vec![Fault::RestoreLinks(within_site)]),
        (
            "quorum",
            vec![Fault::CrashController(1), Fault::CrashController(2)],
            vec![Fault::StartController(1), Fault::StartController(2)],
        ),
    ] {
        outage(run, &faults, duration, &repairs).await?;
        no_router_has_a_penalty(run).map_err(|why| format!("the {part} was away for {duration:?}: {why}"))?;
    }
    Ok(())
}

/// The first site fails, and anycast leads its routers to the second until it returns.
async fn fail_whole_site(run: &mut Run) -> Result<(), String> {
    let faults = [
        Fault::CrashController(0),
        Fault::SwitchOff(0),
        Fault::MoveRouter { router: 0, to: 1 },
        Fault::MoveRouter { router: LATE_ROUTER, to: 1 },
    ];
    let repairs = [
        Fault::SwitchOn(0),
        Fault::StartController(0),
        Fault::MoveRouter { router: 0, to: 0 },
        Fault::MoveRouter { router: LATE_ROUTER, to: 0 },
    ];
    outage(run, &faults, OUTAGES[1], &repairs).await?;
    no_router_has_a_penalty(run).map_err(|why| format!("a site was away, and anycast led to another: {why}"))
}

async fn outage(run: &mut Run, faults: &[Fault], duration: Duration, repairs: &[Fault]) -> Result<(), String> {
    perform(run, faults).await?;
    wait(run, duration).await?;
    perform(run, repairs).await?;
    run.settle().await?;
    Ok(())
}

async fn perform(run: &mut Run, faults: &[Fault]) -> Result<(), String> {
    for fault in faults {
        run.perform(fault.clone()).await?;
    }
    Ok(())
}

/// Waits until the replicated state has at least format version (`Level`) 16. From that version on, a gateway has an
/// owner, and its outage costs its routers no penalty.
pub(crate) async fn wait_for_format_16(run: &mut Run) -> Result<(), String> {
    // Refused while the controllers raise the version by themselves, which has the same result.
    if let Err(why) = command(run, 0, |_| Command::RaiseLevel { level: Level::V16 }).await {
        run.world.log(|| format!("the level is not raised by a command: {why}"));
    }
    let deadline = run.world.now() + FORMAT_TIMEOUT;
    while run.nodes[0].store().is_none_or(|store| store.read(|state| state.level() < Level::V16)) {
        if run.world.now() > deadline {
            return Err(format!("the cluster's format version has not risen after {FORMAT_TIMEOUT:?}"));
        }
        wait(run, Duration::from_millis(250)).await?;
    }
    Ok(())
}

/// Number of recorded flaps of a router.
fn flaps(run: &Run, n: usize) -> Option<u32> {
    // The time affects only a penalty's height, which decays.
    let any_time = 0;
    run.nodes[0].store()?.read(|state| state.penalty(&topology::router_key(n), any_time)).map(|penalty| penalty.flaps)
}

fn no_router_has_a_penalty(run: &Run) -> Result<(), String> {
    match (0..=SITES).find_map(|n| Some((n, flaps(run, n)?))) {
        Some((n, flaps)) => Err(format!("router {n} has {flaps} flaps")),
        None => Ok(()),
    }
}

/// Checks that the first router has a penalty, and that an operator can clear it.
async fn clear_penalty(run: &mut Run) -> Result<(), String> {
    if flaps(run, 0).is_none_or(|flaps| flaps < 2) {
        return Err(format!("a router came and went {TIMES} times, and has {:?} flaps", flaps(run, 0)));
    }

    let reply = command(run, 1, |at| Command::ClearPenalty { at, key: topology::router_key(0) }).await?;
    if reply != Reply::Done {
        return Err(format!("clearing its penalty answers {reply:?}"));
    }
    run.settle().await?;
    match flaps(run, 0) {
        None => Ok(()),
        Some(flaps) => Err(format!("its penalty was cleared, and it has {flaps} flaps")),
    }
}
