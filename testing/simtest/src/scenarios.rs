//! The steps that all scenarios share, and three scenarios: revoked keys, a lost disk, and a wrong clock.
//!
//! A *scenario* starts a cluster, waits until it is *settled* (all controllers agree, and all switches are in sync),
//! causes one event, and checks the result. The seed varies latencies and timing. All invariants are checked while it
//! waits.
//!
//! A *site* is one gateway: a switch with its controller. At the start, router `n` is registered at site `n`. Its
//! certificate is signed by its *provider*, the organisation that runs it.

use std::sync::Arc;
use std::time::Duration;

use dmux_controller::internal::model::{AccessLink, Command, Metanet, Reply};
use dmux_controller::model::Fingerprint;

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
const OBSERVATION: Duration = Duration::from_secs(10);
/// Number of sites. Each has one router at the start.
pub(crate) const SITES: usize = topology::CLUSTER_SITES;
/// Number of the router that starts later, near the first site.
pub(crate) const LATE_ROUTER: usize = SITES;

/// A site that varies with the seed.
pub(crate) fn site_of_seed(seed: u64) -> Site {
    usize::try_from(seed).unwrap_or(0) % SITES
}

/// A settled cluster with a router near each site.
pub(crate) async fn settled_cluster(seed: u64) -> Result<Run, Failure> {
    settled_cluster_with(seed, Setup::PLAIN).await
}

/// The same with other features than those of [`Setup::PLAIN`].
pub(crate) async fn settled_cluster_with(seed: u64, setup: Setup) -> Result<Run, Failure> {
    settled_cluster_in(seed, World::new(seed, SITES, setup, false)).await
}

/// The same in an existing world.
pub(crate) async fn settled_cluster_in(seed: u64, world: Arc<World>) -> Result<Run, Failure> {
    let mut run = Run::new(&world);
    // The last one is `LATE_ROUTER`, which a scenario starts if it needs it.
    for n in 0..=SITES {
        run.routers.push(Router::new(world.clone(), n, n % SITES));
    }
    for n in 0..SITES {
        run.schedule(Duration::from_secs(2), ScheduledEvent::Fault(Fault::StartRouter(n)));
    }

    let settled = async {
        run.start().await?;
        run.advance_to(Duration::from_secs(5)).await?;
        run.settle().await
    };
    match settled.await {
        Ok(_) => Ok(run),
        Err(what) => Err(run.failure(seed, what).await),
    }
}

/// Adds the run's log and the state of its nodes to a condition that did not hold.
pub(crate) async fn attach_log(seed: u64, run: &Run, outcome: Result<(), String>) -> Result<(), Failure> {
    match outcome {
        Ok(()) => Ok(()),
        Err(what) => Err(run.failure(seed, what).await),
    }
}

/// Lets time pass, with the scheduled events and the checks of the invariants.
pub(crate) async fn wait(run: &mut Run, time: Duration) -> Result<(), String> {
    run.advance_to(run.world.now() + time).await
}

/// Waits until a condition holds, at most for `within`. It is tested at this `interval`, and `what` describes it.
pub(crate) async fn poll_until(
    run: &mut Run,
    interval: Duration,
    within: Duration,
    what: &str,
    holds: impl Fn(&Run) -> bool,
) -> Result<(), String> {
    let deadline = run.world.now() + within;
    while !holds(run) {
        if run.world.now() >= deadline {
            return Err(format!("{what}: not within {within:?}"));
        }
        wait(run, interval).await?;
    }
    Ok(())
}

/// Proposes a command through a controller and waits for the result. `command` gets that controller's Unix time in ms.
pub(crate) async fn command(run: &Run, through: Site, command: impl FnOnce(u64) -> Command) -> Result<Reply, String> {
    let store = run.nodes[through].store().ok_or("that controller is off")?;
    let at = run.world.unix_ms(Clock::Controller(through));
    let (_, reply) = store.propose_as::<Reply>(command(at), Duration::from_secs(5)).await.map_err(|e| e.to_string())?;
    Ok(reply)
}

/// Creates an access link and a metanet, through two different controllers.
pub(crate) async fn create_link_and_metanet(run: &Run, link: AccessLink, metanet: Metanet) -> Result<(), String> {
    let replies = [
        command(run, 0, |at| Command::PutAccessLink { at, link }).await?,
        command(run, 1, |at| Command::PutMetanet { at, metanet }).await?,
    ];
    match replies.iter().find(|reply| **reply != Reply::Done) {
        Some(reply) => Err(format!("preparing answers {reply:?}")),
        None => Ok(()),
    }
}

/// The sites whose switches have entries for a router.
pub(crate) fn switches_with_router(run: &Run, n: usize) -> Vec<Site> {
    let key = topology::router_key(n);
    let index = run.nodes.iter().find_map(|node| node.store()?.read(|state| Some(state.registration(&key)?.router)));
    let holds = |site: &Site| PlanDestinations::of(run.world.switch(*site).entries()).names_router(&key, index);
    (0..run.world.sites()).filter(holds).collect()
}

/// The gateway of a router's registration in a controller's replica.
fn registered_at(run: &Run, site: Site, n: usize) -> Option<u16> {
    let key = topology::router_key(n);
    run.nodes[site].store()?.read(|state| Some(state.registration(&key)?.registration.gateway.0))
}

/// A provider's key and a router's key are revoked. Within a second, no switch has entries for routers with these keys.
/// Only the end of the revocation restores them.
///
/// # Errors
/// The condition that did not hold.
pub async fn keys_are_revoked(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = revoke_and_restore(&mut run).await;
    attach_log(seed, &run, outcome).await
}

/// The places of keys in a router's certificate chain.
const OWN_KEY: usize = 0;
const PROVIDER_KEY: usize = 1;

/// Revokes a key of the `n`th router through a controller, and checks that all switches drop the router in time.
async fn revoke(run: &mut Run, n: usize, place_in_chain: usize, through: Site) -> Result<Fingerprint, String> {
    let sites = switches_with_router(run, n);
    if sites.len() != SITES {
        return Err(format!("router {n} is in the switches of {sites:?} only"));
    }

    let chain = run.nodes[0].history().certificate_keys(&topology::router_key(n));
    let fingerprint = *chain.get(place_in_chain).ok_or("a chain is too short")?;
    let note = format!("router {n}'s");
    let reply = command(run, through, |at| Command::Revoke { at, fingerprint, note }).await?;
    if reply != (Reply::Revoked { registrations: 1, metalinks: 0 }) {
        return Err(format!("revoking the key of router {n} answers {reply:?}"));
    }

    wait(run, REVOKED_WITHIN).await?;
    let sites = switches_with_router(run, n);
    if !sites.is_empty() {
        return Err(format!("after {REVOKED_WITHIN:?} the revoked router {n} is held by {sites:?}"));
    }
    Ok(fingerprint)
}

async fn revoke_and_restore(run: &mut Run) -> Result<(), String> {
    // Each router has a provider's certificate of its own, so each revocation affects one router.
    let fingerprints = [revoke(run, 0, PROVIDER_KEY, 1).await?, revoke(run, 1, OWN_KEY, 2).await?];

    // The routers continue to register, and a restarted controller must also refuse them.
    for site in 0..SITES {
        run.perform(Fault::CrashController(site)).await?;
        wait(run, Duration::from_secs(1)).await?;
        run.perform(Fault::StartController(site)).await?;
        wait(run, OBSERVATION).await?;
        for n in [0, 1] {
            if !switches_with_router(run, n).is_empty() || registered_at(run, site, n).is_some() {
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

/// A controller loses its disk. It cannot take part under its old id; a replacement with a new id can, and no
/// acknowledged write is lost.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_controller_is_wiped(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let site = site_of_seed(seed);
    let outcome = wipe_and_replace(&mut run, site).await;
    attach_log(seed, &run, outcome).await
}

async fn wipe_and_replace(run: &mut Run, site: Site) -> Result<(), String> {
    let other = (site + 1) % SITES;
    run.perform(Fault::WipeController(site)).await?;

    // An operator's likely first attempt. Its error text does not matter here, only that nothing changes.
    let started = run.nodes[site].start().await;
    run.world.log(|| format!("under its old id: {started:?}"));
    for _ in 0..10 {
        wait(run, Duration::from_secs(1)).await?;
        if run.nodes[site].may_write_switch() || run.nodes[site].store().is_some_and(|store| store.is_leader()) {
            return Err(format!("site {site} lost its disk and takes part again under its old id"));
        }
    }

    // The others are a majority and have all writes.
    for n in 0..SITES {
        if registered_at(run, other, n).is_none() {
            return Err(format!("router {n} is no longer registered"));
        }
    }

    // They also accept new writes.
    run.perform(Fault::StartRouter(LATE_ROUTER)).await?;
    run.perform(Fault::MoveRouter { router: LATE_ROUTER, to: other }).await?;
    wait(run, OBSERVATION).await?;
    if registered_at(run, other, LATE_ROUTER) != Some(topology::gateway(other).0) {
        return Err("a router that came meanwhile is not registered".into());
    }

    run.perform(Fault::CrashController(site)).await?;
    run.perform(Fault::ReplaceController(site)).await?;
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
    let minutes = i64::try_from(run.world.net.random_in(2..11)).unwrap_or(2);
    let skew = if seed.is_multiple_of(2) { minutes * 60 } else { -minutes * 60 };
    let outcome = register_with_wrong_clock(&mut run, skew).await;
    attach_log(seed, &run, outcome).await.map_err(|mut failure| {
        failure.what = format!("with a clock {skew} s ahead: {}", failure.what);
        failure
    })
}

async fn register_with_wrong_clock(run: &mut Run, skew: i64) -> Result<(), String> {
    run.perform(Fault::SetClockError { clock: Clock::Controller(0), seconds: skew }).await?;
    run.perform(Fault::StartRouter(LATE_ROUTER)).await?;
    wait(run, OBSERVATION).await?;

    for _ in 0..10 {
        wait(run, Duration::from_secs(1)).await?;
        for n in 0..=LATE_ROUTER {
            let home = n % SITES;
            let expected = Some(topology::gateway(home).0);
            for site in 0..SITES {
                let got = registered_at(run, site, n);
                if got != expected {
                    return Err(format!("router {n} is registered at {got:?}, not {expected:?}, by site {site}"));
                }
            }
        }
    }
    run.settle().await?;

    // The correction of the clock is a jump, too.
    run.perform(Fault::SetClockError { clock: Clock::Controller(0), seconds: 0 }).await?;
    run.settle().await?;
    wait(run, OBSERVATION).await?;
    run.settle().await.map(|_| ())
}
