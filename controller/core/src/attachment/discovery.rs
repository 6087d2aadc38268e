//! Discovery and attachment, the two exchanges by which an *endpoint*, a station on a LAN, begins to use a gateway.
//!
//! ```text
//!  endpoint                                                gateway
//!     │ ── Discover ─────────────────────────────────────────▶ │  stores nothing
//!     │ ◀─ Offer: VLANs, metanets, a cookie ────────────────── │
//!     │ ── Attach: the cookie, perhaps chain and signature ──▶ │  stores the endpoint
//!     │ ◀─ Attached ────────────────────────────────────────── │
//! ```
//!
//! The cookie proves that frames to the endpoint's MAC address reach it at this port. After that, the endpoint may
//! request *metalinks*: channels with a promised rate to *metanets*, the networks of one protocol and provider each.
//! Frames name their channel by a number, the MLI. These exchanges use MLI 0, and the later requests the *control MLI*.

use std::collections::BTreeSet;
use std::ops::Bound;

use dmux_wire::control::{Domain, RefusalCode};
use dmux_wire::internal::encode_offer;
use dmux_wire::metalink::{self, Attach, AttachBody, Attached, Discover, Kind, Offer, OfferedMetanet};
use dmux_wire::{CONTROL_MLI, MacAddr, Now};

use super::answers::{Recipient, destination, metanet_id, millis};
use super::attached::{EndpointIdentity, IDLE};
use super::{Attachments, Dropped, Effect};
use crate::admission::Refused;
use crate::admission::expiry::SeenCertificate;
use crate::model::{Endpoint, Model};
use crate::registration::is_signed;

impl Attachments {
    /// Answers with an offer. Stateless, because the sender is not authenticated.
    pub(super) fn discover(
        &mut self,
        now: Now,
        model: &Model,
        recipient: &Recipient,
        discover: &Discover,
    ) -> Result<Vec<Effect>, Dropped> {
        let lan_port = &recipient.lan_port;
        let mut offer = Offer {
            gateway: self.gateway,
            gateway_mac: lan_port.mac,
            provisioned_vid: lan_port.provisioned.get(),
            provisioned_pcp: lan_port.pcp.get(),
            multipoint_vid: Some(lan_port.multipoint.get()),
            control_mli: CONTROL_MLI,
            mtu: lan_port.mtu,
            metanets: Vec::new(),
            // `add_metanets` sets the real value. True has the longer encoding, so the room below is not overestimated.
            more: true,
            authenticate: self.requires_certificates(model, recipient),
            cookie: self.cookies.make(now.mono, &cookie_source(recipient.endpoint)).to_vec(),
        };

        let empty_len =
            encode_offer(recipient.nonce, &offer, lan_port.routed_mtu).map_or(usize::MAX, |bytes| bytes.len());
        let max_len = recipient.limit().min(metalink::LENGTH_LEN + metalink::MAX_METALINK);
        // The length field of a long offer takes one more byte.
        let room = max_len.saturating_sub(empty_len + 1);
        add_metanets(&mut offer, model, discover, room);

        let message = encode_offer(recipient.nonce, &offer, lan_port.routed_mtu)?;
        let frame = recipient.frame_of(&message).ok_or(Dropped::TooShort)?;
        self.counts.offers += 1;
        Ok(vec![Effect::Send(frame)])
    }

    /// Attaches an endpoint that returns a valid cookie and meets the conditions of its access link.
    pub(super) fn attach(
        &mut self,
        now: Now,
        model: &Model,
        recipient: &Recipient,
        attach: &Attach,
    ) -> Result<Vec<Effect>, Dropped> {
        let body = match AttachBody::decode(&attach.body) {
            Ok(body) => body,
            Err(error) => return self.refuse(recipient, Refused::new(error.code(), error.to_string())),
        };
        if !self.cookies.check(now.mono, &cookie_source(recipient.endpoint), &body.cookie) {
            let text = "the cookie has expired, or is for another address, port or gateway; discover again";
            return self.refuse(recipient, Refused::new(RefusalCode::BadCookie, text));
        }

        let recipient = recipient.clone().with_proven_address();
        if !self.attachment_limit.admit(now.mono, recipient.endpoint.port, 1) {
            return self.refuse(&recipient, Refused::busy());
        }
        let identity = match self.check_attach(now, model, &recipient, &body, attach) {
            Ok(identity) => identity,
            Err(refusal) => return self.refuse(&recipient, refusal),
        };

        self.attached.add(now.mono, recipient.endpoint, identity);
        self.counts.attached += 1;
        let answer = Kind::Attached(Attached { idle_after_ms: millis(IDLE) });
        let Some(frame) = recipient.frame(&answer) else { return Ok(Vec::new()) };
        Ok(vec![Effect::Welcome { endpoint: recipient.endpoint, frame }])
    }

    /// Checks whether the endpoint may attach. Returns the identity from its certificate, if the access link requires
    /// one.
    fn check_attach(
        &mut self,
        now: Now,
        model: &Model,
        recipient: &Recipient,
        body: &AttachBody,
        attach: &Attach,
    ) -> Result<Option<EndpointIdentity>, Refused> {
        let endpoint = recipient.endpoint;
        if body.gateway != self.gateway || body.mac != endpoint.mac {
            let text = format!(
                "{} attaches to gateway {}, but the frame is from {} and this is gateway {}",
                body.mac, body.gateway, endpoint.mac, self.gateway
            );
            return Err(Refused::new(RefusalCode::AddressMismatch, text));
        }
        if !self.attached.has_room(endpoint) {
            let text = "too many endpoints are attached at this port or gateway; try again later";
            return Err(Refused::retry(RefusalCode::Limit, text));
        }

        if !self.requires_certificates(model, recipient) {
            return Ok(None);
        }
        self.verify_certificate(now, model, endpoint, attach).map(Some)
    }

    /// Verifies the chain and the signature of an `Attach`, within the rate limit.
    fn verify_certificate(
        &mut self,
        now: Now,
        model: &Model,
        endpoint: Endpoint,
        attach: &Attach,
    ) -> Result<EndpointIdentity, Refused> {
        if attach.chain.is_empty() {
            return Err(authentication_required());
        }
        if !self.verification_limit.admit(now.mono, endpoint.port, 1) {
            return Err(Refused::busy());
        }

        let identity = self.authorities.verify_endpoint(now.unix, &attach.chain, endpoint.mac)?;
        if !is_signed(&identity.public_key, Domain::Attach, &attach.body, &attach.signature) {
            let text = "the signature does not verify: another key, or another message was signed";
            return Err(Refused::new(RefusalCode::BadSignature, text));
        }

        let identity = EndpointIdentity {
            name: identity.name,
            keys: identity.chain,
            not_after: identity.not_after,
            warn_from: identity.warn_from,
            authority: identity.authority,
        };
        check_certificate(now, model, &identity)?;
        Ok(identity)
    }

    fn requires_certificates(&self, model: &Model, recipient: &Recipient) -> bool {
        model.access_link(&self.link_of(recipient)).is_some_and(|link| link.authenticate)
    }

    /// Checks that an endpoint may request metalinks: it is attached, and its certificate is still valid. Restarts its
    /// idle time, and detaches it if it no longer meets the conditions.
    pub(super) fn check_attached(&mut self, now: Now, model: &Model, recipient: &Recipient) -> Result<(), Refused> {
        let endpoint = recipient.endpoint;
        let requires_certificates = self.requires_certificates(model, recipient);
        // The identity is itself optional: an endpoint may have attached without a certificate.
        let Some(identity) = self.attached.restart_idle_time(now.mono, &endpoint) else {
            let text = "the endpoint is not attached; discover and attach";
            return Err(Refused::new(RefusalCode::NotAttached, text));
        };

        let result = match identity {
            Some(identity) => check_certificate(now, model, identity),
            None if requires_certificates => Err(authentication_required()),
            None => Ok(()),
        };
        if result.is_err() {
            self.attached.remove(&endpoint);
        }
        result
    }
}

/// Adds as many metanets as fit in `room` bytes, and sets whether there are more. The endpoint asks for those with a
/// further `Discover`, which names the last metanet that it has.
fn add_metanets(offer: &mut Offer, model: &Model, discover: &Discover, mut room: usize) {
    let start = discover.after.map_or(Bound::Unbounded, |id| Bound::Excluded(destination(id)));
    offer.more = false;
    for metanet in model.metanets_from(start) {
        let offered = OfferedMetanet {
            id: metanet_id(metanet.id),
            name: metanet.name.clone(),
            shared_mli: model.shared_mli(metanet.id).map(|mli| mli.0),
        };
        let Some(left) = room.checked_sub(offered.offer_len()) else {
            offer.more = true;
            return;
        };
        room = left;
        offer.metanets.push(offered);
    }
}

/// The input of a cookie: port and MAC address.
fn cookie_source(Endpoint { port, mac: MacAddr(mac) }: Endpoint) -> Vec<u8> {
    [&port.to_be_bytes()[..], &mac].concat()
}

fn authentication_required() -> Refused {
    let text =
        "this access link takes endpoints with certificates only; get one (`dmux ca endpoint`) and attach with it";
    Refused::new(RefusalCode::AuthenticationRequired, text)
}

/// Checks that the certificate has not expired and its key is not revoked.
fn check_certificate(now: Now, model: &Model, identity: &EndpointIdentity) -> Result<(), Refused> {
    if let Some(key) = model.revoked(&identity.keys) {
        let text = format!("a key is revoked; get a certificate with another one than {key}");
        return Err(Refused::new(RefusalCode::Revoked, text));
    }
    if identity.not_after <= now.unix.as_secs() {
        return Err(Refused::new(RefusalCode::ChainExpired, "the endpoint's certificate has expired; renew it"));
    }
    Ok(())
}

#[doc(hidden)]
impl Attachments {
    /// The certificates of the attached endpoints, for warnings about their expiry.
    pub fn certificates(&self) -> impl Iterator<Item = SeenCertificate> {
        self.attached.identities().map(|(endpoint, known)| SeenCertificate {
            warn_from: known.warn_from,
            not_after: known.not_after,
            holder: format!("endpoint {} ({})", known.name, endpoint.mac),
        })
    }

    /// Detaches and returns the endpoints of removed authorities.
    pub fn detach_distrusted(&mut self) -> BTreeSet<Endpoint> {
        let distrusted: BTreeSet<Endpoint> = self
            .attached
            .identities()
            .filter(|(_, identity)| !self.authorities.has(identity.authority.short()))
            .map(|(endpoint, _)| endpoint)
            .collect();
        for endpoint in &distrusted {
            self.attached.remove(endpoint);
        }
        distrusted
    }
}
