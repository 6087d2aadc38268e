//! Fetches the list of the protocol's other routers (its *peers*) from the router's gateway. Pure; `daemon.rs` calls
//! it.
//!
//! ```text
//!  router ── ListPeers: digest of the known list, last peer so far ──▶ gateway
//!         ◀── PeerPage: digest of the present list, the next peers, whether more follow ──
//! ```
//!
//! The router polls every second, and gets peers only if the digest has changed. It requests further pages at once. The
//! gateway may first answer with a challenge, whose cookie the requests then repeat.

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
/// Interval at which an unchanged list is fetched again, for new measurements of the distances to the peers.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The same while a distance is missing, which lasts only until the gateways have probed each other.
const UNMEASURED_REFRESH_INTERVAL: Duration = POLL_INTERVAL.saturating_mul(2);
/// Maximum peers: the registrations of a cluster.
const MAX_PEERS: usize = 1 << 17;
/// Unanswered polls after which the router warns.
const WARN_AFTER: u32 = 10;

/// The state of the polls for one protocol's peers.
#[derive(Debug, Default)]
pub(super) struct PeerList {
    due: Duration,
    /// The requests since the last answer. They are all the same, so an answer to any of them counts.
    attempts: Attempts,
    /// Number of requests since the last answer.
    unanswered: u32,
    cookie: Vec<u8>,
    /// Whether the last answer was a challenge. A second challenge in a row waits for the next poll, so that challenges
    /// cannot loop.
    is_challenged: bool,
    known: Option<KnownList>,
    partial: Option<PartialList>,
    /// A whole list that has not been taken.
    whole: Option<Vec<Peer>>,
}

/// The last list that was fetched whole.
#[derive(Debug)]
struct KnownList {
    digest: u64,
    /// Time at which it is fetched again, even if its digest is the same.
    refresh_at: Duration,
}

/// The pages so far of a list that is being fetched.
#[derive(Debug)]
struct PartialList {
    /// That of the first page. If the list changes between two pages, the next poll therefore fetches all again.
    digest: u64,
    peers: Vec<Peer>,
}

impl PeerList {
    /// Time of the next [`request`](Self::request).
    pub fn due(&self) -> Duration {
        self.due
    }

    /// The payload of the request that is due. `nonce` must be random.
    pub fn request(&mut self, now: Duration, config: &RouterConfig, key: &SigningKey, nonce: u64) -> Option<Vec<u8>> {
        if self.unanswered == WARN_AFTER {
            tracing::warn!("the gateway does not list this router's neighbours; upgrade its controller");
        }
        self.unanswered = self.unanswered.saturating_add(1);
        self.due = now + POLL_INTERVAL;
        self.attempts.add(now, nonce, ());

        // Without a known digest, the gateway sends the whole list again.
        self.known.take_if(|known| now >= known.refresh_at);
        let last = self.partial.as_ref().and_then(|partial| partial.peers.last());
        let body = ListPeersBody {
            protocol: config.protocol,
            router: config.router,
            cookie: self.cookie.clone(),
            known_digest: self.known.as_ref().map_or(0, |known| known.digest),
            after: last.map(|peer| SocketAddrV4::new(peer.address, peer.port)),
        }
        .encode();
        let signature = key.sign(&ListPeersBody::signed_bytes(&body)).to_bytes().to_vec();
        control_datagram(nonce, Kind::ListPeers(ListPeers { body, signature }))
    }

    /// Handles the payload of a datagram from the registration address. Returns whether it was the answer.
    pub fn handle_answer(&mut self, now: Duration, payload: &[u8]) -> bool {
        let Ok((Shim { kind: ShimKind::Control, .. }, message)) = Shim::parse(payload) else { return false };
        let Ok((nonce, kind)) = control::decode(message) else { return false };
        if self.attempts.take(nonce).is_none() {
            return false;
        }

        self.attempts.clear();
        self.unanswered = 0;
        let was_challenged = self.is_challenged;
        self.is_challenged = matches!(kind, Kind::Challenge(_));

        match kind {
            Kind::Challenge(challenge) => {
                self.cookie = challenge.cookie;
                if !was_challenged {
                    self.due = now;
                }
            }
            Kind::PeerPage(page) => self.add_page(now, page),
            // After a refusal, the next poll repeats the request.
            _ => {}
        }
        true
    }

    fn add_page(&mut self, now: Duration, page: PeerPage) {
        let is_unchanged = self.known.as_ref().is_some_and(|known| known.digest == page.digest);
        if is_unchanged {
            return;
        }
        self.known = None;

        let mut list = self.partial.take().unwrap_or(PartialList { digest: page.digest, peers: Vec::new() });
        let count_before = list.peers.len();
        list.peers.extend(page.peers.into_iter().filter_map(parse_peer));

        // An empty page or too many peers end the list, so that no gateway can cause endless requests.
        let has_grown = list.peers.len() > count_before;
        if page.more && has_grown && list.peers.len() < MAX_PEERS {
            self.partial = Some(list);
            self.due = now;
            return;
        }

        let is_measured = list.peers.iter().all(|peer| peer.distance_us.is_some() || !peer.reachable);
        let interval = if is_measured { REFRESH_INTERVAL } else { UNMEASURED_REFRESH_INTERVAL };
        self.known = Some(KnownList { digest: list.digest, refresh_at: now + interval });
        self.whole = Some(list.peers);
    }

    /// The list, once after each fetch.
    pub fn take_whole(&mut self) -> Option<Vec<Peer>> {
        self.whole.take()
    }
}

/// `None` if a field is out of range.
fn parse_peer(raw: control::Peer) -> Option<Peer> {
    let port = raw.port.try_into().ok()?;
    let gateway = raw.gateway.try_into().ok()?;
    let public_key = raw.public_key.try_into().ok()?;

    let mut peer = Peer::new(raw.address.into(), port, raw.provider, gateway, public_key);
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
        assert!(!list.handle_answer(now, &control_datagram(6, answer.clone()).unwrap()), "another nonce");
        assert!(list.handle_answer(now, &control_datagram(5, answer).unwrap()));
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
