//! Scenarios of the Raft cluster: distant members, a partitioned member, leaders in trouble, a lost quorum, a member
//! that crashes while it receives a snapshot, and a replaced member that returns.
//!
//! Each public function starts a cluster of three controllers, and runs the steps in the private function below it.
//! `Run::settle` waits until all controllers agree and all switches are in sync.
//!
//! A *site* is one controller with its switch, and `run.nodes[site]` is that controller's machine. Its *store* is its
//! member of Raft, with the replicated state. The *services* that some scenarios create, such as *metanets* and
//! anycast groups, are parts of that state.

use std::time::Duration;

use dmux_controller::model::{Command, Transport};

use crate::access;
use crate::endpoint::Endpoint;
use crate::faults::Fault;
use crate::node::Node;
use crate::quorum_loss;
use crate::run::{Failure, Run, ScheduledEvent};
use crate::scenarios::{
    SITES, attach_log, command, poll_until, settled_cluster, settled_cluster_in, settled_cluster_with, site_of_seed,
    wait,
};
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
/// Duration of a long outage. It is long enough for TCP's retransmission interval to reach 30 s.
const OUTAGE: Duration = Duration::from_secs(60);
/// Log entries: more than are kept after a snapshot, and more than the snapshot interval.
const MANY_WRITES: usize = 60;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Controllers on three continents with default timers form a stable cluster and survive the loss of their leader.
///
/// # Errors
/// The condition that did not hold.
pub async fn continents_agree(seed: u64) -> Result<(), Failure> {
    let world = World::new(seed, SITES, Setup::PLAIN, false);
    world.net.set_latencies(CONTINENTS.map(|(a, b, way)| (a, b, Duration::from_millis(way))));
    let mut run = settled_cluster_in(seed, world).await?;
    let outcome = write_and_lose_leader(&mut run).await;
    attach_log(seed, &run, outcome).await
}

async fn write_and_lose_leader(run: &mut Run) -> Result<(), String> {
    let term = highest_term(run)?;
    for site in (0..SITES).cycle().take(30) {
        let began = run.world.now();
        write(run, site).await?;
        let took = run.world.now() - began;
        if took > WRITTEN_WITHIN {
            return Err(format!("with {ROUND_TRIP:?} between sites a write through site {site} took {took:?}"));
        }
        wait(run, Duration::from_secs(1)).await?;
    }
    if highest_term(run)? != term {
        return Err(format!("nothing happened, and there was an election: term {term} is {} now", highest_term(run)?));
    }

    let old = leader(run).ok_or("nobody leads")?;
    run.perform(Fault::CrashController(old)).await?;
    let crashed_at = run.world.now();
    until(run, LED_WITHIN, "the others have a leader", |run| leader(run).is_some()).await?;
    write(run, (old + 1) % SITES).await?;
    run.world.log(|| format!("led and written {:?} after the leader's end", run.world.now() - crashed_at));

    run.perform(Fault::StartController(old)).await?;
    run.settle().await.map(|_| ())
}

/// A controller is partitioned for a minute. After its return it soon has the missed entries, and the others keep their
/// leader.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_cut_off_controller_returns(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = partition_and_return(&mut run, site_of_seed(seed)).await;
    attach_log(seed, &run, outcome).await
}

async fn partition_and_return(run: &mut Run, site: Site) -> Result<(), String> {
    let other = (site + 1) % SITES;
    run.perform(Fault::CutRaft(site)).await?;
    until(run, LED_WITHIN, "the others have a leader", |run| leader(run).is_some_and(|leader| leader != site)).await?;
    let new_leader = leader(run);
    for _ in 0..MANY_WRITES {
        write(run, other).await?;
    }
    wait(run, OUTAGE).await?;

    let term = term_of(run, other)?;
    let missed = applied(run, other);
    run.perform(Fault::RestoreRaft(site)).await?;
    until(run, CAUGHT_UP_WITHIN, "it has caught up", |run| applied(run, site) >= missed).await?;
    wait(run, LED_WITHIN).await?;
    if leader(run) != new_leader || term_of(run, other)? != term {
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
    let outcome = hang_leader(&mut run).await;
    attach_log(seed, &run, outcome).await
}

async fn hang_leader(run: &mut Run) -> Result<(), String> {
    for hangs_for in [LED_WITHIN, OUTAGE] {
        let old = leader(run).ok_or("nobody leads")?;
        let resume_at = run.world.now() + hangs_for;
        run.perform(Fault::HangController(old)).await?;
        until(run, LED_WITHIN, "the others have a leader", |run| leader(run).is_some_and(|leader| leader != old))
            .await?;
        let new_leader = leader(run);
        for site in (0..SITES).filter(|site| *site != old) {
            write(run, site).await?;
        }

        run.advance_to(resume_at).await?;
        run.perform(Fault::ResumeController(old)).await?;
        run.settle().await?;
        if leader(run) != new_leader {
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
    let transport = if seed.is_multiple_of(2) { Transport::Tcp } else { Transport::Udp };
    let setup = Setup { buckets: 16, group: Some(topology::group(transport)), ..Setup::PLAIN };
    let mut run = settled_cluster_with(seed, setup).await?;
    let outcome = lose_quorum(&mut run, seed, time).await;
    attach_log(seed, &run, outcome).await
}

async fn lose_quorum(run: &mut Run, seed: u64, time: Duration) -> Result<(), String> {
    for site in 0..SITES {
        run.endpoints.push(Endpoint::new(run.world.clone(), site, access::endpoint_mac(site)));
        run.perform(Fault::StartEndpoint(site)).await?;
    }
    run.create_services();
    let end = run.world.now() + time;
    let max_pause = OUTAGE.max(time / 100);
    for (at, fault) in faults::draw_server_events(seed, run.world.now()..end, max_pause) {
        run.schedule(at, ScheduledEvent::Fault(fault));
    }
    run.settle().await?;

    // The quorum is lost from now until the end.
    for (at, fault) in quorum_loss::draw(seed, SITES, run.routers.len(), run.world.now()..end, max_pause) {
        run.schedule(at, ScheduledEvent::Fault(fault));
    }
    run.advance_to(end).await?;
    run.heal().await?;
    run.settle().await.map(|_| ())
}

/// A firewall closes the leader's port. Another controller takes over, and the others can write.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_leader_cannot_be_called(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = close_leaders_port(&mut run).await;
    attach_log(seed, &run, outcome).await
}

async fn close_leaders_port(run: &mut Run) -> Result<(), String> {
    let old = leader(run).ok_or("nobody leads")?;
    run.perform(Fault::CloseRaftPort(old)).await?;
    until(run, 2 * LED_WITHIN, "another one leads", |run| leader(run).is_some_and(|leader| leader != old)).await?;
    let new_leader = leader(run);
    wait(run, OUTAGE).await?;
    for site in (0..SITES).filter(|site| *site != old) {
        write(run, site).await?;
    }
    if leader(run) != new_leader || has_quorum(run, old) {
        return Err(format!("site {:?} leads, and the old leader has a quorum: {}", leader(run), has_quorum(run, old)));
    }

    run.perform(Fault::OpenRaftPort(old)).await?;
    run.settle().await.map(|_| ())
}

/// Both followers are lost. The leader reports that, and a write that it refuses is not applied when they return.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_leader_loses_its_majority(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = lose_followers(&mut run).await;
    attach_log(seed, &run, outcome).await
}

async fn lose_followers(run: &mut Run) -> Result<(), String> {
    let site = leader(run).ok_or("nobody leads")?;
    run.perform(Fault::CutRaft(site)).await?;
    run.perform(Fault::CutRaft((site + 1) % SITES)).await?;
    let names_a_leader = |node: &Node| node.store().is_some_and(|store| store.status().leader == Some(store.id()));
    let is_known = |run: &Run| (0..SITES).all(|any| !has_quorum(run, any)) && !run.nodes.iter().any(names_a_leader);
    until(run, LED_WITHIN, "all report the loss of the quorum", is_known).await?;

    if write(run, site).await.is_ok() {
        return Err("a write has succeeded without a quorum".into());
    }

    // The refused write would have created a metanet.
    run.heal().await?;
    run.settle().await?;
    match run.nodes[site].read_serving_state(|model| model.metanets().count()) {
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
    let outcome = hand_over_in_turn(&mut run, site_of_seed(seed)).await;
    attach_log(seed, &run, outcome).await
}

async fn hand_over_in_turn(run: &mut Run, through: Site) -> Result<(), String> {
    for _ in 0..SITES {
        let old = leader(run).ok_or("nobody leads")?;
        let next = (old + 1) % SITES;
        let store = run.nodes[old].store().ok_or("a node is off")?;
        store.hand_over_leadership(Some(run.nodes[next].id()), LED_WITHIN).await.map_err(|e| e.to_string())?;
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
    let outcome = interrupt_snapshots(&mut run, site_of_seed(seed)).await;
    attach_log(seed, &run, outcome).await
}

async fn interrupt_snapshots(run: &mut Run, site: Site) -> Result<(), String> {
    run.perform(Fault::CrashController(site)).await?;
    until(run, LED_WITHIN, "the others have a leader", |run| leader(run).is_some()).await?;
    for _ in 0..MANY_WRITES {
        write(run, (site + 1) % SITES).await?;
    }

    // With a slow disk, the power fails at different steps of storing the snapshot.
    run.perform(Fault::SlowDisk { site, max_sync_time: Duration::from_secs(2) }).await?;
    for n in 1..8 {
        // An unusable directory is an error here.
        run.perform(Fault::StartController(site)).await?;
        wait(run, Duration::from_millis(500) * n).await?;
        run.perform(Fault::CrashController(site)).await?;
    }

    run.perform(Fault::EndSlowDisk(site)).await?;
    run.perform(Fault::StartController(site)).await?;
    run.settle().await.map(|_| ())
}

/// A replaced controller is started again from its old disk. It reports its replacement and exits.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_replaced_controller_returns(seed: u64) -> Result<(), Failure> {
    let mut run = settled_cluster(seed).await?;
    let outcome = restart_replaced(&mut run, site_of_seed(seed)).await;
    attach_log(seed, &run, outcome).await
}

async fn restart_replaced(run: &mut Run, site: Site) -> Result<(), String> {
    run.perform(Fault::CrashController(site)).await?;
    run.perform(Fault::ReplaceController(site)).await?;
    run.settle().await?;
    let term = highest_term(run)?;

    run.replaced_nodes[0].start().await?;
    let failure_text =
        |run: &Run| run.replaced_nodes[0].store().and_then(|store| store.failure()).map(|failure| failure.to_string());
    until(run, LED_WITHIN, "it says that it was replaced", |run| failure_text(run).is_some()).await?;
    let text = failure_text(run).unwrap_or_default();
    if !text.contains(&format!("node {} has taken its place", SITES + 1)) {
        return Err(format!("it does not say who replaced it: {text}"));
    }

    run.replaced_nodes[0].crash();
    if highest_term(run)? != term {
        return Err("its return deposed the leader".into());
    }
    run.settle().await.map(|_| ())
}

/// Waits until a condition holds, at most for `within`.
async fn until(run: &mut Run, within: Duration, what: &str, holds: impl Fn(&Run) -> bool) -> Result<(), String> {
    poll_until(run, POLL_INTERVAL, within, what, holds).await
}

/// Writes through a controller. The command is always the same, and creates a metanet that nothing uses.
async fn write(run: &Run, through: Site) -> Result<(), String> {
    command(run, through, |at| Command::PutMetanet { at, metanet: access::metanet() }).await.map(|_| ())
}

/// The leader's site, if another controller confirms it.
fn leader(run: &Run) -> Option<Site> {
    let statuses: Vec<_> = run.nodes.iter().map(|node| node.store().map(|store| store.status())).collect();
    for (site, status) in statuses.iter().enumerate() {
        let Some(status) = status else { continue };
        let naming_it = statuses.iter().flatten().filter(|any| any.leader == Some(status.id)).count();
        if status.leader == Some(status.id) && naming_it > 1 {
            return Some(site);
        }
    }
    None
}

fn term_of(run: &Run, site: Site) -> Result<u64, String> {
    Ok(run.nodes[site].store().ok_or("a node is off")?.status().term)
}

/// The highest term of any controller.
fn highest_term(run: &Run) -> Result<u64, String> {
    let mut highest = 0;
    for site in 0..SITES {
        highest = highest.max(term_of(run, site)?);
    }
    Ok(highest)
}

/// The last log index that a controller has applied.
fn applied(run: &Run, site: Site) -> u64 {
    run.nodes[site].store().map_or(0, |store| *store.changed().borrow())
}
