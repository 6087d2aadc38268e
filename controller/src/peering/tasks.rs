//! The tasks of peering with other operators' clusters. `runtime` spawns [`Peering::run`].
//!
//! ```text
//!   publish               this controller's listener ──▶ the replicated state ──▶ peers learn its address
//!   listen                each accepted connection ────▶ a task of `export`
//!   import_while_leader   each peer ───────────────────▶ a task of `import`, on the leader only
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_wire::GatewayId;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::connection::Connection;
use super::import::Import;
use super::service::Peering;
use crate::internal::model::peering::{ClusterId, Listener, MAX_LISTENERS, PeeringChange};
use crate::internal::model::{Level, Model, NodeId};
use crate::random::random_u64;

/// Interval at which a controller with peers checks whether it leads.
const LEADERSHIP_EVERY: Duration = Duration::from_millis(500);

/// Pause after a publication of the listener.
const PUBLISH_EVERY: Duration = Duration::from_secs(1);

impl Peering {
    /// Runs until it is dropped. `incoming` has the connections of this controller's listener.
    pub async fn run(
        self,
        gateway: GatewayId,
        listener: watch::Receiver<Option<Listener>>,
        incoming: mpsc::Receiver<Connection>,
    ) {
        tokio::join!(self.publish(gateway, listener), self.listen(incoming), self.import_while_leader());
    }

    /// Serves each accepted connection in a task of its own.
    async fn listen(&self, mut incoming: mpsc::Receiver<Connection>) {
        let mut connections = JoinSet::new();
        while let Some(connection) = incoming.recv().await {
            // Frees the tasks that have ended.
            while connections.try_join_next().is_some() {}
            connections.spawn(self.clone().serve(connection));
        }
    }

    /// Keeps this controller's listener in the replicated state, from which peers get it.
    async fn publish(&self, gateway: GatewayId, mut own: watch::Receiver<Option<Listener>>) {
        let mut changed = self.store.changed();
        loop {
            changed.mark_unchanged();
            let listener = own.borrow_and_update().clone();
            let is_due = self.store.read(|replica| must_publish(replica, gateway, self.store.id(), listener.as_ref()));
            if is_due {
                let change = PeeringChange::PutListener { gateway, listener, nonce: random_u64() };
                if let Err(error) = self.propose(change).await {
                    tracing::debug!(%error, "the listener for peers is not published yet");
                }
                sleep(PUBLISH_EVERY).await;
                continue;
            }
            tokio::select! {
                Ok(()) = changed.changed() => {}
                Ok(()) = own.changed() => {}
                else => std::future::pending().await,
            }
        }
    }

    /// Keeps one import running for each peer while this controller leads, and none otherwise.
    async fn import_while_leader(&self) {
        let mut changed = self.store.changed();
        let mut tasks = JoinSet::new();
        // With the token of each peering, so that a renewed one connects at once.
        let mut imports: BTreeMap<(ClusterId, _), AbortHandle> = BTreeMap::new();
        loop {
            changed.mark_unchanged();
            while tasks.try_join_next().is_some() {}
            let mut peerings: BTreeSet<_> = self
                .store
                .read(|replica| replica.peers().map(|peer| (peer.description.cluster, peer.invitation)).collect());
            let has_peers = !peerings.is_empty();
            if has_peers && !self.store.is_leader() {
                peerings.clear();
            }

            for (_, task) in imports.extract_if(.., |peering, _| !peerings.contains(peering)) {
                task.abort();
            }
            for peering @ (cluster, _) in peerings {
                imports.entry(peering).or_insert_with(|| tasks.spawn(Import::new(self.clone(), cluster).run()));
            }

            // A change of the leader does not change the replica, so it has to be polled.
            tokio::select! {
                Ok(()) = changed.changed() => {}
                () = sleep(LEADERSHIP_EVERY), if has_peers => {}
                else => std::future::pending().await,
            }
        }
    }
}

/// Whether the replicated state lacks this controller's listener, or its removal, and would accept the change.
fn must_publish(model: &Model, gateway: GatewayId, node: NodeId, listener: Option<&Listener>) -> bool {
    let published = model.listeners().get(&gateway);
    let knows_peering = model.level() >= Level::V21;
    let has_room = published.is_some() || model.listeners().len() < MAX_LISTENERS;
    published != listener && knows_peering && has_room && model.is_held_by(gateway, node)
}
