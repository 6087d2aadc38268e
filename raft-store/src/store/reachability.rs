//! Reachability of the other members.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Store;
use crate::app::Application;

impl<A: Application> Store<A> {
    /// Whether another member answers within `within`, and has a quorum. Members of earlier releases only have to answer.
    pub async fn member_has_quorum(&self, id: u64, within: Duration) -> bool {
        let Ok(addr) = self.addr_of(id) else { return false };
        let hello = timeout(within, self.inner.remote.hello(id, &addr, within)).await;
        matches!(hello, Ok(Ok(reply)) if reply.id == id && !reply.lacks_quorum)
    }

    /// The other members that respond to a request within `within`, by id. Sends a request to each of them in parallel,
    /// because followers receive messages from the leader only.
    pub async fn reachable_members(&self, within: Duration) -> BTreeSet<u64> {
        let status = self.status();
        let others = status.voters.into_iter().chain(status.learners).filter(|(id, _)| *id != status.id);
        let mut asked: JoinSet<_> = others
            .map(|(id, member)| {
                let remote = self.inner.remote.clone();
                async move {
                    let hello = timeout(within, remote.hello(id, &member.addr, within)).await;
                    matches!(hello, Ok(Ok(reply)) if reply.id == id).then_some(id)
                }
            })
            .collect();
        let mut answering = BTreeSet::new();
        while let Some(answer) = asked.join_next().await {
            answering.extend(answer.ok().flatten());
        }
        answering
    }
}
