//! The task that leads a rolled-back node through its recovery. `rollback` describes the states.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use crate::election::is_majority;
use crate::error::StoreError;
use crate::flusher::Flusher;
use crate::retry_backoff::RetryBackoff;
use crate::rollback::{Memory, Standing, floor_of};
use crate::state::Raft;
use crate::transport::Remote;
use crate::types::StoredMembership;

/// Timeout of a voter's answer, including a new connection.
const ASK_WITHIN: Duration = Duration::from_secs(2);
/// Pause between two rounds of questions, and between two checks of the log while it catches up.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs until the node has diverged, and returns that error.
pub(crate) async fn recover(raft: &Raft, remote: &Remote, flusher: &Flusher, dir: &Path) -> StoreError {
    let guard = &remote.peers.rollback;
    let mut changes = guard.watch_memory();
    loop {
        let memory = *changes.borrow_and_update();
        if memory != Memory::Intact {
            // The engine reports a failure to the store.
            let _ = flusher.durable().await;
        }

        match memory {
            // The guard has the sender, so this cannot fail.
            Memory::Intact => drop(changes.changed().await),
            Memory::Asking { .. } => ask_voters(raft, remote).await,
            Memory::CatchingUp { .. } => catch_up(remote).await,
            Memory::Diverged => return StoreError::Diverged { dir: dir.to_owned() },
        }
    }
}

/// Asks the other voters for their standings, until the answers give a floor.
async fn ask_voters(raft: &Raft, remote: &Remote) {
    let guard = &remote.peers.rollback;
    let me = remote.peers.me().node_id;
    // Not from the metrics, which have no membership until openraft's task has started.
    let own = raft.with_raft_state(|state| {
        let effective = state.membership_state.effective();
        StoredMembership::new(*effective.log_id(), effective.membership().clone())
    });
    let Ok(mut membership) = own.await else { return std::future::pending().await };

    // The only voter commits by itself from its start, before anybody can tell it of its rollback.
    if is_majority(&membership, &BTreeSet::from([me])) {
        return guard.set_memory(Memory::Diverged);
    }

    let mut answers = BTreeMap::new();
    let mut attempts = RetryBackoff::begin();
    loop {
        for (id, standing) in ask_once(remote, &membership).await {
            // This node's own membership may be long outdated.
            if let Some(standing) = &standing
                && standing.membership.log_id() > membership.log_id()
            {
                membership = standing.membership.clone();
            }
            answers.insert(id, standing);
        }

        let Memory::Asking { lost } = guard.memory() else { return };
        match floor_of(me, lost, &membership, &answers) {
            Ok(floor) => return guard.set_memory(Memory::CatchingUp { lost, floor }),
            Err(silent) if attempts.should_log("", &format!("{silent:?}")) => tracing::warn!(
                nodes = ?silent,
                "this rolled-back node waits for voters that may have what it has forgotten: start them"
            ),
            Err(_) => {}
        }
        sleep(attempts.pause(PAUSE)).await;
    }
}

/// Asks the voters, and the witnesses of the rollback, because all other members may have been replaced. Those that have
/// answered are asked again, because they may have elected a leader since.
async fn ask_once(remote: &Remote, membership: &StoredMembership) -> Vec<(u64, Option<Standing>)> {
    let mut asked = remote.peers.rollback.witnesses();
    for id in membership.voter_ids() {
        asked.extend(membership.membership().get_node(&id).map(|voter| (id, voter.addr.clone())));
    }
    asked.remove(&remote.peers.me().node_id);

    let calls = asked.iter().map(async |(id, addr)| Some((*id, remote.standing(*id, addr, ASK_WITHIN).await.ok()?)));
    join_all(calls).await.into_iter().flatten().collect()
}

/// Waits while the leader brings this node up to date.
async fn catch_up(remote: &Remote) {
    let guard = &remote.peers.rollback;
    while matches!(guard.memory(), Memory::CatchingUp { .. }) {
        if guard.finish_recovery() {
            return tracing::info!("this rolled-back node has caught up");
        }
        sleep(PAUSE).await;
    }
}
