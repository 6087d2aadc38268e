//! The listener's side of a connection from another operator's cluster. `tasks` calls [`Peering::serve`] for each
//! accepted one.
//!
//! The first message asks for one of two things:
//!
//!  - To *redeem* a token of `dmux peer invite`. This cluster records the peer, answers, and closes the connection.
//!  - To *subscribe* to this cluster's exports. The pure [`Exporter`] then makes an update whenever they change, and
//!    heartbeats in between, until the connection fails.
//!
//! The *exports* are the protocol routers that this cluster shares with that peer. The first message (the *greeting*)
//! also has the peer's *description*, with its addresses and CAs. They are taken over only while this cluster's own
//! connection to the peer is lost, because outdated ones may be the cause.

use std::convert::Infallible;
use std::time::Duration;

use dmux_controller_core::peering::{self, Exporter, Request, Side, Subscription};
use tokio::sync::oneshot;
use tokio::time::sleep_until;

use super::connection::{Connection, unavailable};
use super::service::{AUTHENTICATE_EVERY, CLUSTER_WITHIN, GREET_WITHIN, Peering};
use crate::internal::model::peering::{ClusterId, Description, PeeringChange, PeeringRefusal};

/// Minimum time between the connections of one peer, because each begins with all exports.
const MIN_CONNECTION_SPACING: Duration = Duration::from_millis(250);

/// Minimum time between two comparisons of the exports.
const MIN_COMPARISON_SPACING: Duration = Duration::from_millis(10);

/// Time without a quorum after which the peer is sent to another listener. Longer than an election.
const MAX_TIME_WITHOUT_QUORUM: Duration = Duration::from_secs(2);

impl Peering {
    /// Serves one connection to its end.
    pub(super) async fn serve(self, mut connection: Connection) {
        let Err(refusal) = self.answer(&mut connection).await else { return };
        self.count_refusal(&refusal);
        let message = self.store.read(|replica| peering::refusal(replica, &refusal));
        // The connection may be the fault.
        let _ = tokio::time::timeout(GREET_WITHIN, connection.send(&message)).await;
    }

    /// Handles the first message, and all that follows from it.
    async fn answer(&self, connection: &mut Connection) -> Result<(), PeeringRefusal> {
        let hello = connection.receive_within(GREET_WITHIN).await?;
        match self.store.read(|replica| peering::admit(replica, self.clock.now(), &connection.chain, hello))? {
            Request::Redeem(cluster, change) => {
                self.propose(*change).await?;
                connection.send(&self.store.read(|replica| peering::welcome(replica, cluster))?).await
            }
            Request::Subscribe(description, subscription) => {
                // A peer has one connection here. Storing the sender drops that of an earlier connection, and so ends
                // it.
                let (keep_open, replaced) = oneshot::channel();
                self.exports.lock().entry(description.cluster).or_default().keep_open = Some(keep_open);
                tokio::select! {
                    _ = replaced => Ok(()),
                    Err(refusal) = self.export(connection, *description, subscription) => Err(refusal),
                }
            }
        }
    }

    /// Sends a peer its exports. `description` is what the peer has said about itself.
    async fn export(
        &self,
        connection: &mut Connection,
        description: Description,
        subscription: Subscription,
    ) -> Result<Infallible, PeeringRefusal> {
        let peer = description.cluster;
        self.await_turn(peer).await;
        // A replica that lags would look like a restored one.
        let no_quorum = || unavailable("this controller has no quorum");
        self.store.linearizable(CLUSTER_WITHIN).await.map_err(|_| no_quorum())?;
        let known_at_start = self.known_description(peer);
        self.follow_addresses(&description).await?;
        connection.send(&self.store.read(|replica| peering::welcome(replica, peer))?).await?;

        let mut exporter = Exporter::new(peer, subscription);
        let mut changed = self.store.changed();
        let mut had_quorum_at = self.clock.mono();
        let mut authenticated_at = self.clock.mono();
        loop {
            changed.mark_unchanged();
            let now = self.clock.now();
            if self.store.has_quorum() {
                had_quorum_at = now.mono;
            } else if now.mono > had_quorum_at + MAX_TIME_WITHOUT_QUORUM {
                return Err(no_quorum());
            }
            if now.mono > authenticated_at + AUTHENTICATE_EVERY {
                self.authenticate(connection, peer, Side::Client)?;
                authenticated_at = now.mono;
            }

            // This cluster's import from the peer may have failed only now, so the greeting's addresses are tried
            // again. But a description that the import has learnt since this connection began is newer than the
            // greeting.
            if self.known_description(peer) == known_at_start {
                self.follow_addresses(&description).await?;
            }
            for update in self.store.read(|replica| exporter.poll(now, replica))? {
                connection.send(&update).await?;
            }

            sleep_until(self.clock.at(now.mono + MIN_COMPARISON_SPACING)).await;
            tokio::select! {
                Ok(()) = changed.changed() => {}
                () = sleep_until(self.clock.at(exporter.deadline())) => {}
            }
        }
    }

    /// Waits until [`MIN_CONNECTION_SPACING`] has passed since the last connection of this peer began.
    async fn await_turn(&self, peer: ClusterId) {
        let begin = self.exports.lock().entry(peer).or_default().next_begin;
        sleep_until(self.clock.at(begin)).await;
        self.exports.lock().entry(peer).or_default().next_begin = self.clock.mono() + MIN_CONNECTION_SPACING;
    }

    /// The addresses and CAs of a peer according to the replica.
    fn known_description(&self, peer: ClusterId) -> Option<Description> {
        self.store.read(|replica| replica.peer(peer).map(|peer| peer.description.clone()))
    }

    /// Takes the addresses and authorities of a peer that this cluster cannot reach, because they may be the cause.
    async fn follow_addresses(&self, new: &Description) -> Result<(), PeeringRefusal> {
        let known = self.store.read(|replica| {
            let peer = replica.peer(new.cluster)?;
            if peer.lost.is_some() { Some(peer.description.clone()) } else { None }
        });
        let Some(known) = known else { return Ok(()) };

        let description = Description {
            addresses: new.addresses.clone(),
            controller_authorities: new.controller_authorities.clone(),
            ..known.clone()
        };
        if description == known { Ok(()) } else { self.propose(PeeringChange::Describe { description }).await }
    }
}
