//! The task that keeps the shapers of the switch's ports at the rates of the site's lines, and reports the speeds of
//! the ports.
//!
//! A [`Line`] is the link behind a port, which may be slower than the port. The shaper makes the queue form in the
//! switch, where the promises of metalinks can be kept: it limits the port's rate, and *reserves* a part of it for each
//! queue. Only the embedded switch and dmux's adapter for Tofino have shapers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::client::{Session, modify};
use dmux_p4rt::p4::v1::entity::Entity as Kind;
use dmux_p4rt::port_shaping::{self, INTERFACE_SPEED, PortShaping};
use dmux_raft_store::Store;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::ConfigFile;
use crate::internal::lines::{Line, lines};
use crate::internal::model::Model;
use crate::replicated::Replicated;

/// Interval at which the wanted settings are computed again. The switch is called only if they have changed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which the switch is read and corrected even without a change.
const AUDIT_INTERVAL: Duration = Duration::from_secs(5);

/// What a switch reports about the speeds of its ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PortSpeeds {
    /// In bit/s, by port.
    pub known: BTreeMap<u16, u64>,
    /// Ports without a link.
    pub down: BTreeSet<u16>,
}

impl PortSpeeds {
    /// Whether a port's speed may be unknown only because it has no link.
    pub(crate) fn lacks_link_and_speed(&self, port: u16) -> bool {
        self.down.contains(&port) && !self.known.contains_key(&port)
    }
}

/// The lines of this gateway.
pub(crate) fn own_lines(file: &ConfigFile, model: &Model) -> BTreeMap<u16, Line> {
    lines(&file.site, &file.routing.port_rates, model, file.gateway_id())
}

/// Runs until the controller stops. `speeds` is `None` until the switch has answered.
pub(crate) async fn keep(
    mut sessions: watch::Receiver<Option<Session>>,
    config: watch::Receiver<Arc<ConfigFile>>,
    store: Store<Replicated>,
    speeds: watch::Sender<Option<PortSpeeds>>,
) {
    let mut last_attempt = BTreeMap::new();
    let mut audit_at = Instant::now();
    let mut quick_retries_until = Instant::now() + AUDIT_INTERVAL;
    while let Ok(Some(session)) = sessions.wait_for(Option::is_some).await.map(|session| session.clone()) {
        let file = config.borrow().clone();
        let wanted = store.read(|replica| wanted_shapers(&file, replica));
        if wanted != last_attempt || audit_at <= Instant::now() {
            let has_wanted_settings = reconcile(&session, &wanted, &speeds).await;
            // A switch that has just connected may have no program yet.
            let pause = if !has_wanted_settings && Instant::now() < quick_retries_until {
                POLL_INTERVAL
            } else {
                AUDIT_INTERVAL
            };
            audit_at = Instant::now() + pause;
            last_attempt = wanted;
        }

        let has_session_changed = tokio::time::timeout(POLL_INTERVAL, sessions.changed()).await.is_ok();
        if has_session_changed {
            // The next session may be with a switch that has lost its settings.
            let _ = sessions.wait_for(Option::is_some).await;
            audit_at = Instant::now();
            quick_retries_until = audit_at + AUDIT_INTERVAL;
        }
    }
}

/// The settings of the ports that are shaped.
fn wanted_shapers(file: &ConfigFile, model: &Model) -> BTreeMap<u32, PortShaping> {
    let mut shapers = BTreeMap::new();
    for (port, line) in own_lines(file, model) {
        let reserves = line.reserves(&file.site, port);
        let mut shaper = PortShaping::default();
        shaper.rate = line.rate.unwrap_or(INTERFACE_SPEED);
        shaper.reserves = reserves.of_queues;
        // The reserve of this machine's kernel, which may share the line.
        shaper.idle_percent = reserves.of_kernel;
        shapers.insert(port.into(), shaper);
    }
    shapers
}

/// Reads the shapers, reports the speeds, and writes what differs. Returns whether the switch has the `wanted`
/// settings.
async fn reconcile(
    session: &Session,
    wanted: &BTreeMap<u32, PortShaping>,
    speeds: &watch::Sender<Option<PortSpeeds>>,
) -> bool {
    let Ok(shapers) = session.read_port_shaping().await else { return false };
    let Ok(links) = session.read_port_states().await else { return false };
    let reported = Some(speeds_of(shapers.as_ref(), links.as_ref()));
    if *speeds.borrow() != reported {
        speeds.send_replace(reported);
    }
    let Some(shapers) = shapers else { return false };

    let unshaped = PortShaping::default();
    let mut updates = Vec::new();
    for (port, actual) in shapers {
        let wanted = wanted.get(&port).unwrap_or(&unshaped);
        if !has_same_settings(&actual, wanted) {
            updates.push(modify(Kind::ExternEntry(port_shaping::encode(port, wanted))));
        }
    }
    updates.is_empty() || session.write(updates).await.is_ok_and(|results| results.iter().all(Result::is_ok))
}

fn has_same_settings(one: &PortShaping, other: &PortShaping) -> bool {
    one.rate == other.rate && one.reserves == other.reserves && one.idle_percent == other.idle_percent
}

/// `shapers` and `links` are `None` if the switch does not report them.
fn speeds_of(shapers: Option<&BTreeMap<u32, PortShaping>>, links: Option<&BTreeMap<u32, bool>>) -> PortSpeeds {
    let mut speeds = PortSpeeds::default();
    for (&number, shaper) in shapers.into_iter().flatten() {
        let Ok(port) = u16::try_from(number) else { continue };
        if shaper.speed > 0 {
            speeds.known.insert(port, shaper.speed);
        }
        if links.is_some_and(|links| links.get(&number) != Some(&true)) {
            speeds.down.insert(port);
        }
    }
    speeds
}
