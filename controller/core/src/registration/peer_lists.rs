//! Answers a router's request for the other routers of its protocol ([`ListPeers`]), from which it chooses its
//! neighbours. "Peer" means such a router here, not another cluster.
//!
//! The list comes in pages, in the order of the routers' addresses. Each page has a *digest* of the whole list. A
//! router that names the current digest gets an empty page, so polling is cheap.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_mechanisms::SourceLimiter;
use dmux_wire::control::{Kind, ListPeers, ListPeersBody, Peer, PeerPage, RefusalCode};
use dmux_wire::splitmix::mix;
use dmux_wire::{GatewayId, ProtocolId};

use super::checks::{address_mismatch, bad_body, bad_signature};
use super::pending::Requester;
use super::registrar::Registrar;
use super::replies::{Proven, reply_effects};
use super::signatures::verifies;
use super::{Effect, Now, RegistrationView};
use crate::admission::Refused;
use crate::model::{Registration, RegistrationKey};

/// The number of entries that fit into a control message.
pub(super) const PEERS_PER_PAGE: usize = 16;
/// Pages per second for one router, and for all.
pub(super) const PAGES_PER_ROUTER: u32 = 32;
const PAGES_PER_SECOND: u32 = 2_000;
/// Time for which a digest is reused, because its calculation visits all routers of the protocol.
pub(super) const DIGEST_LIFETIME: Duration = Duration::from_millis(500);

/// The state for answers to [`ListPeers`].
#[derive(Debug)]
pub(super) struct PeerLists {
    pages: SourceLimiter<SocketAddrV4>,
    /// Digests with the ends of their lifetimes.
    digests: BTreeMap<ProtocolId, (u64, Duration)>,
    /// Measured distances to other gateways.
    distances: BTreeMap<GatewayId, Duration>,
}

impl Default for PeerLists {
    fn default() -> Self {
        let pages = SourceLimiter::new(PAGES_PER_ROUTER, PAGES_PER_SECOND);
        Self { pages, digests: BTreeMap::new(), distances: BTreeMap::new() }
    }
}

impl Registrar {
    /// Sets the measured distances to other gateways.
    #[doc(hidden)]
    pub fn set_distances(&mut self, distances: BTreeMap<GatewayId, Duration>) {
        self.peer_lists.distances = distances;
    }

    /// Answers a signed request of a registered router with one page of the list.
    pub(super) fn list_peers(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        request: &ListPeers,
    ) -> Vec<Effect> {
        let body = match ListPeersBody::decode(&request.body) {
            Ok(body) => body,
            Err(error) => return self.refuse(now, requester, &bad_body(&error), Proven::No),
        };
        if body.router != requester.from {
            return self.refuse(now, requester, &address_mismatch(requester, body.router), Proven::No);
        }
        if !self.is_valid_cookie(now, requester, &body.cookie) {
            return self.challenge(now, requester);
        }

        let key = RegistrationKey { protocol: body.protocol, router: body.router };
        let Some(known) = self.sessions.latest_registration(view, &key) else {
            let refusal =
                Refused::retry(RefusalCode::NotRegistered, "only registered routers get the list of the other routers");
            return self.refuse(now, requester, &refusal, Proven::No);
        };
        let public_key = known.public_key;

        if !self.peer_lists.pages.admit(now.mono, requester.from, 1) {
            // Without a log line, because the routers of a large protocol reach this limit with each list.
            return reply_effects(requester, Refused::busy().to_router(), Proven::Yes);
        }
        // The limit of pages bounds these verifications already.
        self.signature_quota.add_to_total(1);
        if !verifies(&public_key, &ListPeersBody::signed_bytes(&request.body), &request.signature) {
            // The refusal of a proven source puts it on probation. An eavesdropper could silence the router that way.
            return self.refuse(now, requester, &bad_signature(), Proven::No);
        }

        let page = self.page(now.mono, view, &body);
        reply_effects(requester, Kind::PeerPage(page), Proven::Yes)
    }

    fn page(&mut self, now: Duration, view: &dyn RegistrationView, body: &ListPeersBody) -> PeerPage {
        let digest = self.digest(now, view, body.protocol);
        if digest == body.known_digest {
            return PeerPage { digest, peers: Vec::new(), more: false };
        }
        let mut others = routers(view, body.protocol, body.after).filter(|other| other.key.router != body.router);
        let peers = others.by_ref().take(PEERS_PER_PAGE).map(|other| self.peer(view, other)).collect();
        PeerPage { digest, peers, more: others.next().is_some() }
    }

    /// The entry of a router in the list. Its distance is the round trip from this gateway, by way of its own gateway.
    fn peer(&self, view: &dyn RegistrationView, router: &Registration) -> Peer {
        let router_rtt_us = view.router_rtt(&router.key).unwrap_or(0);
        let distance = self.distance_us(view, router.gateway);
        Peer {
            address: (*router.key.router.ip()).into(),
            port: router.key.router.port().into(),
            provider: router.provider.0,
            gateway: router.gateway.0.into(),
            distance_us: distance.map(|us| u32::try_from(us).unwrap_or(u32::MAX).saturating_add(router_rtt_us)),
            reachable: !self.unreachable.contains(&router.gateway),
            draining: router.draining.is_some(),
            public_key: router.public_key.to_vec(),
        }
    }

    /// The round trip to another gateway: this gateway's own measurement, or else the replicated one.
    fn distance_us(&self, view: &dyn RegistrationView, to: GatewayId) -> Option<u64> {
        if to == self.gateway {
            return Some(0);
        }
        let measured = self.peer_lists.distances.get(&to).and_then(|distance| distance.as_micros().try_into().ok());
        measured.or_else(|| view.distance_us(self.gateway, to))
    }

    /// A hash of the protocol's list, without the distances. It is never 0.
    fn digest(&mut self, now: Duration, view: &dyn RegistrationView, protocol: ProtocolId) -> u64 {
        if let Some(&(digest, until)) = self.peer_lists.digests.get(&protocol)
            && now < until
        {
            return digest;
        }

        let mut digest = 0;
        for router in routers(view, protocol, None) {
            for word in self.digest_words(router) {
                digest = mix(digest ^ word);
            }
        }
        // A router that has no list yet names the digest 0.
        let digest = digest.max(1);

        self.peer_lists.digests.retain(|_, (_, until)| now < *until);
        self.peer_lists.digests.insert(protocol, (digest, now + DIGEST_LIFETIME));
        digest
    }

    /// The attributes of a router that the digest covers, packed into words.
    fn digest_words(&self, router: &Registration) -> [u64; 4] {
        let Registration { key, provider, gateway, draining, public_key, .. } = router;
        let address = u64::from(key.router.ip().to_bits()) << 16 | u64::from(key.router.port());
        let provider_and_gateway = u64::from(provider.0) << 16 | u64::from(gateway.0);
        let flags = u64::from(draining.is_some()) << 1 | u64::from(self.unreachable.contains(gateway));
        let key_start = public_key.first_chunk().copied().map_or(0, u64::from_be_bytes);
        [address, provider_and_gateway, flags, key_start]
    }
}

/// The routers of a protocol whose addresses follow `after`, or all of them.
fn routers(
    view: &dyn RegistrationView,
    protocol: ProtocolId,
    after: Option<SocketAddrV4>,
) -> impl Iterator<Item = &Registration> {
    let router = after.unwrap_or(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));
    view.registrations_after(RegistrationKey { protocol, router })
        .take_while(move |other| other.key.protocol == protocol)
}
