//! Lists of a protocol's routers, for each of them.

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
use super::replies::{Proven, cookie_source, reply_effects};
use super::signatures::verifies;
use super::{Effect, Now, RegistrationView};
use crate::admission::Refused;
use crate::model::{Registration, RegistrationKey};

/// Peers that fit into a control message.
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

    pub(super) fn list_peers(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        asker: Requester,
        request: &ListPeers,
    ) -> Vec<Effect> {
        let body = match ListPeersBody::decode(&request.body) {
            Ok(body) => body,
            Err(error) => return self.refuse(now, asker, &bad_body(&error), Proven::No),
        };
        if body.router != asker.from {
            return self.refuse(now, asker, &address_mismatch(asker, body.router), Proven::No);
        }
        if !self.cookies.check(now.mono, &cookie_source(asker.from), &body.cookie) {
            return self.challenge(now, asker);
        }
        let key = RegistrationKey { protocol: body.protocol, router: body.router };
        let Some(known) = self.sessions.get(&key).map(|session| session.current()).or_else(|| view.registration(&key))
        else {
            let refusal = Refused::retry(RefusalCode::NotRegistered, "only registered routers get their peers");
            return self.refuse(now, asker, &refusal, Proven::No);
        };
        let public_key = known.public_key;
        if !self.peer_lists.pages.admit(now.mono, asker.from, 1) {
            // Without a log line, because the routers of a large protocol reach this limit with each list.
            return reply_effects(asker, Refused::busy().to_router(), Proven::Yes);
        }
        self.signature_quota.count(1);
        if !verifies(&public_key, &ListPeersBody::signed_bytes(&request.body), &request.signature) {
            // Not as proven, because an eavesdropper could put the router on probation.
            return self.refuse(now, asker, &bad_signature(), Proven::No);
        }
        reply_effects(asker, Kind::PeerPage(self.page(now.mono, view, &body)), Proven::Yes)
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

    fn peer(&self, view: &dyn RegistrationView, router: &Registration) -> Peer {
        let last_hop = view.router_rtt(&router.key).unwrap_or(0);
        let distance = self.distance_us(view, router.gateway);
        Peer {
            address: (*router.key.router.ip()).into(),
            port: router.key.router.port().into(),
            provider: router.provider.0,
            gateway: router.gateway.0.into(),
            distance_us: distance.map(|us| u32::try_from(us).unwrap_or(u32::MAX).saturating_add(last_hop)),
            reachable: !self.unreachable.contains(&router.gateway),
            draining: router.draining.is_some(),
            public_key: router.public_key.to_vec(),
        }
    }

    fn distance_us(&self, view: &dyn RegistrationView, to: GatewayId) -> Option<u64> {
        if to == self.gateway {
            return Some(0);
        }
        let measured = self.peer_lists.distances.get(&to).and_then(|distance| distance.as_micros().try_into().ok());
        measured.or_else(|| view.distance_us(self.gateway, to))
    }

    fn digest(&mut self, now: Duration, view: &dyn RegistrationView, protocol: ProtocolId) -> u64 {
        if let Some((digest, _)) = self.peer_lists.digests.get(&protocol).filter(|(_, until)| now < *until) {
            return *digest;
        }
        let words = routers(view, protocol, None).flat_map(|router| {
            let Registration { key, provider, gateway, draining, public_key, .. } = router;
            [
                u64::from(key.router.ip().to_bits()) << 16 | u64::from(key.router.port()),
                u64::from(provider.0) << 16 | u64::from(gateway.0),
                u64::from(draining.is_some()) << 1 | u64::from(self.unreachable.contains(gateway)),
                public_key.first_chunk().copied().map_or(0, u64::from_be_bytes),
            ]
        });
        let digest = words.fold(0, |digest, word| mix(digest ^ word)).max(1);
        self.peer_lists.digests.retain(|_, (_, until)| now < *until);
        self.peer_lists.digests.insert(protocol, (digest, now + DIGEST_LIFETIME));
        digest
    }
}

/// The routers of a protocol after this one.
fn routers(
    view: &dyn RegistrationView,
    protocol: ProtocolId,
    after: Option<SocketAddrV4>,
) -> impl Iterator<Item = &Registration> {
    let router = after.unwrap_or(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));
    view.registrations_after(RegistrationKey { protocol, router })
        .take_while(move |other| other.key.protocol == protocol)
}
