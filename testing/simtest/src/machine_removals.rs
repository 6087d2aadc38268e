//! A scenario: a run with the faults of a seed, in a cluster that machines join and from which operators remove them. A
//! *machine* is a computer that joins with a secret *token*, and then gets its certificates from the controllers.
//!
//! This file sets the cluster up and ends the run. [`Machines`] acts during it, and checks that no removed machine is
//! served.

use std::time::Duration;

use crate::faults::Fault;
use crate::machines::{Machines, set_up_gateway};
use crate::run::{Failure, Run, ScheduledEvent};
use crate::scenarios::{SITES, attach_log, command, wait};
use crate::setup::{PREVIOUS_FORMAT, Setup};
use crate::world::World;

/// Time in which a cluster without faults has a leader and its format version, and has applied all commands.
const SETTLING_TIME: Duration = Duration::from_secs(5);

/// Machines join, renew and are removed during faults, and none of the removed ones is served again. Of three seeds,
/// one begins with the previous release, and one loses the quorum.
///
/// # Errors
/// The condition that did not hold.
pub async fn removed_machines_stay_out(seed: u64) -> Result<(), Failure> {
    let upgrade = if seed % 3 == 1 { Some(PREVIOUS_FORMAT) } else { None };
    let setup = Setup { upgrade, quorum_loss: seed % 3 == 2, buckets: 16, ..Setup::PLAIN };
    let mut run = Run::new(&World::new(seed, SITES, setup, false));
    let outcome = with_machines(&mut run, seed).await;
    attach_log(seed, &run, outcome).await
}

async fn with_machines(run: &mut Run, seed: u64) -> Result<(), String> {
    run.start().await?;
    wait(run, SETTLING_TIME).await?;
    for change in (0..SITES).flat_map(set_up_gateway) {
        if let Some(refusal) = command(run, 0, |at| change.at(at)).await?.refusal() {
            return Err(format!("a gateway cannot be set up: {refusal}"));
        }
    }

    run.machines = Some(Machines::new(run.world.clone(), seed));
    run.schedule(run.world.now(), ScheduledEvent::Machines);
    run.run_seeded_faults(seed).await?;
    let machines = run.machines.take().ok_or("the run has lost its machines")?;

    // Each controller restarts, so the removals must have survived on its disk. The restarts also complete an upgrade.
    for site in 0..SITES {
        run.perform(Fault::CrashController(site)).await?;
        run.perform(Fault::StartController(site)).await?;
        wait(run, SETTLING_TIME).await?;
    }

    machines.remove_all(&run.nodes);
    wait(run, SETTLING_TIME).await?;
    machines.check_settled(&run.nodes)
}
