//! The parts of a registration that concern peers, that is other operators' clusters.
//!
//! - A router with the certificates of a peer may register here as a *guest*.
//! - This cluster *exports* routers to peers. A peer verifies each router itself, so the cluster stores the router's
//!   signed request. If the request is missing, the router is asked to register again.

use dmux_wire::control::{Kind, RefusalCode, Register};

use super::registrar::Registrar;
use super::{Now, RegistrationView};
use crate::admission::chain::{Claim, Identity};
use crate::admission::{Authorities, ChainError, Refused};
use crate::model::peering::{ClusterId, SignedRegistration};
use crate::model::{Destination, RegistrationKey};

/// Routers per second that one gateway asks to register again. They are few, because a router sends no keepalives while
/// it registers. If the gateway were too busy to accept it, the router could expire.
pub(super) const REREGISTRATIONS_PER_SECOND: u32 = 20;

impl Registrar {
    /// Verifies a chain against this cluster's CAs, then against those of peers. Returns the router's identity and, for
    /// a guest, the peer that has certified it.
    pub(super) fn verify_chain(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        chain: &[Vec<u8>],
        claim: Claim,
    ) -> Result<(Identity, Option<ClusterId>), ChainError> {
        let own_error = match self.authorities.verify(now.unix, chain, claim) {
            Ok(identity) => return Ok((identity, None)),
            Err(error) if may_be_of_other_ca(&error) => error,
            Err(error) => return Err(error),
        };

        let destination = Destination { protocol: claim.protocol, provider: claim.provider };
        for (peer, certificate) in view.guest_authorities(destination) {
            let Ok(authority) = Authorities::from_der(&[certificate]) else { continue };
            self.signature_quota.add_to_total(1);
            match authority.verify(now.unix, chain, claim) {
                Ok(identity) => return Ok((identity, Some(peer))),
                Err(error) if may_be_of_other_ca(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Err(own_error)
    }

    /// The refusal to send in place of the acknowledgement of a keepalive. It makes the router register again, if the
    /// cluster lacks its signed request or the record of its CA. The registration stays meanwhile. A router that is
    /// suppressed for flapping is not asked, because its new registration would not be written.
    pub(super) fn request_to_register_again(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        key: &RegistrationKey,
    ) -> Option<Kind> {
        let lacks_authority = self.lacks_authority(view, key);
        let lacks_record = view.lacks_signature(key) || lacks_authority;
        let should_ask = lacks_record && view.suppressed_until(key, now.unix_ms()).is_none();
        if !should_ask || !self.reregistrations.admit(now.mono, *key, 1) {
            return None;
        }

        if lacks_authority {
            self.notes.ask_for_chain(*key);
        }
        Some(Refused::new(RefusalCode::NotRegistered, "register again").to_router())
    }
}

/// The request as the cluster stores it, if peers need it.
pub(super) fn signed_request(
    view: &dyn RegistrationView,
    destination: Destination,
    request: &Register,
    identity: &Identity,
    guest_of: Option<ClusterId>,
) -> Option<Box<SignedRegistration>> {
    if guest_of.is_none() && !view.is_exported(destination) {
        return None;
    }
    let Register { body, chain, signature } = request.clone();
    Some(Box::new(SignedRegistration { body, signature, chain, authority: identity.authority, guest_of }))
}

/// Whether the chain may be valid under another CA. If that CA has the same name, the error is an invalid signature.
fn may_be_of_other_ca(error: &ChainError) -> bool {
    matches!(error, ChainError::UnknownAuthority | ChainError::Invalid(_))
}
