//! One router that a peer, another operator's cluster, exports to this one, and its verification.
//!
//! The importer does not take the peer's word. The peer sends the router's own signed registration with its certificate
//! chain, and this module verifies both, as if the router had registered here. The result is an [`Offer`], the form in
//! which the replicated state has a peer's router.

use std::time::Duration;

use dmux_wire::control::{Domain, RegisterBody};
use dmux_wire::{GatewayId, Now};

use super::RefusalLog;
use crate::admission::Authorities;
use crate::admission::chain::Claim;
use crate::model::peering::{Offer, PeerCluster, PeeringRefusal, Reason, SignedRegistration};
use crate::model::{Destination, Fingerprint, Model, RegistrationKey};
use crate::peering::{messages, wire};
use crate::registration::is_signed;

/// Pause before a failed verification is repeated, because certificates become valid, and authorities are renewed.
const VERIFY_AGAIN_AFTER: Duration = Duration::from_secs(30);

/// A router as the peer has sent it.
#[derive(Debug)]
pub(super) struct ReceivedRouter {
    message: wire::Router,
    /// The router's registration, decoded from `message`.
    body: RegisterBody,
    /// The peer's gateway at which the router is registered.
    gateway: GatewayId,
    /// The key of the CA that the peer names for the router.
    authority: Fingerprint,
    /// The outcome of the last verification, and its time.
    verified: Option<(Result<Offer, PeeringRefusal>, Duration)>,
    /// The reason of the last refusal.
    refused: Option<Reason>,
}

impl ReceivedRouter {
    /// Decodes a router, without verifying it. An error ends the connection.
    pub fn new(message: wire::Router) -> Result<Self, PeeringRefusal> {
        if prost::Message::encoded_len(&message) > 2 * SignedRegistration::MAX_BYTES {
            return Err(messages::malformed("size of a router"));
        }
        Ok(Self {
            body: RegisterBody::decode(&message.body)
                .map_err(|error| messages::malformed(&format!("router: {error}")))?,
            gateway: messages::gateway_id(message.gateway)?,
            authority: messages::fingerprint(&message.authority)?,
            message,
            verified: None,
            refused: None,
        })
    }

    /// The router's protocol and address.
    pub fn key(&self) -> RegistrationKey {
        RegistrationKey { protocol: self.body.protocol, router: self.body.router }
    }

    /// The protocol and the provider that the router serves.
    pub fn destination(&self) -> Destination {
        Destination { protocol: self.body.protocol, provider: self.body.provider }
    }

    /// The router as an offer, if it is acceptable now; otherwise the refusal goes to `log`. The costly signatures are
    /// checked last, and the result is kept. Each such check adds one to `verifications`.
    pub fn offer(
        &mut self,
        now: Now,
        model: &Model,
        peer: &PeerCluster,
        verifications: &mut u32,
        log: &mut RefusalLog,
    ) -> Option<&Offer> {
        let ca_certificate = match model.check_export(peer, &self.key(), self.destination(), &self.authority) {
            Ok(certificate) => certificate,
            Err(refusal) => return log.add_once(&mut self.refused, Err(refusal)),
        };

        let needs_verification = match &self.verified {
            None => true,
            Some((Ok(offer), _)) => offer.not_after < now.unix.as_secs(),
            Some((Err(_), at)) => now.mono >= *at + VERIFY_AGAIN_AFTER,
        };
        if needs_verification {
            *verifications += 1;
            let untrusted = |why| Reason::Untrusted.because(format!("router {}: {why}", self.body.router));
            self.verified = Some((self.verify(now, ca_certificate).map_err(untrusted), now.mono));
        }

        let (outcome, _) = self.verified.as_ref()?;
        log.add_once(&mut self.refused, outcome.as_ref().map_err(Clone::clone))
    }

    /// Verifies the chain against the CA's certificate, and the registration's signature. The error is a text for
    /// operators.
    fn verify(&self, now: Now, ca_certificate: &[u8]) -> Result<Offer, String> {
        let RegisterBody { protocol, provider, router, weight, sequence, .. } = self.body;
        let authority = Authorities::from_der(&[ca_certificate.to_vec()]).map_err(|error| error.to_string())?;
        let claim = Claim { address: *router.ip(), provider, protocol };
        let identity = authority.verify(now.unix, &self.message.chain, claim).map_err(|error| error.to_string())?;
        if !is_signed(&identity.public_key, Domain::Register, &self.message.body, &self.message.signature) {
            return Err("its registration is not signed with its certificate's key".into());
        }

        Ok(Offer {
            provider,
            weight,
            gateway: self.gateway,
            public_key: identity.public_key,
            sequence,
            name: identity.name,
            not_after: identity.not_after,
            draining: self.message.draining,
            rtt_us: self.message.rtt_us,
            chain: identity.chain,
            authority: self.authority,
        })
    }
}
