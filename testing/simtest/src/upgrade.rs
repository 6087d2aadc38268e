//! A scenario: a rolling upgrade. Controllers of an earlier release are restarted one after the other with the newest
//! one.
//!
//! A release is simulated by the newest *format version* (`Level`) that its *store* supports, which is a controller's
//! copy of the state that Raft replicates. A cluster uses the highest version that all its controllers support.
//!
//! This file checks the versions. Lost writes and differing states are found by the invariants that a [`Run`] checks
//! whenever time passes. `Run::settle` waits until all controllers agree and all switches are in sync. A *site* is one
//! switch with its controller, and *routers* register there, which adds writes to those of the operators.

use std::sync::Arc;
use std::time::Duration;

use dmux_controller::internal::model::{Refusal, Reply};
use dmux_controller::model::Level;
use dmux_controller::model::peering::{ClusterId, PeeringChange};
use dmux_raft_store::ProposeError;

use crate::faults::Fault;
use crate::router::Router;
use crate::run::{Failure, Run, ScheduledEvent};
use crate::scenarios::{SITES, attach_log, site_of_seed, wait};
use crate::setup::{PREVIOUS_FORMAT, Setup};
use crate::topology::Site;
use crate::world::World;

/// Downtime of a controller between the releases.
const RESTART: Duration = Duration::from_millis(700);
/// Maximum time from the last restart until the cluster uses the new format version.
const RISES_WITHIN: Duration = Duration::from_secs(3);

/// Routers start and stop, and operators write, while a cluster is upgraded. No acknowledged write is lost, all
/// controllers have the same state at each log index, commands of the new release are refused until all controllers are
/// upgraded, and afterwards a controller of the old release cannot take part.
///
/// # Errors
/// The condition that did not hold.
pub async fn a_cluster_is_upgraded(seed: u64) -> Result<(), Failure> {
    // Half of the seeds begin with version 20, the last one that lacks the command of `check_behaves_as`.
    let old = if seed.is_multiple_of(2) { PREVIOUS_FORMAT } else { Level::V20 };
    let world: Arc<World> = World::new(seed, SITES, Setup { upgrade: Some(old), ..Setup::PLAIN }, false);
    let mut run = Run::new(&world);
    // Router `n` restarts with the controller of site `n`. There is one more, which runs throughout.
    for n in 0..=SITES {
        run.routers.push(Router::new(world.clone(), n, n % SITES));
        run.schedule(Duration::from_secs(2), ScheduledEvent::Fault(Fault::StartRouter(n)));
    }
    let outcome = upgrade_and_downgrade(&mut run, old, site_of_seed(seed)).await;
    attach_log(seed, &run, outcome).await
}

async fn upgrade_and_downgrade(run: &mut Run, old: Level, first: Site) -> Result<(), String> {
    run.start().await?;
    run.advance_to(Duration::from_secs(5)).await?;
    run.settle().await?;

    // From now on, operators change the configuration about every second.
    run.schedule(run.world.now(), ScheduledEvent::ChangeConfiguration);
    for upgraded in 0..SITES {
        check_format_version(run, old)?;
        let site = (first + upgraded) % SITES;
        check_behaves_as(run, site, old).await?;

        // A controller has the newest release after each restart. Its router restarts at the same time.
        run.perform(Fault::CrashController(site)).await?;
        run.perform(Fault::StopRouter { router: site, deregisters: upgraded % 2 == 0 }).await?;
        wait(run, RESTART).await?;
        run.perform(Fault::StartController(site)).await?;
        run.perform(Fault::StartRouter(site)).await?;
        wait(run, RISES_WITHIN).await?;
    }

    check_format_version(run, Level::NEWEST)?;
    check_behaves_as(run, first, Level::NEWEST).await?;
    run.settle().await?;

    downgrade_is_refused(run, first, old).await
}

/// Starts a controller with the old release, which must refuse to run, and then with the newest one again.
async fn downgrade_is_refused(run: &mut Run, site: Site, old: Level) -> Result<(), String> {
    run.perform(Fault::CrashController(site)).await?;
    run.nodes[site].select_release(old);
    let started = run.nodes[site].start().await;
    wait(run, RISES_WITHIN).await?;

    let failure = run.nodes[site].store().and_then(|store| store.failure());
    let why = started.err().or(failure.map(|failure| failure.to_string())).unwrap_or_default();
    if !why.contains("start the release that the other members run") {
        return Err(format!("site {site} runs the old release again, and says {why:?}"));
    }

    run.perform(Fault::CrashController(site)).await?;
    run.perform(Fault::StartController(site)).await?;
    run.settle().await.map(|_| ())
}

/// Checks the format version of all running controllers.
fn check_format_version(run: &Run, level: Level) -> Result<(), String> {
    let levels: Vec<_> =
        run.nodes.iter().map(|node| node.store().map(|store| store.read(|state| state.level()))).collect();
    if levels.iter().all(|has| *has == Some(level)) { Ok(()) } else { Err(format!("levels {levels:?}, not {level}")) }
}

/// Checks that the cluster behaves as this format version does. The test is a command about an unknown peer, which
/// changes nothing: version 20 lacks the command, and 21 refuses it with another error than later versions.
async fn check_behaves_as(run: &Run, through: Site, level: Level) -> Result<(), String> {
    let store = run.nodes[through].store().ok_or("that controller is off")?;
    let unix_ms = 0;
    let of_unknown_peer = PeeringChange::SetLost { peer: ClusterId(1), why: None }.at(unix_ms);
    match store.propose_as(of_unknown_peer, RISES_WITHIN).await {
        Err(ProposeError::NotYet(_)) if level == Level::V20 => Ok(()),
        Ok((_, Reply::Refused(Refusal::BadConfig(_)))) if level == Level::V21 => Ok(()),
        Ok((_, Reply::Refused(Refusal::Peering(_)))) if level >= Level::V22 => Ok(()),
        other => Err(format!("a cluster with format version {level} answers {other:?}")),
    }
}
