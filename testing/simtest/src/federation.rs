//! Clusters of different operators that peer under one anycast prefix: runs with seeded faults, and the scenarios that
//! peering promises.
//!
//! Two clusters *peer* by a connection between their controllers, over which they *import* each other's routers. So a
//! gateway may send its clients to a router of another cluster. When the connection is lost, the peer is *suspect*, and
//! its routers stay in use until they expire. A router that anycast leads to another operator's gateway registers there
//! as a *guest*.
//!
//! A *site* is one gateway: a switch with its controller. Sites are numbered through all clusters, so the second
//! cluster begins at site 3. A cluster is *settled* when its controllers agree and all its switches are in sync.

use std::sync::Arc;
use std::time::Duration;

use dmux_controller::model::peering::{Import, PeerSettings, PeeringChange};
use dmux_controller::model::{Command, Destination, Model};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::certs;
use crate::check::{PlanDestinations, routers_of_new_clients};
use crate::faults::Fault;
use crate::router::Router;
use crate::run::{Failure, Report, Run, ScheduledEvent};
use crate::scenarios::{attach_log, command, poll_until, wait};
use crate::setup::Setup;
use crate::topology::{self, CLUSTER_SITES, PROTOCOLS, Site};
use crate::world::World;

/// Time for the clusters to elect leaders, and to store the addresses at which peers can connect to them.
const STARTED_AFTER: Duration = Duration::from_secs(4);

/// Interval at which scenarios look at the switches.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum time from a site's death until a peer's clients are at another router.
const FAILOVER_WITHIN: Duration = Duration::from_millis(500);

/// Maximum time from a revocation until no switch of any cluster has the router.
const REVOKED_WITHIN: Duration = Duration::from_millis(500);

/// Time after which the scenarios' imports expire.
const EXPIRE_AFTER: Duration = Duration::from_secs(90);

/// A router of the scenarios, and the site near it.
#[derive(Clone, Copy)]
struct Placed {
    router: usize,
    site: Site,
}

/// Seen from site 0, the peer's router is near, and its own cluster's router is far. Both serve protocol 41.
const NEAR: Placed = Placed { router: 1, site: CLUSTER_SITES };
const FAR: Placed = Placed { router: 0, site: 1 };

/// Proposes a change of a peering through a site's controller.
async fn change(run: &Run, site: Site, change: PeeringChange) -> Result<(), String> {
    let reply = command(run, site, |at| change.at(at)).await?;
    reply.refusal().map_or(Ok(()), |refusal| Err(refusal.to_string()))
}

/// Reads the state that a site's controller knows.
fn read<T>(run: &Run, site: Site, read: impl FnOnce(&Model) -> T) -> Result<T, String> {
    run.nodes[site].read_serving_state(read).ok_or_else(|| format!("site {site} is off"))
}

/// Starts the clusters, and lets each pair share all routers.
async fn peered(world: &Arc<World>) -> Result<Run, String> {
    let mut run = Run::new(world);
    for node in &mut run.nodes {
        node.start().await?;
    }
    sleep(STARTED_AFTER).await;

    // The first site of each cluster acts for it.
    let first_sites: Vec<Site> = (0..world.sites()).step_by(CLUSTER_SITES).collect();
    for (n, &inviter) in first_sites.iter().enumerate() {
        for &acceptor in &first_sites[..n] {
            invite_and_accept(&run, inviter, acceptor).await?;
        }
    }
    sleep(Duration::from_secs(1)).await;

    for &site in &first_sites {
        share_all_routers(&run, site).await?;
    }
    sleep(Duration::from_secs(2)).await;
    Ok(run)
}

async fn invite_and_accept(run: &Run, inviter: Site, acceptor: Site) -> Result<(), String> {
    let peering = |site: Site| run.nodes[site].peering().ok_or("a controller has no peering");
    let (token, invite) = peering(inviter)?.invite(Duration::from_secs(60), None).map_err(|why| why.text)?;
    change(run, inviter, invite).await?;
    let accept = peering(acceptor)?.accept(&token, None).await.map_err(|why| why.text)?;
    change(run, acceptor, accept).await
}

/// Lets a site's cluster export all its routers to each peer, and import all of theirs.
async fn share_all_routers(run: &Run, site: Site) -> Result<(), String> {
    let shared = PROTOCOLS.map(Destination::any);
    let settings = PeerSettings {
        exports: shared.into(),
        imports: shared.map(|destination| Import { destination, authority: None }).into(),
        expire_after_ms: EXPIRE_AFTER.as_millis() as u32,
        ..PeerSettings::default()
    };
    let peers: Vec<_> = read(run, site, |model| model.peers().map(|peer| peer.description.cluster).collect())?;
    for peer in peers {
        change(run, site, PeeringChange::Configure { peer, settings: settings.clone() }).await?;
    }
    Ok(())
}

/// The failure of a run whose clusters could not be peered.
fn failure_at_start(seed: u64, world: &World, what: String) -> Failure {
    Failure { seed, what, story: world.log_lines() }
}

/// As [`run`](crate::run), with two clusters for even seeds and three for odd ones. Peerings break, too, and whole
/// clusters die.
///
/// # Errors
/// The violated condition.
pub async fn run_federation(seed: u64, prints_log: bool) -> Result<Report, Failure> {
    let clusters = if seed.is_multiple_of(2) { 2 } else { 3 };
    // These runs are about the routers, which the clusters share, so the other services are off. Few hash buckets
    // keep the tables small, and the runs fast.
    let setup = Setup { clusters, endpoints: false, group: None, upgrade: None, buckets: 16, ..Setup::draw(seed) };
    let world = World::new(seed, clusters * CLUSTER_SITES, setup, prints_log);
    world.log(|| format!("{:?}", world.setup()));
    let mut run = peered(&world).await.map_err(|what| failure_at_start(seed, &world, what))?;

    schedule_cluster_faults(&mut run, seed);
    match run.run_seeded_faults(seed).await {
        Ok(report) => Ok(report),
        Err(what) => Err(run.failure(seed, what).await),
    }
}

/// Schedules up to three episodes in which a whole cluster is dead, or is cut off from its peers.
fn schedule_cluster_faults(run: &mut Run, seed: u64) {
    // The constant is arbitrary. It makes these draws independent of the others from the same seed.
    let mut random = StdRng::seed_from_u64(seed ^ 0xfed);
    for _ in 0..random.random_range(0..4) {
        let cluster = random.random_range(0..run.world.setup().clusters);
        let begin = run.world.now() + Duration::from_millis(random.random_range(4_000..20_000));
        let end = begin + Duration::from_millis(random.random_range(300..12_000));

        let mut faults = Vec::new();
        if random.random_bool(0.3) {
            for site in cluster * CLUSTER_SITES..(cluster + 1) * CLUSTER_SITES {
                faults.push((Fault::CrashController(site), Fault::StartController(site)));
                faults.push((Fault::SwitchOff(site), Fault::SwitchOn(site)));
            }
        } else {
            faults.push((Fault::CutPeering { cluster }, Fault::RestorePeering { cluster }));
        }

        for (fault, repair) in faults {
            run.schedule(begin, ScheduledEvent::Fault(fault));
            run.schedule(end, ScheduledEvent::Fault(repair));
        }
    }
}

/// Two settled clusters with default timers. Site 0 uses [`NEAR`], the peer's router, and has [`FAR`] as its own.
async fn two_clusters(seed: u64) -> Result<Run, Failure> {
    let world = World::new(seed, 2 * CLUSTER_SITES, Setup { clusters: 2, ..Setup::PLAIN }, false);
    world.net.set_latencies([(0, NEAR.site, Duration::from_millis(5)), (0, FAR.site, Duration::from_millis(30))]);
    let mut run = peered(&world).await.map_err(|what| failure_at_start(seed, &world, what))?;
    for Placed { router: n, site } in [FAR, NEAR] {
        run.routers.push(Router::new(world.clone(), n, site));
        run.schedule(world.now(), ScheduledEvent::Fault(Fault::StartRouter(n)));
    }

    let settled = async {
        // The controllers run already. This starts the checks of the invariants.
        run.start().await?;
        wait(&mut run, Duration::from_secs(8)).await?;
        run.settle().await?;
        if site_0_uses(&run, NEAR.router) {
            Ok(())
        } else {
            Err("the closer router of the peer is not used".to_owned())
        }
    };
    let outcome = settled.await;
    attach_log(seed, &run, outcome).await.map(|()| run)
}

/// Whether the switch of site 0 sends all new clients to the `n`th router. Tables name a router by an index, which its
/// registration has.
fn site_0_uses(run: &Run, n: usize) -> bool {
    let index = read(run, 0, |model| model.registration(&topology::router_key(n)).map(|known| known.router.0));
    let used = routers_of_new_clients(run.world.switch(0).tables(), Destination::any(topology::protocol(n)));
    used.len() == 1 && used.first().copied() == index.ok().flatten()
}

/// Waits until a condition holds, at most for `within`.
async fn until(run: &mut Run, within: Duration, what: &str, holds: impl Fn(&Run) -> bool) -> Result<(), String> {
    poll_until(run, POLL_INTERVAL, within, what, holds).await
}

/// Checks that a condition holds all the time.
async fn holds_throughout(
    run: &mut Run,
    time: Duration,
    what: &str,
    holds: impl Fn(&Run) -> bool,
) -> Result<(), String> {
    let end = run.world.now() + time;
    // The wait ends at the first violation or at the end of the time. The last line tells which it was.
    until(run, time + POLL_INTERVAL, what, |run| !holds(run) || run.world.now() >= end).await?;
    if holds(run) { Ok(()) } else { Err(format!("{what}: not all the time")) }
}

/// A peer's site dies with its router. Its clients are at another router within half a second.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_site_of_a_peer_dies(seed: u64) -> Result<(), Failure> {
    let mut run = two_clusters(seed).await?;
    let steps = async {
        for fault in [
            Fault::StopRouter { router: NEAR.router, deregisters: false },
            Fault::CrashController(NEAR.site),
            Fault::SwitchOff(NEAR.site),
        ] {
            run.perform(fault).await?;
        }
        until(&mut run, FAILOVER_WITHIN, "the own router is used", |run| site_0_uses(run, FAR.router)).await
    };
    let outcome = steps.await;
    attach_log(seed, &run, outcome).await
}

/// Only the peering breaks. The imports are suspect at once, stay in use, expire, and return with the peering.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_peering_breaks(seed: u64) -> Result<(), Failure> {
    let mut run = two_clusters(seed).await?;
    let steps = async {
        run.perform(Fault::CutPeering { cluster: 1 }).await?;
        let is_lost = |run: &Run| read(run, 0, |model| model.peers().all(|peer| peer.lost.is_some())) == Ok(true);
        until(&mut run, Duration::from_secs(4), "the peer is suspect", is_lost).await?;

        let is_used = |run: &Run| site_0_uses(run, NEAR.router);
        holds_throughout(&mut run, EXPIRE_AFTER - Duration::from_secs(1), "the peer's router is used", is_used).await?;

        // Imported routers count as registrations, so only the own one remains.
        let is_gone =
            |run: &Run| site_0_uses(run, FAR.router) && read(run, 0, |model| model.registrations().len()) == Ok(1);
        until(&mut run, Duration::from_secs(20), "the imports expire", is_gone).await?;

        run.heal().await?;
        until(&mut run, Duration::from_secs(20), "the peer's router is used again", is_used).await
    };
    let outcome = steps.await;
    attach_log(seed, &run, outcome).await
}

/// Both clusters lose their quorums for longer than imports last. The gateway goes on with the peer's router, and
/// leaves it when it dies. The expiry of imports is a write to the replicated state, so it needs a quorum.
///
/// # Errors
/// The condition that did not hold.
pub async fn imports_outlast_the_quorum(seed: u64) -> Result<(), Failure> {
    let mut run = two_clusters(seed).await?;
    let steps = async {
        // No controller can be called any more, so Raft stops. Switches and routers still reach each other.
        for site in 0..run.nodes.len() {
            run.perform(Fault::CloseRaftPort(site)).await?;
        }
        holds_throughout(&mut run, 2 * EXPIRE_AFTER, "the peer's router is used", |run| site_0_uses(run, NEAR.router))
            .await?;
        run.perform(Fault::StopRouter { router: NEAR.router, deregisters: false }).await?;
        until(&mut run, Duration::from_secs(5), "the own router is used", |run| site_0_uses(run, FAR.router)).await
    };
    let outcome = steps.await;
    attach_log(seed, &run, outcome).await
}

/// Anycast moves a router to the other operator, where no switch ever lacks it. Its own operator then revokes it.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_guest_is_revoked_by_its_operator(seed: u64) -> Result<(), Failure> {
    let mut run = two_clusters(seed).await?;
    let steps = async {
        let key = topology::router_key(NEAR.router);
        let holders = |run: &Run| switches_accepting(run, NEAR.router);
        // Site 2 is in the first cluster, like site 0.
        run.perform(Fault::MoveRouter { router: NEAR.router, to: 2 }).await?;
        holds_throughout(&mut run, Duration::from_secs(6), "all switches have the router", |run| {
            holders(run) == run.nodes.len()
        })
        .await?;
        // A registration is *own* in the cluster whose gateway has it, even if the router is a guest there.
        let is_own = |site| read(&run, site, |model| model.own_registration(&key).is_some());
        let is_at_new_cluster = is_own(0)?;
        let is_at_old_cluster = is_own(NEAR.site)?;
        if !is_at_new_cluster || is_at_old_cluster {
            return Err("the router has not moved".into());
        }
        // Routers get penalties for coming and going. The time affects only a penalty's height.
        let any_time = 0;
        if read(&run, NEAR.site, |model| model.penalty(&key, any_time))?.is_some() {
            return Err("its move has cost a penalty".into());
        }

        // The router's own key is the first of its chain.
        let fingerprint = certs::router_keys(NEAR.router)[0];
        command(&run, NEAR.site, |at| Command::Revoke { at, fingerprint, note: String::new() }).await?;
        until(&mut run, REVOKED_WITHIN, "no switch has the router", |run| holders(run) == 0).await?;
        holds_throughout(&mut run, Duration::from_secs(15), "the router stays out", |run| holders(run) == 0).await
    };
    let outcome = steps.await;
    attach_log(seed, &run, outcome).await
}

/// The number of switches that pass the packets of the `n`th router on to its clients. A switch does so only for the
/// routers that its tables name as sources of answers.
fn switches_accepting(run: &Run, n: usize) -> usize {
    let accepts = |site: &Site| {
        PlanDestinations::of(run.world.switch(*site).entries()).answer_sources.contains(&topology::address(n))
    };
    (0..run.nodes.len()).filter(accepts).count()
}
