//! Keeps the shapers of the embedded switch at the rates of the site's lines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::client::{Session, modify};
use dmux_p4rt::p4::v1::entity::Entity as Kind;
use dmux_p4rt::port_shaping::{self, INTERFACE_SPEED};
use dmux_raft_store::Store;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::ConfigFile;
use crate::internal::lines::{Line, lines};
use crate::model::Model;
use crate::replicated::Replicated;

/// Interval at which the lines are compared with those before.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which they are compared with the switch.
const AUDIT_INTERVAL: Duration = Duration::from_secs(5);

/// The lines of this gateway.
pub(crate) fn own_lines(file: &ConfigFile, model: &Model) -> BTreeMap<u16, Line> {
    lines(&file.site, &file.routing.port_rates, model, file.gateway_id())
}

/// Runs until the controller stops.
pub(crate) async fn keep(
    mut sessions: watch::Receiver<Option<Session>>,
    config: watch::Receiver<Arc<ConfigFile>>,
    store: Store<Replicated>,
) {
    let mut written = BTreeMap::new();
    let mut audit_at = Instant::now();
    let mut retry_until = Instant::now() + AUDIT_INTERVAL;
    while let Ok(Some(session)) = sessions.wait_for(Option::is_some).await.map(|session| session.clone()) {
        let file = config.borrow().clone();
        let lines = store.read(|r| own_lines(&file, r));
        let rates = lines.into_iter().map(|(port, line)| (port.into(), line.rate.unwrap_or(INTERFACE_SPEED))).collect();
        if rates != written || audit_at <= Instant::now() {
            let is_set = set_rates(&session, &rates).await;
            // A switch that has just connected may have no program yet.
            let pause = if !is_set && Instant::now() < retry_until { POLL_INTERVAL } else { AUDIT_INTERVAL };
            audit_at = Instant::now() + pause;
            written = rates;
        }

        if tokio::time::timeout(POLL_INTERVAL, sessions.changed()).await.is_ok() {
            let _ = sessions.wait_for(Option::is_some).await;
            audit_at = Instant::now();
            retry_until = audit_at + AUDIT_INTERVAL;
        }
    }
}

/// Returns whether the switch has the rates.
async fn set_rates(session: &Session, rates: &BTreeMap<u32, u64>) -> bool {
    let Ok(Some(ports)) = session.read_port_shaping().await else { return false };
    let mut updates = Vec::new();
    for (port, shaping) in ports {
        let rate = rates.get(&port).copied().unwrap_or(0);
        if rate != shaping.rate {
            updates.push(modify(Kind::ExternEntry(port_shaping::with_rate(port, rate))));
        }
    }
    updates.is_empty() || session.write(updates).await.is_ok_and(|results| results.iter().all(Result::is_ok))
}
