//! Endpoints that move to another port of this gateway. `Connect` releases the metalink at the old port first, because
//! its lease may hold the capacity that the new claim needs.
//!
//! A *metalink* is an endpoint's channel with a promised rate, and a *claim* is the request that creates it. An
//! endpoint numbers its claims consecutively.
//!
//! The MAC address does not prove a move, because a station at any port can forge it. The proof is the claim's number:
//! that of the old metalink plus one. Endpoints start their numbers at a time in µs, which other ports do not see.

use std::collections::BTreeMap;

use dmux_wire::Now;
use dmux_wire::metalink::Connect;

use super::answers::{Recipient, destination};
use super::pending::{PendingRequest, Purpose, Subject};
use super::{Attachments, Dropped, Effect};
use crate::model::{Command, Endpoint, Metalink, MetalinkId, Mli, Model, Owner};

/// The lowest number of a claim that can prove a move. Lower numbers come from counters, and are easy to guess.
const MIN_SECRET_NUMBER: u64 = 1 << 32;
/// Claims with a wrong number after which a metalink stays at its port until its lease ends.
pub(super) const MAX_WRONG_GUESSES: u8 = 4;

/// For each metalink, the number of claims with its MAC address from other ports that have not proven a move.
#[derive(Debug, Default)]
pub(super) struct WrongGuesses(BTreeMap<Mli, u8>);

impl WrongGuesses {
    /// Whether `request` is the number that follows that of the metalink's claim. Any other number counts as a wrong
    /// guess.
    fn check_and_count(&mut self, metalink: &Metalink, request: u64) -> bool {
        let wrong = self.0.entry(metalink.mli).or_default();
        if *wrong >= MAX_WRONG_GUESSES || metalink.request < MIN_SECRET_NUMBER {
            return false;
        }

        let is_successor = metalink.request.checked_add(1) == Some(request);
        if !is_successor {
            *wrong += 1;
        }
        is_successor
    }

    /// Forgets a metalink that has ended.
    pub(super) fn forget(&mut self, mli: Mli) {
        self.0.remove(&mli);
    }
}

impl Attachments {
    /// The metalink that the sender of a request has held at another port.
    pub(super) fn metalink_left_behind(
        &mut self,
        model: &Model,
        recipient: &Recipient,
        connect: &Connect,
    ) -> Option<MetalinkId> {
        let has_certificate = !self.attached.keys(&recipient.endpoint).is_empty();
        for &port in self.ports.keys().filter(|port| **port != recipient.endpoint.port) {
            let endpoint = Endpoint { port, ..recipient.endpoint };
            let owner = Owner { gateway: self.gateway, endpoint, metanet: destination(connect.metanet) };
            let Some(metalink) = model.metalink_of(&owner) else { continue };

            // A link without certificates must not be a way to end the metalinks of a link that requires them.
            let was_claimed_without_certificate = metalink.chain.is_empty();
            let is_entitled = has_certificate || was_claimed_without_certificate;
            if is_entitled && self.wrong_guesses.check_and_count(metalink, connect.request) {
                return Some(metalink.id());
            }
        }
        None
    }

    /// Releases the metalink at the old port. The request goes on when the cluster has done that.
    pub(super) fn release_for_move(
        &mut self,
        now: Now,
        recipient: Recipient,
        connect: Connect,
        metalink: MetalinkId,
    ) -> Result<Vec<Effect>, Dropped> {
        let subject = Subject::Metanet(destination(connect.metanet));
        let request = PendingRequest::answering(recipient, subject, Purpose::Move(connect));
        let token = self.pending.begin(now.mono, request)?;

        let command = Command::ReleaseMetalink { at: now.unix_ms(), metalink };
        Ok(vec![Effect::Propose { token, command }])
    }
}
