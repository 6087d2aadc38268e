//! The end of a cluster that a survivor has replaced by a new one. Its lost members may return, and be a majority.

use std::time::Duration;

use futures_util::future::join_all;
use openraft::rt::WatchReceiver;
use tokio::time::sleep;

use crate::config::ElectionTimeouts;
use crate::leadership::has_quorum;
use crate::state::Raft;
use crate::transport::Remote;

/// Pause between two rounds of calls, and their timeout.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time without a call after which a retired node counts as stopped.
pub(crate) const STOPPED_AFTER: Duration = Duration::from_secs(10);

/// Calls some of the other members. Returns a node of the new cluster, if an answer names one.
async fn ask(raft: &Raft, remote: &Remote, is_asked: impl Fn(u64, bool) -> bool) -> Option<u64> {
    let membership = raft.server_metrics().borrow_watched().membership_config.clone();
    let others = membership.nodes().filter(|(id, _)| **id != remote.peers.me().node_id);
    let asked = others.filter(|(id, _)| is_asked(**id, membership.voter_ids().any(|voter| voter == **id)));
    let answers = join_all(asked.map(|(id, member)| remote.hello(*id, &member.addr, INTERVAL))).await;
    answers.into_iter().flatten().map(|reply| reply.replaced_by).find(|by| *by != 0)
}

/// Returns once this node has learned that its cluster is replaced. A leader asks the members that do not answer it. After
/// it has retired, the others lack a quorum, and ask the voters.
pub(crate) async fn detect(raft: &Raft, remote: &Remote, timeouts: ElectionTimeouts) {
    let peers = &remote.peers;
    while peers.replaced_by.get().is_none() {
        let is_leader = raft.server_metrics().borrow_watched().state.is_leader();
        let lacks_quorum = !has_quorum(raft, peers, timeouts);
        let (answering, _) = peers.contacts().followers(INTERVAL);
        let is_asked = |id, is_voter| if is_leader { !answering.contains(&id) } else { lacks_quorum && is_voter };
        match ask(raft, remote, is_asked).await {
            // The engine reports a failure to the store.
            Some(by) => drop(peers.record_replacement(by).await),
            None => sleep(INTERVAL).await,
        }
    }
}

/// Ends this node's part in Raft, and goes on calling, so that the new cluster can report it. Runs until it is dropped.
pub(crate) async fn retire(raft: &Raft, remote: &Remote) {
    let by = remote.peers.replaced_by.get().copied();
    tracing::error!(
        node = by,
        "a new cluster has replaced this one: join it with an empty directory and a new node id"
    );
    // Fails only if Raft has stopped already.
    let _ = raft.shutdown().await;
    loop {
        ask(raft, remote, |id, is_voter| is_voter || Some(id) == by).await;
        sleep(INTERVAL).await;
    }
}
