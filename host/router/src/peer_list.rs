//! The list of the protocol's other routers, as the router's gateway has it. Pure.
//!
//! The router polls with the digest of its list, and gets pages only after a change.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use dmux_kit::router::Peer;
use dmux_mechanisms::Attempts;
use dmux_wire::control::{self, Kind, ListPeers, ListPeersBody, PeerPage};
use dmux_wire::{Shim, ShimKind};
use ed25519_dalek::{Signer, SigningKey};

use super::RouterConfig;
use super::core::control_datagram;

/// The peers of a router, by protocol.
pub type PeersByProtocol = BTreeMap<u16, Arc<[Peer]>>;

/// Interval of polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which an unchanged list is fetched again for its distances.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum peers: the registrations of a cluster.
const MAX_PEERS: usize = 1 << 17;
/// Unanswered polls after which the router warns.
const WARN_AFTER: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct PeerList {
    due: Duration,
    /// The requests since the last answer. They are all the same, so an answer to any of them counts.
    attempts: Attempts,
    unanswered: u32,
    cookie: Vec<u8>,
    /// The last answer was a challenge. Another one is not followed at once, so that challenges cannot loop.
    is_challenged: bool,
    /// Digest of the last whole list, and the time of its refresh.
    known: Option<(u64, Duration)>,
    /// The pages so far, with the digest of the first one: after a change in between, the next poll fetches all again.
    partial: Option<(u64, Vec<Peer>)>,
    /// A whole list that has not been taken.
    whole: Option<Vec<Peer>>,
}

impl PeerList {
    /// Time of the next [`request`](Self::request).
    pub fn due(&self) -> Duration {
        self.due
    }

    /// The payload of the request that is due. `nonce` must be random.
    pub fn request(&mut self, now: Duration, config: &RouterConfig, key: &SigningKey, nonce: u64) -> Option<Vec<u8>> {
        if self.unanswered == WARN_AFTER {
            tracing::warn!("the gateway does not list this router's peers; upgrade its controller");
        }
        self.unanswered = self.unanswered.saturating_add(1);
        self.due = now + POLL_INTERVAL;
        self.attempts.add(now, nonce, ());
        self.known = self.known.filter(|(_, refresh)| now < *refresh);
        let last = self.partial.as_ref().and_then(|(_, peers)| peers.last());
        let body = ListPeersBody {
            protocol: config.protocol,
            router: config.router,
            cookie: self.cookie.clone(),
            known_digest: self.known.map_or(0, |(digest, _)| digest),
            after: last.map(|peer| SocketAddrV4::new(peer.address, peer.port)),
        }
        .encode();
        let signature = key.sign(&ListPeersBody::signed_bytes(&body)).to_bytes().to_vec();
        control_datagram(nonce, Kind::ListPeers(ListPeers { body, signature }))
    }

    /// Handles the payload of a datagram from the registration address. Returns whether it was the answer.
    pub fn takes(&mut self, now: Duration, payload: &[u8]) -> bool {
        let Ok((Shim { kind: ShimKind::Control, .. }, message)) = Shim::parse(payload) else { return false };
        let Ok((nonce, kind)) = control::decode(message) else { return false };
        if self.attempts.take(nonce).is_none() {
            return false;
        }

        self.attempts.clear();
        self.unanswered = 0;
        let was_challenged = std::mem::replace(&mut self.is_challenged, matches!(kind, Kind::Challenge(_)));
        match kind {
            Kind::Challenge(challenge) => {
                self.cookie = challenge.cookie;
                if !was_challenged {
                    self.due = now;
                }
            }
            Kind::PeerPage(page) => self.add(now, page),
            // After a refusal, the next poll repeats the request.
            _ => {}
        }
        true
    }

    fn add(&mut self, now: Duration, page: PeerPage) {
        if self.known.is_some_and(|(digest, _)| digest == page.digest) {
            return;
        }
        self.known = None;
        let (digest, mut peers) = self.partial.take().unwrap_or((page.digest, Vec::new()));
        let before = peers.len();
        peers.extend(page.peers.into_iter().filter_map(peer));
        if page.more && (before + 1..MAX_PEERS).contains(&peers.len()) {
            self.partial = Some((digest, peers));
            self.due = now;
        } else {
            // A distance is missing only until the gateways have probed each other.
            let is_measured = peers.iter().all(|peer| peer.distance_us.is_some() || !peer.reachable);
            self.known = Some((digest, now + if is_measured { REFRESH_INTERVAL } else { 2 * POLL_INTERVAL }));
            self.whole = Some(peers);
        }
    }

    /// The list, once after each fetch.
    pub fn take_whole(&mut self) -> Option<Vec<Peer>> {
        self.whole.take()
    }
}

fn peer(raw: control::Peer) -> Option<Peer> {
    let port = raw.port.try_into().ok()?;
    let gateway = raw.gateway.try_into().ok()?;
    let mut peer = Peer::new(raw.address.into(), port, raw.provider, gateway, raw.public_key.try_into().ok()?);
    peer.distance_us = raw.distance_us;
    peer.reachable = raw.reachable;
    peer.draining = raw.draining;
    Some(peer)
}

#[cfg(test)]
mod tests {
    use dmux_host_base::retry_policy::RetryPolicy;
    use dmux_wire::control::Challenge;
    use dmux_wire::{ProtocolId, ProviderId};

    use super::*;

    /// Answers the request that is due. Returns its time and body.
    fn exchange(list: &mut PeerList, answer: Kind) -> (Duration, ListPeersBody) {
        let config = RouterConfig {
            registration: "198.51.100.2:51700".parse().unwrap(),
            router: "203.0.113.1:51700".parse().unwrap(),
            protocol: ProtocolId(253),
            provider: ProviderId(7),
            weight: 1,
            keepalive: None,
            timers: RetryPolicy::default(),
        };
        let now = list.due();
        let request = list.request(now, &config, &SigningKey::from_bytes(&[1; 32]), 5).unwrap();
        assert!(!list.takes(now, &control_datagram(6, answer.clone()).unwrap()), "another nonce");
        assert!(list.takes(now, &control_datagram(5, answer).unwrap()));
        let Ok((_, Kind::ListPeers(request))) = control::decode(Shim::parse(&request).unwrap().1) else { panic!() };
        (now, ListPeersBody::decode(&request.body).unwrap())
    }

    fn page(digest: u64, hosts: &[u8], more: bool) -> Kind {
        let peer = |host: &u8| control::Peer {
            address: u32::from_be_bytes([203, 0, 113, *host]),
            port: 1,
            distance_us: Some(5),
            public_key: vec![0; 32],
            ..control::Peer::default()
        };
        Kind::PeerPage(PeerPage { digest, peers: hosts.iter().map(peer).collect(), more })
    }

    fn hosts(list: &mut PeerList) -> Option<Vec<u8>> {
        Some(list.take_whole()?.iter().map(|peer| peer.address.octets()[3]).collect())
    }

    #[test]
    fn pages_are_joined_and_a_change_between_them_is_fetched_next() {
        let mut list = PeerList::default();
        exchange(&mut list, Kind::Challenge(Challenge { cookie: vec![9] }));
        let (at, first) = exchange(&mut list, page(1, &[2, 3], true));
        assert_eq!((at, first.cookie, hosts(&mut list)), (Duration::ZERO, vec![9], None));
        let (at, second) = exchange(&mut list, page(2, &[5], false));
        assert_eq!((at, second.after), (Duration::ZERO, "203.0.113.3:1".parse().ok()));
        assert_eq!(hosts(&mut list), Some(vec![2, 3, 5]));
        let (at, poll) = exchange(&mut list, page(2, &[], false));
        assert_eq!((at, poll.known_digest, poll.after), (POLL_INTERVAL, 1, None));
        assert_eq!(hosts(&mut list), Some(vec![]));
    }

    #[test]
    fn an_unchanged_list_is_fetched_again_for_its_distances() {
        let mut list = PeerList::default();
        exchange(&mut list, page(1, &[2], false));
        assert_eq!(hosts(&mut list), Some(vec![2]));
        while list.due() < REFRESH_INTERVAL {
            assert_eq!(exchange(&mut list, page(1, &[], false)).1.known_digest, 1);
            assert_eq!(hosts(&mut list), None);
        }
        assert_eq!(exchange(&mut list, page(1, &[2], false)).1.known_digest, 0);
        assert_eq!(hosts(&mut list), Some(vec![2]));
    }

    #[test]
    fn endless_challenges_and_empty_pages_cause_no_flood() {
        for answer in [Kind::Challenge(Challenge::default()), page(1, &[], true)] {
            let mut list = PeerList::default();
            for _ in 0..11 {
                exchange(&mut list, answer.clone());
            }
            assert!(list.due() >= 10 * POLL_INTERVAL);
        }
    }
}
