//! The rates of metalinks, for the routers that queue packets to them.
//!
//! A *metalink* is a channel with a promised rate between a router's network and an endpoint on a gateway's LAN. The
//! gateway's meter drops what exceeds that rate. So a router asks for the rates ([`GetRates`]), and sends no faster. A
//! metalink is named by its gateway and its number there, the MLI. Its rate is the promised one, plus a *loan* of
//! unused capacity of its access link.

use std::sync::Arc;

use dmux_wire::control::{GetRates, Kind, MetalinkRate, Rates};
use dmux_wire::internal::MAX_RATES;
use dmux_wire::{GatewayId, ProtocolId};

use super::pending::Requester;
use super::registrar::Registrar;
use super::replies::{Proven, reply_effects};
use super::{Effect, RegistrationView};
use crate::lending::Loans;
use crate::model::{MetalinkId, Mli, RegistrationKey};

/// What this gateway's meters do beyond the replicated rates.
#[derive(Debug, Default)]
pub(super) struct Meters {
    /// The loan of each metalink in bit/s.
    loans: Arc<Loans>,
    /// The bytes that a meter counts for each packet in addition to its frame.
    overhead: u32,
}

impl Registrar {
    /// Sets the loans of this gateway's metalinks, and the bytes that their meters count for each packet from a router
    /// in addition to its frame on the LAN.
    #[doc(hidden)]
    pub fn set_meters(&mut self, loans: Arc<Loans>, overhead: u32) {
        self.meters = Meters { loans, overhead };
    }

    /// Answers a router that is registered, here or at a peer cluster. Others get nothing: a refusal would be of no
    /// use, because a router would repeat the request all the same.
    pub(super) fn get_rates(
        &self,
        view: &dyn RegistrationView,
        requester: Requester,
        request: &GetRates,
    ) -> Vec<Effect> {
        let Ok(protocol) = u16::try_from(request.protocol).map(ProtocolId) else { return Vec::new() };
        let Ok(gateway) = u16::try_from(request.gateway).map(GatewayId) else { return Vec::new() };
        if request.mlis.len() > MAX_RATES || !view.may_return(&RegistrationKey { protocol, router: requester.from }) {
            return Vec::new();
        }

        let mut rates = Vec::new();
        for &mli in &request.mlis {
            let rate = self.rate_with_loan(view, MetalinkId { gateway, mli: Mli(mli) }, protocol);
            rates.push(MetalinkRate { mli, rate: rate.unwrap_or(0) });
        }
        reply_effects(requester, Kind::Rates(Rates { rates, overhead: self.meters.overhead }), Proven::No)
    }

    /// The rate of a metalink in bit/s; `None` if the protocol has no such metalink.
    fn rate_with_loan(&self, view: &dyn RegistrationView, id: MetalinkId, protocol: ProtocolId) -> Option<u64> {
        let promised = view.metalink_rate(id, protocol)?;
        // Loans are not replicated, so only those of this gateway are known.
        let loan = if id.gateway == self.gateway { self.meters.loans.get(&id.mli) } else { None };
        Some(promised.saturating_add(loan.copied().unwrap_or(0)))
    }
}
