//! Notices to endpoints: unsolicited messages about changed or revoked metalinks and about changed loans.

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
    metanet: Destination,
    rate: u64,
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
        let own = self.gateway;
        let touched: BTreeSet<Mli> = match model.changes_after(since).filter(|_| since > 0) {
            Some(changes) => changes
                .into_iter()
                .filter_map(|change| if let Change::Metalink(id) = change { Some(id) } else { None })
                .filter(|id| id.gateway == own)
                .map(|id| id.mli)
                .collect(),
            None => model
                .metalinks_of(own)
                .map(|metalink| metalink.mli)
                .chain(self.notified.metalinks.keys().copied())
                .collect(),
        };
        touched.into_iter().filter_map(|mli| self.notice(now, model, mli)).collect()
    }

    /// Replaces the loans and returns notices to the affected endpoints.
    pub fn lend(&mut self, now: Now, model: &Model, loans: Arc<Loans>) -> Vec<Effect> {
        let before = std::mem::replace(&mut self.loans, loans.clone());
        let touched: BTreeSet<Mli> = before.keys().chain(loans.keys()).copied().collect();
        touched.into_iter().filter_map(|mli| self.notice(now, model, mli)).collect()
    }

    fn notice(&mut self, now: Now, model: &Model, mli: Mli) -> Option<Effect> {
        let current = model.metalink(MetalinkId { gateway: self.gateway, mli });
        if current.is_none() {
            self.wrong_guesses.forget(mli);
        }

        let known = current.map(|metalink| {
            let Metalink { endpoint, metanet, yields, .. } = *metalink;
            NotifiedMetalink { endpoint, metanet, rate: self.current_rate(metalink), yields }
        });
        let before = match known {
            Some(known) => self.notified.metalinks.insert(mli, known),
            None => self.notified.metalinks.remove(&mli),
        };
        let before = before.filter(|before| Some(*before) != known)?;
        // The endpoint itself has requested a change, and the answer contains the new state.
        if self.flights.is_busy(before.endpoint, before.metanet, mli) {
            return None;
        }
        let current = current.filter(|metalink| metalink.endpoint == before.endpoint);
        let notice = Notice {
            mli: mli.0,
            metanet: metanet_id(before.metanet),
            rate: current.map_or(0, |metalink| self.current_rate(metalink)),
            lease_ms: current.map_or(0, |metalink| metalink.until.saturating_sub(now.unix_ms())),
            yields: current.is_some_and(|metalink| metalink.yields),
        };
        self.send_notice(before.endpoint, notice)
    }

    /// A notice without a change, which the endpoint answers with a renewal. `None` while it has a request under way.
    #[doc(hidden)]
    pub fn reminder(&self, now: Now, metalink: &Metalink) -> Option<Effect> {
        if self.flights.is_busy(metalink.endpoint, metalink.metanet, metalink.mli) {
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
        let place = self.ports.get(&endpoint.port)?;
        let message = metalink::encode(0, &Kind::Notice(notice)).ok()?;
        let vlan = Some(frames::provisioned(place));
        Some(Effect::Send(frames::outgoing(place, endpoint.mac, vlan, CONTROL_MLI, &message)))
    }
}
