//! Records the capacity of this gateway's uplink in the replicated state, where claims are checked against it.
//!
//! ```text
//!   the configuration ──────────────────┬─▶ record_capacity ──▶ Command::SetUplinkCapacity
//!   switch::shaping ── speeds of ports ─┘
//! ```

use std::sync::Arc;
use std::time::Duration;

use dmux_raft_store::Store;
use dmux_wire::Rate;
use tokio::sync::watch;

use crate::actor::clock::WallClock;
use crate::config::ConfigFile;
use crate::internal::UplinkUse;
use crate::internal::lines::uplink_capacity;
use crate::internal::model::{Command, Level, Model, Reply};
use crate::replicated::Replicated;
use crate::switch::shaping::PortSpeeds;

/// Pause after a proposal, in which this replica applies it, or the cluster may recover.
const PAUSE: Duration = Duration::from_millis(500);

/// Runs until the controller stops.
pub(crate) async fn record_capacity(
    mut config: watch::Receiver<Arc<ConfigFile>>,
    mut speeds: watch::Receiver<Option<PortSpeeds>>,
    store: Store<Replicated>,
    wall: WallClock,
) {
    let mut changed = store.changed();
    loop {
        changed.mark_unchanged();
        let file = config.borrow_and_update().clone();
        let reported = speeds.borrow_and_update().clone();
        let command = store.read(|r| correction(&file, reported.as_ref(), r, wall.unix_ms()));

        if let Some(command) = command {
            propose(&store, command, Duration::from_millis(file.timers.propose_ms)).await;
            tokio::time::sleep(PAUSE).await;
            continue;
        }

        // A site without a LAN need not look at each change of the cluster. It only has to remove an earlier record.
        let follows_cluster = !file.site.access_links.is_empty() || store.read(|r| is_recorded(&file, r));
        let alive = tokio::select! {
            biased;
            alive = config.changed() => alive,
            alive = speeds.changed() => alive,
            alive = changed.changed(), if follows_cluster => alive,
        };
        if alive.is_err() {
            return;
        }
    }
}

fn is_recorded(file: &ConfigFile, model: &Model) -> bool {
    UplinkUse::of(model, file.gateway_id()).is_some()
}

/// The command that brings the record up to date, if one is due. `speeds` is `None` until the switch has answered.
fn correction(file: &ConfigFile, speeds: Option<&PortSpeeds>, model: &Model, at: u64) -> Option<Command> {
    let gateway = file.gateway_id();
    if model.level() < Level::V27 || !model.is_held_by(gateway, file.node) {
        return None;
    }
    // The record may rest on a speed, and must outlast a restart of the controller.
    if speeds.is_none() && is_recorded(file, model) {
        return None;
    }

    let capacity = wanted_capacity(file, speeds.unwrap_or(&PortSpeeds::new()));
    let recorded = UplinkUse::of(model, gateway).map(|uplink| uplink.capacity);
    (capacity != recorded).then_some(Command::SetUplinkCapacity { at, gateway, capacity })
}

fn wanted_capacity(file: &ConfigFile, speeds: &PortSpeeds) -> Option<u64> {
    if file.site.access_links.is_empty() {
        return None;
    }
    file.routing.uplink_capacity.or_else(|| uplink_capacity(&file.site, &file.routing.port_rates, speeds))
}

async fn propose(store: &Store<Replicated>, command: Command, within: Duration) {
    let Command::SetUplinkCapacity { capacity, .. } = command else { return };
    let capacity = capacity.map_or_else(|| "unlimited".to_owned(), |capacity| Rate(capacity).to_string());
    match store.propose_as::<Reply>(command, within).await {
        Ok((_, Reply::Refused(why))) => tracing::debug!(%why, "the uplink's capacity is refused"),
        Ok(_) => tracing::info!(capacity, "the uplink's capacity for metalinks is recorded"),
        Err(why) => tracing::debug!(%why, "the uplink's capacity could not be recorded yet; retrying"),
    }
}
