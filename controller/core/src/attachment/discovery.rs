//! Messages on MLI 0: discovery and attachment.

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
        asker: &Recipient,
        discover: &Discover,
    ) -> Result<Vec<Effect>, Dropped> {
        let place = &asker.place;
        let mut offer = Offer {
            gateway: self.gateway,
            gateway_mac: place.mac,
            provisioned_vid: place.provisioned.get(),
            provisioned_pcp: place.pcp.get(),
            multipoint_vid: Some(place.multipoint.get()),
            control_mli: CONTROL_MLI,
            mtu: place.mtu,
            metanets: Vec::new(),
            // The longer encoding, because the space for metanets depends on the length of the rest.
            more: true,
            authenticate: self.requires_certificates(model, asker),
            cookie: self.cookies.make(now.mono, &source(asker.endpoint)).to_vec(),
        };
        let bare = encode_offer(asker.nonce, &offer, place.routed_mtu).map_or(usize::MAX, |bytes| bytes.len());
        // The length field of a long offer takes one more byte.
        let mut room = asker.limit().min(metalink::LENGTH_LEN + metalink::MAX_METALINK).saturating_sub(bare + 1);
        let after = discover.after.map_or(Bound::Unbounded, |id| Bound::Excluded(destination(id)));
        let mut metanets = model.metanets_from(after).map(|metanet| OfferedMetanet {
            id: metanet_id(metanet.id),
            name: metanet.name.clone(),
            shared_mli: model.shared_mli(metanet.id).map(|mli| mli.0),
        });
        offer.more = loop {
            let Some(metanet) = metanets.next() else { break false };
            let Some(left) = room.checked_sub(metanet.offer_len()) else { break true };
            room = left;
            offer.metanets.push(metanet);
        };

        let message = encode_offer(asker.nonce, &offer, place.routed_mtu)?;
        let frame = asker.frame_of(&message).ok_or(Dropped::TooShort)?;
        self.counts.offers += 1;
        Ok(vec![Effect::Send(frame)])
    }

    pub(super) fn attach(
        &mut self,
        now: Now,
        model: &Model,
        asker: &Recipient,
        attach: &Attach,
    ) -> Result<Vec<Effect>, Dropped> {
        let body = match AttachBody::decode(&attach.body) {
            Ok(body) => body,
            Err(bad) => return self.refuse(asker, Refused::new(bad.code(), bad.to_string())),
        };
        if !self.cookies.check(now.mono, &source(asker.endpoint), &body.cookie) {
            let text = "the cookie has expired, or is for another address, port or gateway; discover again";
            return self.refuse(asker, Refused::new(RefusalCode::BadCookie, text));
        }
        let asker = asker.clone().with_proven_address();
        if !self.attachments.admit(now.mono, asker.endpoint.port, 1) {
            return self.refuse(&asker, Refused::busy());
        }
        match self.attachable(now, model, &asker, &body, attach) {
            Ok(proof) => {
                self.members.add(now.mono, asker.endpoint, proof);
                self.counts.attached += 1;
                let attached = Kind::Attached(Attached { idle_after_ms: millis(IDLE) });
                let welcome = |frame| Effect::Welcome { endpoint: asker.endpoint, frame };
                Ok(asker.frame(&attached).map(welcome).into_iter().collect())
            }
            Err(refusal) => self.refuse(&asker, refusal),
        }
    }

    /// Checks whether the endpoint may attach. Returns the identity from its certificate, if the access link requires
    /// one.
    fn attachable(
        &mut self,
        now: Now,
        model: &Model,
        asker: &Recipient,
        body: &AttachBody,
        attach: &Attach,
    ) -> Result<Option<EndpointIdentity>, Refused> {
        let endpoint = asker.endpoint;
        if body.gateway != self.gateway || body.mac != endpoint.mac {
            let text = format!(
                "{} attaches to gateway {}, but the frame is from {} and this is gateway {}",
                body.mac, body.gateway, endpoint.mac, self.gateway
            );
            return Err(Refused::new(RefusalCode::AddressMismatch, text));
        }
        if !self.members.has_room(endpoint) {
            let text = "too many endpoints are attached at this port or gateway; try again later";
            return Err(Refused::retry(RefusalCode::Limit, text));
        }
        if !self.requires_certificates(model, asker) {
            return Ok(None);
        }
        if attach.chain.is_empty() {
            return Err(authentication_required());
        }
        if !self.verifications.admit(now.mono, endpoint.port, 1) {
            return Err(Refused::busy());
        }
        let identity = self.authorities.verify_endpoint(now.unix, &attach.chain, endpoint.mac)?;
        if !is_signed(&identity.public_key, Domain::Attach, &attach.body, &attach.signature) {
            let text = "the signature does not verify: another key, or another message was signed";
            return Err(Refused::new(RefusalCode::BadSignature, text));
        }
        let proof = EndpointIdentity {
            name: identity.name,
            keys: identity.chain,
            not_after: identity.not_after,
            warn_from: identity.warn_from,
            authority: identity.authority,
        };
        check(now, model, &proof)?;
        Ok(Some(proof))
    }

    fn requires_certificates(&self, model: &Model, asker: &Recipient) -> bool {
        model.access_link(&self.link_of(asker)).is_some_and(|link| link.authenticate)
    }

    /// Checks that an endpoint may request metalinks: it is attached, and its certificate is still valid.
    pub(super) fn is_attached(&mut self, now: Now, model: &Model, asker: &Recipient) -> Result<(), Refused> {
        let (endpoint, asks_for_certificates) = (asker.endpoint, self.requires_certificates(model, asker));
        let Some(proof) = self.members.restart_idle_time(now.mono, &endpoint) else {
            let text = "the endpoint is not attached; discover and attach";
            return Err(Refused::new(RefusalCode::NotAttached, text));
        };
        let holds = match proof {
            Some(proof) => check(now, model, proof),
            None if asks_for_certificates => Err(authentication_required()),
            None => Ok(()),
        };
        holds.inspect_err(|_| self.members.remove(&endpoint))
    }
}

/// The input of a cookie: port and MAC address.
fn source(Endpoint { port, mac: MacAddr(mac) }: Endpoint) -> Vec<u8> {
    [&port.to_be_bytes()[..], &mac].concat()
}

fn authentication_required() -> Refused {
    let text =
        "this access link takes endpoints with certificates only; get one (`dmux ca endpoint`) and attach with it";
    Refused::new(RefusalCode::AuthenticationRequired, text)
}

/// Checks that the certificate has not expired and its key is not revoked.
fn check(now: Now, model: &Model, proof: &EndpointIdentity) -> Result<(), Refused> {
    if let Some(key) = model.revoked(&proof.keys) {
        let text = format!("a key is revoked; get a certificate with another one than {key}");
        return Err(Refused::new(RefusalCode::Revoked, text));
    }
    if proof.not_after <= now.unix.as_secs() {
        return Err(Refused::new(RefusalCode::ChainExpired, "the endpoint's certificate has expired; renew it"));
    }
    Ok(())
}

#[doc(hidden)]
impl Attachments {
    pub fn certificates(&self) -> impl Iterator<Item = SeenCertificate> {
        self.members.identities().map(|(endpoint, known)| SeenCertificate {
            warn_from: known.warn_from,
            not_after: known.not_after,
            holder: format!("endpoint {} ({})", known.name, endpoint.mac),
        })
    }

    /// Detaches and returns the endpoints of removed authorities.
    pub fn detach_distrusted(&mut self) -> std::collections::BTreeSet<crate::model::Endpoint> {
        let distrusted = self.members.identities().filter(|(_, known)| !self.authorities.has(known.authority.short()));
        let endpoints: Vec<_> = distrusted.map(|(endpoint, _)| endpoint).collect();
        endpoints.into_iter().inspect(|endpoint| self.members.remove(endpoint)).collect()
    }
}
