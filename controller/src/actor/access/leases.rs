//! Expiry of the leases of this gateway's metalinks.

use std::sync::Arc;
use std::time::Duration;

use dmux_raft_store::Store;

use crate::actor::clock::WallClock;
use crate::config::ControllerConfig;
use crate::internal::model::Reply;
use crate::model::{Command, Model};
use crate::replicated::Replicated;

/// Pause after a failed proposal. It is not urgent, because an expired lease is not renewed.
const PAUSE: Duration = Duration::from_secs(1);

/// Ends expired leases until the store stops.
pub(crate) async fn expire_leases(config: Arc<ControllerConfig>, store: Store<Replicated>, wall: WallClock) {
    let (gateway, within) = (config.gateway_id(), Duration::from_millis(config.timers.propose_ms));
    let mut changed = store.changed();
    // Each reason is logged once, because an outage of the cluster may last for hours.
    let mut logged = None;
    loop {
        changed.mark_unchanged();
        // While another node owns the gateway, that node's clock counts.
        let ours = |model: &Model| model.is_held_by(gateway, config.node);
        let next = store.read(|r| r.next_lease_end(gateway).filter(|_| ours(r)));
        let now = wall.unix_ms();
        if next.is_some_and(|end| end <= now) {
            let refused = match store.propose_as::<Reply>(Command::EndLeases { at: now, gateway }, within).await {
                Ok((_, reply)) => reply.refusal().map(ToString::to_string),
                Err(error) => Some(error.to_string()),
            };
            if let Some(why) = &refused {
                if refused != logged {
                    tracing::warn!(%why, "expired leases could not be removed yet, and still hold capacity; retrying");
                }
                logged = refused;
                tokio::time::sleep(PAUSE).await;
            } else {
                logged = None;
                // On a follower the answer may come before the command is applied here.
                let heard = store.read(|r| r.next_lease_end(gateway).is_none_or(|end| end > now));
                if !heard && changed.changed().await.is_err() {
                    return;
                }
            }
            continue;
        }
        let due = async {
            match next {
                Some(end) => tokio::time::sleep(Duration::from_millis(end - now)).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            alive = changed.changed() => if alive.is_err() {
                return;
            },
            () = due => {}
        }
    }
}
