//! Scenarios: one event in a settled cluster, and its expected result.

use std::sync::Arc;
use std::time::Duration;

use dmux_controller::internal::model::{Command, Reply};

use crate::check::PlanDestinations;
use crate::faults::Fault;
use crate::router::Router;
use crate::run::{Failure, Run, ScheduledEvent};
use crate::setup::Setup;
use crate::topology::{self, Site};
use crate::world::{Clock, World};

/// Maximum time from the acknowledgement of a revocation until it is effective everywhere.
const REVOKED_WITHIN: Duration = Duration::from_secs(1);
/// Long enough for every active router to send keepalives, and for every other one to expire.
const A_WHILE: Duration = Duration::from_secs(10);
/// Number of sites. Each has one router at the start.
pub(crate) const SITES: usize = topology::CLUSTER_SITES;
/// Number of the router that starts later, near the first site.
pub(crate) const LATE_ROUTER: usize = SITES;

/// A settled cluster with a router near each site.
pub(crate) async fn settled_cluster(seed: u64) -> Result<Run, Failure> {
    settled_cluster_with(seed, Setup::PLAIN).await
}

/// The same with extensions of the paper's protocol.
pub(crate) async fn settled_cluster_with(seed: u64, setup: Setup) -> Result<Run, Failure> {
    settled_cluster_in(seed, World::new(seed, SITES, setup, false)).await
}

/// The same in an existing world.
pub(crate) async fn settled_cluster_in(seed: u64, world: Arc<World>) -> Result<Run, Failure> {
    let mut run = Run::new(&world);
    for n in 0..=SITES {
        run.routers.push(Router::new(world.clone(), n, n % SITES));
    }
    for n in 0..SITES {
        run.plan(Duration::from_secs(2), ScheduledEvent::Fault(Fault::RouterStart(n)));
    }
    let settled = async {
        run.start().await?;
        run.until(Duration::from_secs(5)).await?;
        run.settle().await
    };
    match settled.await {
        Ok(_) => Ok(run),
        Err(what) => Err(run.failure(seed, what).await),
    }
}

pub(crate) async fn with_log(seed: u64, run: &Run, outcome: Result<(), String>) -> Result<(), Failure> {
    match outcome {
        Ok(()) => Ok(()),
        Err(what) => Err(run.failure(seed, what).await),
    }
}

pub(crate) async fn wait(run: &mut Run, time: Duration) -> Result<(), String> {
    run.until(run.world.now() + time).await
}

/// Proposes a command through a controller and waits for the result.
pub(crate) async fn command(run: &Run, through: Site, command: impl FnOnce(u64) -> Command) -> Result<Reply, String> {
    let store = run.nodes[through].store().ok_or("that controller is off")?;
    let at = u64::try_from(run.world.wall(Clock::Site(through)).as_millis()).unwrap_or(u64::MAX);
    let (_, reply) = store.propose_as::<Reply>(command(at), Duration::from_secs(5)).await.map_err(|e| e.to_string())?;
    Ok(reply)
}

/// The sites whose switches have entries for a router.
pub(crate) fn holders(run: &Run, n: usize) -> Vec<Site> {
    let key = topology::key(n);
    let index = run.nodes.iter().find_map(|node| node.store()?.read(|r| r.registration(&key).map(|r| r.router)));
    let holds = |site: &Site| PlanDestinations::of(run.world.switch(*site).entries()).has(&key, index);
    (0..run.world.sites()).filter(holds).collect()
}

/// The gateway of a router's registration in a controller's replica.
fn registered(run: &Run, site: Site, n: usize) -> Option<u16> {
    let key = topology::key(n);
    run.nodes[site].store()?.read(|r| r.registration(&key).map(|r| r.registration.gateway.0))
}

/// A provider's key and a router's key are revoked. Within a second, no switch has entries for routers with these keys.
/// Only the end of the revocation restores them.
///
/// # Errors
/// The condition that did not hold.
pub async fn keys_are_revoked(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = revoked(&mut run).await;
    with_log(seed, &run, outcome).await
}

async fn revoked(run: &mut Run) -> Result<(), String> {
    let mut fingerprints = Vec::new();
    for (n, providers, through) in [(0, true, 1), (1, false, 2)] {
        let all: Vec<Site> = (0..SITES).collect();
        if holders(run, n) != all {
            return Err(format!("router {n} is in the switches of {:?} only", holders(run, n)));
        }
        let chain = run.nodes[0].histories().chain(&topology::key(n));
        let fingerprint = *chain.get(usize::from(providers)).ok_or("a chain is too short")?;
        let note = format!("router {n}'s");
        let reply = command(run, through, |at| Command::Revoke { at, fingerprint, note }).await?;
        if reply != (Reply::Revoked { registrations: 1, metalinks: 0 }) {
            return Err(format!("revoking the key of router {n} answers {reply:?}"));
        }
        wait(run, REVOKED_WITHIN).await?;
        if !holders(run, n).is_empty() {
            return Err(format!("after {REVOKED_WITHIN:?} the revoked router {n} is held by {:?}", holders(run, n)));
        }
        fingerprints.push(fingerprint);
    }
    // The routers continue to register, and a restarted controller must also refuse them.
    for site in 0..SITES {
        run.perform(Fault::Crash(site)).await?;
        wait(run, Duration::from_secs(1)).await?;
        run.perform(Fault::Boot(site)).await?;
        wait(run, A_WHILE).await?;
        for n in [0, 1] {
            if !holders(run, n).is_empty() || registered(run, site, n).is_some() {
                return Err(format!("the revoked router {n} is back"));
            }
        }
    }
    run.settle().await?;
    for fingerprint in fingerprints {
        command(run, 0, |at| Command::Unrevoke { at, fingerprint }).await?;
    }
    // Without revocations, all routers must be served.
    run.settle().await.map(|_| ())
}

/// A controller loses its disk. It cannot take part under its old id, with any start options; a replacement with a new
/// id can, and no acknowledged write is lost.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_controller_is_wiped(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let site = usize::try_from(seed).unwrap_or(0) % SITES;
    let outcome = wiped(&mut run, site).await;
    with_log(seed, &run, outcome).await
}

async fn wiped(run: &mut Run, site: Site) -> Result<(), String> {
    let other = (site + 1) % SITES;
    run.perform(Fault::Wipe(site)).await?;
    // An operator's likely first attempt. Its error text does not matter here, only that nothing changes.
    let started = run.nodes[site].start().await;
    run.world.log(|| format!("under its old id: {started:?}"));
    for _ in 0..10 {
        wait(run, Duration::from_secs(1)).await?;
        if run.nodes[site].has_announced() || run.nodes[site].store().is_some_and(|store| store.is_leader()) {
            return Err(format!("node {} lost its disk and takes part again under its old id", site + 1));
        }
    }
    // The others are a majority and have all writes.
    for n in 0..SITES {
        if registered(run, other, n).is_none() {
            return Err(format!("router {n} is no longer registered"));
        }
    }
    run.perform(Fault::RouterStart(LATE_ROUTER)).await?;
    run.perform(Fault::RouterMove(LATE_ROUTER, other)).await?;
    wait(run, A_WHILE).await?;
    if registered(run, other, LATE_ROUTER) != Some(u16::try_from(other + 1).unwrap_or(0)) {
        return Err("a router that came meanwhile is not registered".into());
    }
    run.perform(Fault::Crash(site)).await?;
    run.perform(Fault::Replace(site)).await?;
    run.settle().await?;
    if run.nodes[site].store().is_none_or(|store| !store.status().voters.contains_key(&store.id())) {
        return Err("the new node has no vote".into());
    }
    Ok(())
}

/// A gateway's clock is changed by minutes in either direction. All routers stay registered, and a new one whose clock
/// agrees with theirs can register there.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_clock_is_set(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let minutes = i64::try_from(run.world.net.pick(2..11)).unwrap_or(2);
    let skew = if seed.is_multiple_of(2) { minutes * 60 } else { -minutes * 60 };
    let outcome = clock(&mut run, skew).await;
    with_log(seed, &run, outcome).await.map_err(|mut failure| {
        failure.what = format!("with a clock {skew} s ahead: {}", failure.what);
        failure
    })
}

async fn clock(run: &mut Run, skew: i64) -> Result<(), String> {
    run.perform(Fault::Clock(Clock::Site(0), skew)).await?;
    run.perform(Fault::RouterStart(LATE_ROUTER)).await?;
    wait(run, A_WHILE).await?;
    for _ in 0..10 {
        wait(run, Duration::from_secs(1)).await?;
        for n in 0..=LATE_ROUTER {
            let home = n % SITES;
            let expected = Some(u16::try_from(home + 1).unwrap_or(0));
            for site in 0..SITES {
                let got = registered(run, site, n);
                if got != expected {
                    return Err(format!("router {n} is registered at {got:?}, not {expected:?}, by node {}", site + 1));
                }
            }
        }
    }
    run.settle().await?;
    run.perform(Fault::Clock(Clock::Site(0), 0)).await?;
    run.settle().await?;
    wait(run, A_WHILE).await?;
    run.settle().await.map(|_| ())
}
