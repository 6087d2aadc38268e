//! A member that has moved to another address reports it to the leader.

use std::time::Duration;

use openraft::ServerState;
use openraft::rt::WatchReceiver;
use tokio::time::sleep;

use crate::members::Members;
use crate::retry_backoff::RetryBackoff;
use crate::state::Raft;
use crate::transport::proto::membership_reply::Outcome;
use crate::transport::{Remote, address_for_peer, is_unspecified};

/// Time for the leader's calls to arrive after a start, and the pause between attempts.
const PAUSE: Duration = Duration::from_secs(2);
/// Time that the leader has to try both addresses and to change the membership.
const CHANGE_WITHIN: Duration = Duration::from_secs(10);

/// Returns once the membership has an address at which this node is reached. `advertise` is the configured one.
pub(crate) async fn keep_reachable(raft: Raft, remote: Remote, members: Members, advertise: &str) {
    let me = remote.peers.me().node_id;
    let mut attempts = RetryBackoff::begin();
    // During an attempt the leader calls the new address, also if it then gives up. After that, its calls no longer
    // prove that the recorded address works.
    let mut has_failed_attempt = false;

    for attempt in 0_usize.. {
        sleep(PAUSE).await;
        let seen = raft.server_metrics().borrow_watched().clone();
        let Some(recorded) = seen.membership_config.membership().get_node(&me) else { continue };
        let is_reached = remote.peers.contacts().has_heard_leader() && !has_failed_attempt;
        if recorded.addr == advertise || is_reached {
            return;
        }

        let others: Vec<_> = seen.membership_config.nodes().filter(|(id, _)| **id != me).collect();
        let (addr, outcome) = if seen.state == ServerState::Leader {
            // Behind a NAT, only the other members can tell whether the recorded address works.
            if is_unspecified(advertise) {
                continue;
            }
            (advertise.to_owned(), Ok(members.set_address(me, advertise, CHANGE_WITHIN).await.outcome))
        } else {
            let Some((id, other)) = others.get(attempt % others.len().max(1)) else { continue };
            let addr = address_for_peer(&other.addr, advertise).await.unwrap_or_else(|_| recorded.addr.clone());
            if addr == recorded.addr {
                // The failed attempt has taken effect after all.
                has_failed_attempt = false;
                continue;
            }
            let mut reply = remote.set_address(**id, &other.addr, &addr, CHANGE_WITHIN).await;
            if let Ok(Some(Outcome::Ask(leader))) = &reply {
                reply = remote.set_address(leader.id, &leader.addr, &addr, CHANGE_WITHIN).await;
            }
            (addr, reply)
        };

        has_failed_attempt = !matches!(outcome, Ok(Some(Outcome::Changed(_) | Outcome::Refused(_))));
        let why = match outcome {
            Ok(Some(Outcome::Changed(_))) if seen.state == ServerState::Leader => return,
            // The leader also agrees if this node's id answers at the recorded address. Only its calls prove that this
            // process is the one that answers there.
            Ok(Some(Outcome::Changed(_))) => {
                sleep(PAUSE).await;
                if remote.peers.contacts().has_heard_leader() {
                    return;
                }
                "another process answers there as this node: if its directory was copied, stop one of them".to_owned()
            }
            Ok(Some(Outcome::Refused(why) | Outcome::Retry(why))) | Err(why) => why,
            Ok(Some(Outcome::Ask(_)) | None) => "the leader has changed".to_owned(),
        };
        if attempts.should_log(&addr, &why) {
            tracing::warn!(why, "this node is at {addr}, and the cluster still calls it at {}", recorded.addr);
        }
    }
}
