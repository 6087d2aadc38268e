//! Notices to endpoints: unsolicited messages about changed or revoked metalinks and about changed loans.
//!
//! A *metalink* is a channel with a promised rate for an *endpoint*, a station on a LAN; the MLI is its number. Not
//! only its endpoint changes it: operators and other controllers do too, and a *loan* of unused capacity changes a
//! metalink's rate. This module keeps the state that each endpoint knows, and sends a notice when the real state
//! differs. A notice with rate 0 says that the metalink has ended.
//!
//! A metalink lasts for the time of a *lease*, which its endpoint renews. A changed end of the lease causes no notice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dmux_wire::CONTROL_MLI;
use dmux_wire::Now;
use dmux_wire::metalink::{self, Kind, Notice};

use super::answers::metanet_id;
use super::{Attachments, Effect, frames};
use crate::lending::Loans;
use crate::model::{Change, Destination, Endpoint, Metalink, MetalinkId, Mli, Model};

/// The state of this gateway's metalinks that their endpoints have received last, or that was found at the start.
#[derive(Debug, Default)]
pub(super) struct NotifiedMetalinks {
    metalinks: BTreeMap<Mli, NotifiedMetalink>,
    /// The log index of that state.
    applied: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NotifiedMetalink {
    endpoint: Endpoint,
    /// The network that the metalink leads to: that of one protocol, of one provider or of any.
    metanet: Destination,
    /// The rate with the loan, bit/s.
    rate: u64,
    /// The lease will not be renewed, because a long-term claim needs the capacity.
    yields: bool,
}

impl NotifiedMetalinks {
    /// Forgets a metalink that its endpoint has released.
    pub(super) fn forget(&mut self, mli: Mli) {
        self.metalinks.remove(&mli);
    }
}

impl Attachments {
    /// Returns notices about metalinks that other parties than their endpoints have changed in the replicated state.
    pub fn replicated_changed(&mut self, now: Now, model: &Model) -> Vec<Effect> {
        let since = std::mem::replace(&mut self.notified.applied, model.applied());
        let touched = self.metalinks_changed_since(model, since);
        touched.into_iter().filter_map(|mli| self.update_and_notify(now, model, mli)).collect()
    }

    /// This gateway's metalinks that may have changed after a log index.
    fn metalinks_changed_since(&self, model: &Model, index: u64) -> BTreeSet<Mli> {
        let mut touched = BTreeSet::new();
        if index > 0
            && let Some(changes) = model.changes_after(index)
        {
            for change in changes {
                if let Change::Metalink(id) = change
                    && id.gateway == self.gateway
                {
                    touched.insert(id.mli);
                }
            }
        } else {
            // This is the first call, or the model's journal of recent changes does not reach back that far. So any
            // metalink may have changed.
            touched.extend(model.metalinks_of(self.gateway).map(|metalink| metalink.mli));
            touched.extend(self.notified.metalinks.keys());
        }
        touched
    }

    /// Replaces the loans and returns notices to the affected endpoints.
    pub fn lend(&mut self, now: Now, model: &Model, loans: Arc<Loans>) -> Vec<Effect> {
        let before = std::mem::replace(&mut self.loans, loans.clone());
        let touched: BTreeSet<Mli> = before.keys().chain(loans.keys()).copied().collect();
        touched.into_iter().filter_map(|mli| self.update_and_notify(now, model, mli)).collect()
    }

    /// Updates the stored state of a metalink. Returns a notice if its endpoint knows another state.
    fn update_and_notify(&mut self, now: Now, model: &Model, mli: Mli) -> Option<Effect> {
        let current = model.metalink(MetalinkId { gateway: self.gateway, mli });
        let before = if let Some(metalink) = current {
            let Metalink { endpoint, metanet, yields, .. } = *metalink;
            let state = NotifiedMetalink { endpoint, metanet, rate: self.current_rate(metalink), yields };
            // A new metalink needs no notice, because the answer to `Connect` has its state.
            let before = self.notified.metalinks.insert(mli, state)?;
            if before == state {
                return None;
            }
            before
        } else {
            // The count of failed proofs of a move (`moves.rs`) must not pass to the next metalink with this number.
            self.wrong_guesses.forget(mli);
            self.notified.metalinks.remove(&mli)?
        };

        // The endpoint itself has requested a change, and the answer contains the new state.
        if self.pending.has_request_for(before.endpoint, before.metanet, mli) {
            return None;
        }

        // The metalink has also ended if its number belongs to another endpoint now.
        let mut notice =
            Notice { mli: mli.0, metanet: metanet_id(before.metanet), rate: 0, lease_ms: 0, yields: false };
        if let Some(metalink) = current
            && metalink.endpoint == before.endpoint
        {
            notice.rate = self.current_rate(metalink);
            notice.lease_ms = metalink.until.saturating_sub(now.unix_ms());
            notice.yields = metalink.yields;
        }
        self.send_notice(before.endpoint, notice)
    }

    /// A notice without a change, which the endpoint answers with a renewal. `None` while it has a request under way.
    ///
    /// It is sent to a quiet endpoint, to find out whether the endpoint's frames still arrive.
    #[doc(hidden)]
    pub fn reminder(&self, now: Now, metalink: &Metalink) -> Option<Effect> {
        if self.pending.has_request_for(metalink.endpoint, metalink.metanet, metalink.mli) {
            return None;
        }
        let notice = Notice {
            mli: metalink.mli.0,
            metanet: metanet_id(metalink.metanet),
            rate: self.current_rate(metalink),
            lease_ms: metalink.until.saturating_sub(now.unix_ms()),
            yields: metalink.yields,
        };
        self.send_notice(metalink.endpoint, notice)
    }

    fn send_notice(&self, endpoint: Endpoint, notice: Notice) -> Option<Effect> {
        let lan_port = self.ports.get(&endpoint.port)?;
        // A notice answers no request, so it has no nonce.
        let nonce = 0;
        let message = metalink::encode(nonce, &Kind::Notice(notice)).ok()?;
        let vlan = Some(frames::provisioned(lan_port));
        Some(Effect::Send(frames::outgoing(lan_port, endpoint.mac, vlan, CONTROL_MLI, &message)))
    }
}
