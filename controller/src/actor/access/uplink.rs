//! The task that records the capacity of this gateway's uplink (its WAN ports) in the replicated state. The cluster
//! grants metalinks (links of LAN hosts, with a guaranteed rate) only while their rates fit that capacity.
//!
//! A configured `uplink_capacity` counts as it is. Otherwise the capacity follows from the configured rates of the
//! ports and from the speeds that the switch reports. A gateway without an access LAN records no limit.
//!
//! ```text
//!   the configuration ──────────────────┬─▶ record_capacity ──▶ Command::SetUplinkCapacity
//!   switch::shaping ── speeds of ports ─┘
//! ```

use std::collections::BTreeMap;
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
use crate::site::PortRole;
use crate::switch::shaping::PortSpeeds;

/// Pause after a proposal, in which this replica applies it, or the cluster may recover.
const PAUSE_AFTER_PROPOSAL: Duration = Duration::from_millis(500);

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
        let command = store.read(|replica| due_command(&file, reported.as_ref(), replica, wall.unix_ms()));

        if let Some(command) = command {
            propose(&store, command, Duration::from_millis(file.timers.propose_ms)).await;
            tokio::time::sleep(PAUSE_AFTER_PROPOSAL).await;
            continue;
        }

        // A site without a LAN need not look at each change of the cluster. It only has to remove an earlier record.
        let follows_cluster = !file.site.access_links.is_empty() || store.read(|replica| is_recorded(&file, replica));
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
fn due_command(file: &ConfigFile, speeds: Option<&PortSpeeds>, model: &Model, at: u64) -> Option<Command> {
    let gateway = file.gateway_id();
    // Clusters of earlier format versions do not know the command.
    if model.level() < Level::V27 || !model.is_held_by(gateway, file.node) {
        return None;
    }

    let recorded = UplinkUse::of(model, gateway).map(|uplink| uplink.capacity);
    let capacity = wanted_capacity(file, speeds, recorded);
    if capacity == recorded {
        return None;
    }
    Some(Command::SetUplinkCapacity { at, gateway, capacity })
}

/// The capacity to record, in bit/s; `None` for no limit.
///
/// A speed is unknown until the switch has answered, and while a port has no link. The capacity does not rise above the
/// `recorded` one meanwhile, because leases granted then would stay.
fn wanted_capacity(file: &ConfigFile, speeds: Option<&PortSpeeds>, recorded: Option<u64>) -> Option<u64> {
    if file.site.access_links.is_empty() {
        return None;
    }
    if file.routing.uplink_capacity.is_some() {
        return file.routing.uplink_capacity;
    }

    let Some(speeds) = speeds else {
        return recorded.or(uplink_capacity(&file.site, &file.routing.port_rates, &BTreeMap::new()));
    };
    let capacity = uplink_capacity(&file.site, &file.routing.port_rates, &speeds.known);
    let mut uplinks = file.site.ports.iter().filter(|port| port.role == PortRole::Wan);
    if uplinks.any(|port| speeds.lacks_link_and_speed(port.number)) {
        return [capacity, recorded].into_iter().flatten().min();
    }
    capacity
}

async fn propose(store: &Store<Replicated>, command: Command, timeout: Duration) {
    let Command::SetUplinkCapacity { capacity, .. } = command else { return };
    let capacity = capacity.map_or_else(|| "unlimited".to_owned(), |capacity| Rate(capacity).to_string());
    match store.propose_as::<Reply>(command, timeout).await {
        Ok((_, Reply::Refused(why))) => tracing::debug!(%why, "the uplink's capacity is refused"),
        Ok(_) => tracing::info!(capacity, "the uplink's capacity for metalinks is recorded"),
        Err(why) => tracing::debug!(%why, "the uplink's capacity could not be recorded yet; retrying"),
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::MacAddr;

    use super::*;
    use crate::config::ConfigBuilder;

    const UPLINK: u16 = 1;
    const FAST_UPLINK: u16 = 3;
    const RECORDED: Option<u64> = Some(750);

    fn with_lan() -> ConfigFile {
        let mac = MacAddr([2; 6]);
        let any = "127.0.0.1:0".parse().unwrap();
        let gateway = ConfigBuilder::new(1, "berlin", [10, 0, 1, 1].into()).listen(any, any, any);
        let text =
            gateway.port(UPLINK, "wan", mac).port(FAST_UPLINK, "wan", mac).access_lan("lan", [2], mac, 7).to_string();
        ConfigFile::parse(&text, "controller.toml".as_ref()).unwrap()
    }

    #[test]
    fn the_capacity_outlasts_a_restart_and_a_lost_link() {
        let without_link = PortSpeeds { down: [UPLINK].into(), ..PortSpeeds::default() };

        assert_eq!(wanted_capacity(&with_lan(), None, RECORDED), RECORDED);
        assert_eq!(wanted_capacity(&with_lan(), Some(&without_link), RECORDED), RECORDED);
    }

    #[test]
    fn the_capacity_does_not_rise_while_the_slowest_uplink_is_down() {
        let only_fast = PortSpeeds { known: [(FAST_UPLINK, 40_000)].into(), down: [UPLINK].into() };

        assert_eq!(wanted_capacity(&with_lan(), Some(&only_fast), RECORDED), RECORDED);
    }

    #[test]
    fn the_capacity_follows_an_uplink_that_has_a_link() {
        let faster = PortSpeeds { known: [(UPLINK, 10_000)].into(), ..PortSpeeds::default() };

        assert_eq!(wanted_capacity(&with_lan(), Some(&faster), RECORDED), Some(7_500));
        assert_eq!(wanted_capacity(&with_lan(), Some(&PortSpeeds::default()), RECORDED), None, "it reports no speed");
    }
}
