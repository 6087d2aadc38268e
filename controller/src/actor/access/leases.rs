//! The task that ends the expired leases of this gateway's metalinks (links of LAN hosts, with a guaranteed rate).
//!
//! The replicated state has no clock, so a lease ends only by a command. This task sleeps until the earliest lease has
//! expired, and then proposes `EndLeases`, which frees the capacity of all expired ones.

use std::sync::Arc;
use std::time::Duration;

use dmux_raft_store::Store;

use crate::actor::clock::WallClock;
use crate::config::ControllerConfig;
use crate::internal::model::{Command, Model, Reply};
use crate::replicated::Replicated;

/// Pause after a failed proposal. It is not urgent, because an expired lease is not renewed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Ends expired leases until the store stops.
pub(crate) async fn expire_leases(config: Arc<ControllerConfig>, store: Store<Replicated>, wall: WallClock) {
    let gateway = config.gateway_id();
    let within = Duration::from_millis(config.timers.propose_ms);
    let mut changed = store.changed();
    // Each reason is logged once, because an outage of the cluster may last for hours.
    let mut logged_failure = None;
    loop {
        changed.mark_unchanged();
        let next_end = store.read(|replica| next_lease_end(replica, &config));
        let now = wall.unix_ms();

        let has_expired = next_end.is_some_and(|end| end <= now);
        if !has_expired {
            // A change of the state may bring a lease that ends earlier.
            tokio::select! {
                alive = changed.changed() => if alive.is_err() {
                    return;
                },
                () = sleep_until_end(next_end, now) => {}
            }
            continue;
        }

        let failure = match store.propose_as::<Reply>(Command::EndLeases { at: now, gateway }, within).await {
            Ok((_, reply)) => reply.refusal().map(ToString::to_string),
            Err(error) => Some(error.to_string()),
        };
        if let Some(why) = &failure {
            if failure != logged_failure {
                tracing::warn!(%why, "expired leases could not be removed yet, and still hold capacity; retrying");
            }
            logged_failure = failure;
            tokio::time::sleep(RETRY_PAUSE).await;
            continue;
        }
        logged_failure = None;

        // On a follower the answer may come before the command is applied here, and it must not be proposed again.
        let is_applied = store.read(|replica| replica.next_lease_end(gateway).is_none_or(|end| end > now));
        if !is_applied && changed.changed().await.is_err() {
            return;
        }
    }
}

/// The end of the gateway's earliest lease, in ms since the Unix epoch. `None` while another node owns the gateway,
/// because then that node's clock counts.
fn next_lease_end(model: &Model, config: &ControllerConfig) -> Option<u64> {
    if !model.is_held_by(config.gateway_id(), config.node) {
        return None;
    }
    model.next_lease_end(config.gateway_id())
}

/// Sleeps for ever if there is no lease.
async fn sleep_until_end(end_ms: Option<u64>, now_ms: u64) {
    match end_ms {
        Some(end_ms) => tokio::time::sleep(Duration::from_millis(end_ms - now_ms)).await,
        None => std::future::pending().await,
    }
}
