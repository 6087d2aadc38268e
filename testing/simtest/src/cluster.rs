//! Scenarios of the Raft cluster: distant members, a partitioned member, leaders in trouble, a member that crashes while it receives a
//! snapshot, and a replaced member that returns.

use std::time::Duration;

use dmux_controller::model::Command;

use crate::access;
use crate::endpoint::Endpoint;
use crate::faults::Fault;
use crate::node::Node;
use crate::quorum_loss;
use crate::run::{Failure, Run, ScheduledEvent};
use crate::scenarios::{SITES, command, settled_cluster, settled_cluster_in, settled_cluster_with, wait, with_log};
use crate::setup::Setup;
use crate::topology::Site;
use crate::world::World;
use crate::{faults, topology};

/// One-way latencies between Europe, America and Asia, ms.
const CONTINENTS: [(Site, Site, u64); 3] = [(0, 1, 110), (1, 2, 130), (2, 0, 150)];
/// The longest round-trip time.
const ROUND_TRIP: Duration = Duration::from_millis(300);
/// Maximum latency of a write through a follower: it goes to the leader, and may wait for an earlier replication.
const WRITTEN_WITHIN: Duration = Duration::from_millis(4 * 300);
/// Maximum time without a leader.
const LED_WITHIN: Duration = Duration::from_secs(5);
/// Maximum time to replicate missed entries after an outage.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(3);
/// Long enough for TCP's retransmission interval to reach 30 s.
const OUTAGE: Duration = Duration::from_secs(60);
/// Log entries: more than are kept after a snapshot, and more than the snapshot interval.
const MANY: usize = 60;
const LOOK: Duration = Duration::from_millis(50);

/// Controllers on three continents with default timers form a stable cluster and survive the loss of their leader.
///
/// # Errors
/// The condition that did not hold.
pub async fn continents_agree(seed: u64) -> Result<(), Failure> {
    let world = World::new(seed, SITES, Setup::PLAIN, false);
    world.net.put_apart(CONTINENTS.map(|(a, b, way)| (a, b, Duration::from_millis(way))));
    let mut run = settled_cluster_in(seed, world).await?;
    let outcome = far_apart(&mut run).await;
    with_log(seed, &run, outcome).await
}

async fn far_apart(run: &mut Run) -> Result<(), String> {
    let term = term(run)?;
    for site in (0..SITES).cycle().take(30) {
        let began = run.world.now();
        write(run, site).await?;
        let took = run.world.now() - began;
        if took > WRITTEN_WITHIN {
            return Err(format!("with {ROUND_TRIP:?} between sites a write through site {site} took {took:?}"));
        }
        wait(run, Duration::from_secs(1)).await?;
    }
    if self::term(run)? != term {
        return Err(format!("nothing happened, and there was an election: term {term} is {} now", self::term(run)?));
    }
    let leader = leader(run).ok_or("nobody leads")?;
    run.perform(Fault::Crash(leader)).await?;
    let gone = run.world.now();
    until(run, LED_WITHIN, "the others have a leader", |run| self::leader(run).is_some()).await?;
    write(run, (leader + 1) % SITES).await?;
    run.world.log(|| format!("led and written {:?} after the leader's end", run.world.now() - gone));
    run.perform(Fault::Boot(leader)).await?;
    run.settle().await.map(|_| ())
}

/// A controller is partitioned for a minute. After its return it soon has the missed entries, and the others keep their
/// leader.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_cut_off_controller_returns(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = cut_off(&mut run, usize::try_from(seed).unwrap_or(0) % SITES).await;
    with_log(seed, &run, outcome).await
}

async fn cut_off(run: &mut Run, site: Site) -> Result<(), String> {
    let other = (site + 1) % SITES;
    run.perform(Fault::Sever(site, true)).await?;
    until(run, LED_WITHIN, "the others have a leader", |run| leader(run).is_some_and(|leader| leader != site)).await?;
    let led = leader(run);
    for _ in 0..MANY {
        write(run, other).await?;
    }
    wait(run, OUTAGE).await?;
    let (term, missed) = (term_of(run, other)?, applied(run, other));
    run.perform(Fault::Sever(site, false)).await?;
    until(run, CAUGHT_UP_WITHIN, "it has caught up", |run| applied(run, site) >= missed).await?;
    wait(run, LED_WITHIN).await?;
    if leader(run) != led || term_of(run, other)? != term {
        return Err("its return deposed the leader".into());
    }
    run.settle().await.map(|_| ())
}

/// The leader hangs: its connections stay open without traffic. The others elect a new leader, which remains in office
/// when the old one resumes.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_leader_hangs(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = hung(&mut run).await;
    with_log(seed, &run, outcome).await
}

async fn hung(run: &mut Run) -> Result<(), String> {
    for hangs_for in [LED_WITHIN, OUTAGE] {
        let old = leader(run).ok_or("nobody leads")?;
        let goes_on = run.world.now() + hangs_for;
        run.perform(Fault::Hang(old, true)).await?;
        until(run, LED_WITHIN, "the others have a leader", |run| leader(run).is_some_and(|leader| leader != old))
            .await?;
        let led = leader(run);
        for site in (0..SITES).filter(|site| *site != old) {
            write(run, site).await?;
        }
        run.until(goes_on).await?;
        run.perform(Fault::Hang(old, false)).await?;
        run.settle().await?;
        if leader(run) != led {
            return Err("its return deposed the leader".into());
        }
    }
    Ok(())
}

/// The quorum is lost for a long time, in which controllers, switches and routers restart. Clients are answered all the
/// time, and the cluster settles afterwards.
///
/// # Errors
/// The condition that did not hold.
pub async fn the_quorum_is_lost(seed: u64, time: Duration) -> Result<(), Failure> {
    let mut run = settled_cluster_with(
        seed,
        Setup { buckets: 16, group: Some(topology::group(seed.is_multiple_of(2))), ..Setup::PLAIN },
    )
    .await?;
    let outcome = without_quorum(&mut run, seed, time).await;
    with_log(seed, &run, outcome).await
}

async fn without_quorum(run: &mut Run, seed: u64, time: Duration) -> Result<(), String> {
    for site in 0..SITES {
        run.endpoints.push(Endpoint::new(run.world.clone(), site, access::mac(site)));
        run.perform(Fault::EndpointStart(site)).await?;
    }
    run.create_services();
    let end = run.world.now() + time;
    let max_pause = OUTAGE.max(time / 100);
    for (at, fault) in faults::of_servers(seed, run.world.now()..end, max_pause) {
        run.plan(at, ScheduledEvent::Fault(fault));
    }
    run.settle().await?;

    for (at, fault) in quorum_loss::draw(seed, SITES, run.routers.len(), run.world.now()..end, max_pause) {
        run.plan(at, ScheduledEvent::Fault(fault));
    }
    run.until(end).await?;
    run.heal().await?;
    run.settle().await.map(|_| ())
}

/// A firewall closes the leader's port. Another controller takes over, and the others can write.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_leader_cannot_be_called(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = port_closed(&mut run).await;
    with_log(seed, &run, outcome).await
}

async fn port_closed(run: &mut Run) -> Result<(), String> {
    let old = leader(run).ok_or("nobody leads")?;
    run.perform(Fault::ClosePort(old, true)).await?;
    until(run, 2 * LED_WITHIN, "another one leads", |run| leader(run).is_some_and(|leader| leader != old)).await?;
    let led = leader(run);
    wait(run, OUTAGE).await?;
    for site in (0..SITES).filter(|site| *site != old) {
        write(run, site).await?;
    }
    if leader(run) != led || has_quorum(run, old) {
        return Err(format!("site {:?} leads, and the old leader has a quorum: {}", leader(run), has_quorum(run, old)));
    }
    run.perform(Fault::ClosePort(old, false)).await?;
    run.settle().await.map(|_| ())
}

/// Both followers are lost. The leader reports that, and a write that it refuses is not applied when they return.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_leader_loses_its_majority(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = left_alone(&mut run).await;
    with_log(seed, &run, outcome).await
}

async fn left_alone(run: &mut Run) -> Result<(), String> {
    let site = leader(run).ok_or("nobody leads")?;
    run.perform(Fault::Sever(site, true)).await?;
    run.perform(Fault::Sever((site + 1) % SITES, true)).await?;
    let names_a_leader = |node: &Node| node.store().is_some_and(|store| store.status().leader == Some(store.id()));
    let is_known = |run: &Run| (0..SITES).all(|any| !has_quorum(run, any)) && !run.nodes.iter().any(names_a_leader);
    until(run, LED_WITHIN, "all report the loss of the quorum", is_known).await?;
    if write(run, site).await.is_ok() {
        return Err("a write has succeeded without a quorum".into());
    }
    run.heal().await?;
    run.settle().await?;
    match run.nodes[site].known(|model| model.metanets().count()) {
        Some(0) => write(run, site).await,
        _ => Err("the refused write was applied later".into()),
    }
}

/// An operator hands leadership to each controller in turn. Writes succeed after each.
///
/// # Errors
/// The condition that did not hold.
pub async fn leadership_is_handed_over(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = handed_over(&mut run, usize::try_from(seed).unwrap_or(0) % SITES).await;
    with_log(seed, &run, outcome).await
}

async fn handed_over(run: &mut Run, through: Site) -> Result<(), String> {
    for _ in 0..SITES {
        let old = leader(run).ok_or("nobody leads")?;
        let next = (old + 1) % SITES;
        let store = run.nodes[old].store().ok_or("a node is off")?;
        store.hand_over_leadership(Some(run.nodes[next].process().0), LED_WITHIN).await.map_err(|e| e.to_string())?;
        until(run, ROUND_TRIP, "the chosen one leads", |run| leader(run) == Some(next)).await?;
        write(run, through).await?;
    }
    run.settle().await.map(|_| ())
}

fn has_quorum(run: &Run, site: Site) -> bool {
    run.nodes[site].store().is_some_and(|store| store.has_quorum())
}

/// A controller repeatedly loses power while it stores a snapshot from the leader.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_snapshot_is_interrupted(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = interrupted(&mut run, usize::try_from(seed).unwrap_or(0) % SITES).await;
    with_log(seed, &run, outcome).await
}

async fn interrupted(run: &mut Run, site: Site) -> Result<(), String> {
    run.perform(Fault::Crash(site)).await?;
    until(run, LED_WITHIN, "the others have a leader", |run| leader(run).is_some()).await?;
    for _ in 0..MANY {
        write(run, (site + 1) % SITES).await?;
    }
    run.perform(Fault::Disk(site, Some(Duration::from_secs(2)))).await?;
    for n in 1..8 {
        // An unusable directory is an error here.
        run.perform(Fault::Boot(site)).await?;
        wait(run, Duration::from_millis(500) * n).await?;
        run.perform(Fault::Crash(site)).await?;
    }
    run.perform(Fault::Disk(site, None)).await?;
    run.perform(Fault::Boot(site)).await?;
    run.settle().await.map(|_| ())
}

/// A replaced controller is started again from its old disk. It reports its replacement and exits.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_replaced_controller_returns(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = replaced(&mut run, usize::try_from(seed).unwrap_or(0) % SITES).await;
    with_log(seed, &run, outcome).await
}

async fn replaced(run: &mut Run, site: Site) -> Result<(), String> {
    run.perform(Fault::Crash(site)).await?;
    run.perform(Fault::Replace(site)).await?;
    run.settle().await?;
    let term = term(run)?;
    run.replaced_nodes[0].start().await?;
    let says =
        |run: &Run| run.replaced_nodes[0].store().and_then(|store| store.failure()).map(|failure| failure.to_string());
    until(run, LED_WITHIN, "it says that it was replaced", |run| says(run).is_some()).await?;
    let text = says(run).unwrap_or_default();
    if !text.contains(&format!("node {} has taken its place", SITES + 1)) {
        return Err(format!("it does not say who replaced it: {text}"));
    }
    run.replaced_nodes[0].crash();
    if self::term(run)? != term {
        return Err("its return deposed the leader".into());
    }
    run.settle().await.map(|_| ())
}

/// Waits until a condition holds, at most for `within`.
async fn until(run: &mut Run, within: Duration, what: &str, so: impl Fn(&Run) -> bool) -> Result<(), String> {
    let patience = run.world.now() + within;
    while !so(run) {
        if run.world.now() >= patience {
            return Err(format!("{what}: not within {within:?}"));
        }
        wait(run, LOOK).await?;
    }
    Ok(())
}

/// A write without an effect on the state.
async fn write(run: &Run, through: Site) -> Result<(), String> {
    command(run, through, |at| Command::PutMetanet { at, metanet: access::metanet() }).await.map(|_| ())
}

/// The leader's site, if another controller confirms it.
fn leader(run: &Run) -> Option<Site> {
    let statuses: Vec<_> = run.nodes.iter().map(|node| node.store().map(|store| store.status())).collect();
    let leads = |status: &dmux_raft_store::Status| {
        let followers = statuses.iter().flatten().filter(|other| other.leader == Some(status.id)).count();
        status.leader == Some(status.id) && followers > 1
    };
    statuses.iter().position(|status| status.as_ref().is_some_and(leads))
}

fn term_of(run: &Run, site: Site) -> Result<u64, String> {
    Ok(run.nodes[site].store().ok_or("a node is off")?.status().term)
}

/// The common term of all controllers.
fn term(run: &Run) -> Result<u64, String> {
    (0..SITES).map(|site| term_of(run, site)).try_fold(0, |highest, term| Ok(highest.max(term?)))
}

/// The last log index that a controller has applied.
fn applied(run: &Run, site: Site) -> u64 {
    run.nodes[site].store().map_or(0, |store| *store.changed().borrow())
}
