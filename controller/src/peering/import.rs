//! The imports from one peer (another operator's cluster). `tasks` runs an [`Import`] for each peer while this
//! controller is the leader.
//!
//! ```text
//!   connect to the next address ──▶ import: each update ──▶ Importer ──▶ proposals to this cluster
//!       ▲         │ fails               │ the connection ends
//!       │         ▼                     ▼
//!       └─ a pause after all addresses have failed: the peer is recorded as lost, and its imports expire in time
//! ```
//!
//! The pure [`Importer`] verifies the updates, and compares them with the replica.
//!
//! The *imports* are the protocol routers that the peer shares with this cluster. They are kept in the replicated
//! state, so that all gateways can use them. The record of one such router is an *offer*, which lapses with the
//! router's certificate. A peer is *lost* while no connection to it works. A *refusal* is any failure of a connection,
//! also an address that does not answer.

use std::time::Duration;

use dmux_controller_core::peering::{HEARTBEAT, Importer, RefusalLog, Side, Step, lapsed_offers};
use dmux_mechanisms::{Backoff, Liveness, Patience, Verdict};
use tokio::time::{sleep, sleep_until};

use super::connection::{Connection, unavailable};
use super::service::{AUTHENTICATE_EVERY, Peering, Welcomed, at_address, more_informative};
use crate::internal::model::peering::{ClusterId, PeerCluster, PeeringChange, PeeringRefusal, Reason};

/// Delay of a heartbeat after which a connection is lost.
const HEARTBEAT_PATIENCE: Patience = Patience::dead_after(HEARTBEAT.saturating_mul(2));

/// Pause after all addresses have failed.
const RETRY_PAUSE: Backoff = Backoff { min: Duration::from_millis(100), max: Duration::from_secs(5) };

/// Age from which the end of a connection is no reason to back off.
const LONG_CONNECTION: Duration = RETRY_PAUSE.max.saturating_mul(2);

/// The imports from one peer.
pub(super) struct Import {
    peering: Peering,
    peer: ClusterId,
    /// Refusals that the cluster has not recorded yet.
    log: RefusalLog,
    /// Counts the failed attempts, to take the peer's addresses in turn.
    failed_attempts: usize,
    /// The pause before the next round of attempts.
    pause: Duration,
}

impl Drop for Import {
    fn drop(&mut self) {
        // A former leader would keep warning of the peer's certificate, because it would not see its renewal.
        let peer_is_server = true;
        self.peering.certificates.lock().remove(&(self.peer, peer_is_server));
    }
}

impl Import {
    pub fn new(peering: Peering, peer: ClusterId) -> Self {
        Self { peering, peer, log: RefusalLog::default(), failed_attempts: 0, pause: RETRY_PAUSE.min }
    }

    /// Reads the peer's record in the replica; `None` if the peer was removed.
    fn read<T>(&self, read: impl FnOnce(&PeerCluster) -> T) -> Option<T> {
        self.peering.store.read(|replica| replica.peer(self.peer).map(read))
    }

    /// The addresses of this cluster's listeners, at which peers reach its controllers.
    fn own_addresses(&self) -> Vec<String> {
        self.peering
            .store
            .read(|replica| replica.listeners().values().map(|listener| listener.address.clone()).collect())
    }

    /// Runs until it is dropped.
    pub async fn run(mut self) {
        loop {
            if let Some(failure) = self.try_all_addresses().await {
                self.set_lost(&failure).await;
                let is_removed = failure.reason == Reason::NotPeer;
                self.expire(is_removed).await;
                self.record_refusals().await;
            }
            sleep(self.pause).await;
            self.pause = RETRY_PAUSE.after(self.pause);
        }
    }

    /// Imports until each address has failed once. `None`: the settings have changed, or a long connection has ended.
    async fn try_all_addresses(&mut self) -> Option<PeeringRefusal> {
        let description = self.read(|peer| peer.description.clone())?;
        let mut refusals = Vec::new();
        for _ in &description.addresses {
            let address_index = self.failed_attempts % description.addresses.len();
            let address = &description.addresses[address_index];

            let began = self.peering.clock.mono();
            let greeted_with = self.own_addresses();
            // A token only begins a peering. Without one, the greeting subscribes to the exports.
            let token = None;
            let welcomed = self.peering.greet(address, self.peer, &description.controller_authorities, token).await;
            let was_open = welcomed.is_ok();
            let outcome = match welcomed {
                Ok(welcomed) => self.import(welcomed, &greeted_with).await,
                Err(refusal) => Err(refusal),
            };
            let Err(refusal) = outcome else {
                self.pause = RETRY_PAUSE.min;
                return None;
            };

            self.failed_attempts += 1;
            let refusal = at_address(address, &refusal);
            // These two are not counted. They show only as the reason for which the peer is lost.
            if !matches!(refusal.reason, Reason::Unavailable | Reason::NotPeer) {
                self.log.add(&refusal);
            }
            // The end of a working connection is recorded at once, without trying the other addresses first.
            if was_open && self.read(|peer| peer.lost.is_none())? {
                self.set_lost(&refusal).await;
            }
            let was_long_open = was_open && self.peering.clock.mono() > began + LONG_CONNECTION;
            if was_long_open && refusal.reason == Reason::Unavailable {
                self.pause = RETRY_PAUSE.min;
                return None;
            }
            refusals.push((address_index, refusal));
        }

        // In the order of the addresses, so that each round has the same text and writes nothing.
        refusals.sort_by_key(|(address_index, _)| *address_index);
        let mut best = None;
        for (_, failure) in refusals {
            best = Some(more_informative(best, failure));
        }
        best
    }

    /// Follows the peer's updates. `Ok`: the connection no longer matches the settings, or is too old.
    ///
    /// The peer learns this cluster's addresses from the greeting, and could not ask for new ones at the old ones. So a
    /// change of the addresses ends the connection, too.
    async fn import(&mut self, welcomed: Welcomed, greeted_with: &[String]) -> Result<(), PeeringRefusal> {
        let Welcomed { mut connection, description, applied, subscription, .. } = welcomed;
        let Peering { store, clock, .. } = self.peering.clone();
        let importer = self.read(|peer| Importer::new(clock.now(), peer, subscription, description, applied));
        let Some(mut importer) = importer.transpose()? else { return Ok(()) };

        let mut changed = store.changed();
        let opened_at = clock.mono();
        let mut liveness = Liveness::new(HEARTBEAT_PATIENCE);
        let mut heard_at = clock.mono();
        let mut authenticated_at = clock.mono();
        while self.read(|peer| importer.is_current(peer)) == Some(true) && self.own_addresses() == greeted_with {
            changed.mark_unchanged();
            if clock.mono() > authenticated_at + AUTHENTICATE_EVERY {
                let max_age = self.peering.authenticate(&connection, self.peer, Side::Server)?;
                // Only a new connection shows a renewed certificate, of either side.
                let is_too_old = max_age.is_some_and(|max_age| clock.mono() > opened_at + max_age);
                if connection.is_outdated() || is_too_old {
                    break;
                }
                authenticated_at = clock.mono();
            }

            let wake = self.step(&mut importer).await;
            // The importer pauses the reading while the peer causes too much work. The next heartbeat is due only after
            // that pause.
            let reads_from = importer.reads_from();
            liveness.asked(heard_at.max(reads_from) + HEARTBEAT);
            let silent_at = liveness.deadline(Duration::ZERO).unwrap_or_default();
            tokio::select! {
                biased;
                message = receive_from(&mut connection, &self.peering, reads_from) => {
                    let message = message?;
                    store.read(|replica| importer.receive(clock.now(), replica, message))?;
                    heard_at = clock.mono();
                    liveness.heard(heard_at);
                }
                () = sleep_until(clock.at(silent_at)) => {
                    // A stall of this task does not count as the peer's silence.
                    liveness.woke(clock.mono(), silent_at);
                    if liveness.verdict(clock.mono()) == Verdict::Dead {
                        return Err(unavailable("the connection has timed out"));
                    }
                }
                () = sleep_until(clock.at(wake)) => {}
                Ok(()) = changed.changed() => {}
            }
            // Verifications do not wait for anything, and must not keep the thread.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Makes one change of the replica, if one is due. Returns the time of the next call.
    async fn step(&mut self, importer: &mut Importer) -> Duration {
        let now = self.peering.clock.now();
        let wake = match self.peering.store.read(|replica| importer.step(now, replica, &mut self.log)) {
            Step::Wait(until) => until,
            Step::Propose(change) => {
                // The importer proposes this change only to record that the peer is no longer lost.
                if matches!(*change, PeeringChange::SetLost { .. }) {
                    tracing::info!(peer = self.read(|peer| peer.name.clone()), "a peer is connected");
                }
                if !self.propose(*change).await {
                    // The importer has counted on the change, and has to compare everything with the replica again.
                    importer.audit();
                }
                now.mono
            }
        };
        self.record_refusals().await;
        wake
    }

    /// Returns whether the change is made. A failed one is made again by the next comparison with the replica.
    async fn propose(&self, change: PeeringChange) -> bool {
        let Err(error) = self.peering.propose(change).await else { return true };
        tracing::debug!(%error, "a change of the imports was not recorded");
        // A stopped store refuses at once.
        sleep(RETRY_PAUSE.min).await;
        false
    }

    /// Has the cluster record the refusals in the log, if that is due.
    async fn record_refusals(&mut self) {
        let now = self.peering.clock.now();
        if let Some(change) = self.peering.store.read(|replica| self.log.take(now, replica.peer(self.peer)?)) {
            self.propose(change).await;
        }
    }

    /// Has the cluster record why the peer's exports do not arrive, unless it has this reason already.
    async fn set_lost(&self, why: &PeeringRefusal) {
        let name = self.read(|peer| {
            let is_recorded = peer.lost.as_ref().is_some_and(|lost| lost.why == why.text);
            if is_recorded { None } else { Some(peer.name.clone()) }
        });
        let Some(name) = name.flatten() else { return };

        tracing::warn!(peer = name, %why, "a peer's exports do not arrive");
        self.propose(PeeringChange::SetLost { peer: self.peer, why: Some(why.text.clone()) }).await;
    }

    /// Removes the imports whose time is up; all of them if the peer `is_removed`, which means that it no longer knows
    /// this cluster. Called only after a failed attempt, because a new leader may not have tried yet.
    async fn expire(&self, is_removed: bool) {
        let now = self.peering.clock.now();
        let change = self.read(|peer| {
            let lost_for = now.unix_ms().saturating_sub(peer.lost.as_ref()?.since);
            if !is_removed && lost_for < u64::from(peer.settings.expire_after_ms) {
                return lapsed_offers(now, peer);
            }
            if peer.has_imports() { Some(PeeringChange::Expire { peer: self.peer }) } else { None }
        });
        if let Some(change) = change.flatten() {
            self.propose(change).await;
        }
    }
}

/// The next message, but not before a time: TCP then slows the peer down.
async fn receive_from(
    connection: &mut Connection,
    peering: &Peering,
    from: Duration,
) -> Result<dmux_controller_core::peering::wire::Message, PeeringRefusal> {
    if from > peering.clock.mono() {
        sleep_until(peering.clock.at(from)).await;
    }
    connection.receive().await
}
