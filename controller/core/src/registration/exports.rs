//! Registration in a cluster with peers: routers with a peer's certificates, and the signed requests for exports.

use dmux_wire::control::{Kind, RefusalCode, Register};

use super::registrar::Registrar;
use super::{Now, RegistrationView};
use crate::admission::chain::{Claim, Identity};
use crate::admission::{Authorities, ChainError, Refused};
use crate::model::peering::{ClusterId, SignedRegistration};
use crate::model::{Destination, RegistrationKey};

/// Routers per second that one gateway asks to register again. Few, because a router that is refused as busy then
/// sends no keepalives.
pub(super) const RENEWALS_PER_SECOND: u32 = 20;

impl Registrar {
    /// Verifies a chain against this cluster's authorities, then against those of peers. Returns the peer with its
    /// identity.
    pub(super) fn verify_chain(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        chain: &[Vec<u8>],
        claim: Claim,
    ) -> Result<(Identity, Option<ClusterId>), ChainError> {
        // Authorities with the same name fail by the signature.
        let is_of_another = |error: &ChainError| matches!(error, ChainError::UnknownAuthority | ChainError::Invalid(_));
        let own_error = match self.authorities.verify(now.unix, chain, claim) {
            Err(error) if is_of_another(&error) => error,
            outcome => return outcome.map(|identity| (identity, None)),
        };
        for (peer, certificate) in
            view.guest_authorities(Destination { protocol: claim.protocol, provider: claim.provider })
        {
            let Ok(authority) = Authorities::from_der(&[certificate]) else { continue };
            self.signature_quota.count(1);
            match authority.verify(now.unix, chain, claim) {
                Err(error) if is_of_another(&error) => {}
                outcome => return outcome.map(|identity| (identity, Some(peer))),
            }
        }
        Err(own_error)
    }

    /// The answer to a keepalive that makes the router register again, if its export or the record of its CA needs that. Its
    /// registration stays.
    pub(super) fn renewal_request(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        key: &RegistrationKey,
    ) -> Option<Kind> {
        let lacks_authority = self.lacks_authority(view, key);
        let is_due =
            (view.lacks_signature(key) || lacks_authority) && view.suppressed_until(key, now.unix_ms()).is_none();
        if !is_due || !self.renewals.admit(now.mono, *key, 1) {
            return None;
        }

        if lacks_authority {
            self.notes.doubt(*key);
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
    (guest_of.is_some() || view.is_exported(destination)).then(|| {
        let Register { body, chain, signature } = request.clone();
        Box::new(SignedRegistration { body, signature, chain, authority: identity.authority, guest_of })
    })
}
