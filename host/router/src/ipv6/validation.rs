//! Address validation, as in QUIC (RFC 9000 §8): until a client has shown that it receives at its return path, it gets at
//! most three times the bytes that have come from there. So a forged packet cannot aim a stream at a third party. Pure.
//!
//! ```text
//!                  a packet from a new path                  the answer to a request with that path's cookie
//!  any state ─────────────────────────────────▶ Pending ───────────────────────────────────────────────────▶ Validated
//! ```
//!
//! The requests are those of `identification.rs`, which clients of all releases answer. `return_paths.rs` calls this
//! module, and names each client by the number of its subnet. A *cookie* is a keyed hash of the path, which only a
//! receiver on that path can repeat.

use std::collections::HashMap;
use std::time::Duration;

use dmux_mechanisms::Cookies;
use dmux_wire::SHIM_LEN;
use dmux_wire::ipv4::IPV4_LEN;
use dmux_wire::udp::UDP_LEN;

use super::identification::{COOKIE_LEN, Cookie, MAX_REQUEST_LEN};
use super::prefix::SubnetNumber;
use crate::ReturnPath;

/// Bytes that may be sent on a pending path for each byte that was received on it.
const AMPLIFICATION: usize = 3;
/// The headers of each packet between a client and its gateway.
const HEADERS: usize = IPV4_LEN + UDP_LEN + SHIM_LEN;
/// Minimum interval of the requests to one client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(250);

/// A client's present return path.
#[derive(Debug)]
struct Path {
    return_path: ReturnPath,
    state: State,
}

impl Path {
    fn pending(return_path: ReturnPath) -> Self {
        Self { return_path, state: State::Pending(Pending::default()) }
    }
}

#[derive(Debug)]
enum State {
    Pending(Pending),
    Validated,
}

#[derive(Debug, Default)]
struct Pending {
    /// Bytes that may still be sent.
    credit: usize,
    /// Number of requests that were sent.
    requests: u64,
    next_request: Duration,
}

/// The return paths of the clients that send to this router, by their subnets.
#[derive(Debug)]
pub(super) struct Validation {
    cookies: Cookies<COOKIE_LEN>,
    paths: HashMap<SubnetNumber, Path>,
}

/// Whether packets on both paths reach the same host. The gateway counts, because a forger can also name itself as one.
fn is_same(one: &ReturnPath, other: &ReturnPath) -> bool {
    one.gateway == other.gateway && one.origin == other.origin
}

/// The bytes from which a path's cookie is made.
fn cookie_input(return_path: &ReturnPath) -> Vec<u8> {
    let mut name = return_path.gateway.ip().octets().to_vec();
    name.extend(return_path.gateway.port().to_be_bytes());
    return_path.origin.emit(&mut name);
    name
}

impl Validation {
    /// `secret` is the key of the cookies, and must be random.
    pub fn new(secret: &[u8; 32]) -> Self {
        Self { cookies: Cookies::new(secret), paths: HashMap::new() }
    }

    /// The cookie for a request on this path.
    pub fn cookie(&self, now: Duration, return_path: &ReturnPath) -> Cookie {
        self.cookies.make(now, &cookie_input(return_path))
    }

    /// Whether the client of a subnet has answered a request on this path.
    pub fn is_validated(&self, subnet: SubnetNumber, return_path: &ReturnPath) -> bool {
        let Some(path) = self.paths.get(&subnet) else { return false };
        matches!(path.state, State::Validated) && is_same(&path.return_path, return_path)
    }

    /// Handles the answer to a request.
    pub fn on_answer(&mut self, now: Duration, subnet: SubnetNumber, return_path: ReturnPath, cookie: Cookie) {
        if self.cookies.check(now, &cookie_input(&return_path), &cookie) {
            self.paths.insert(subnet, Path { return_path, state: State::Validated });
        }
    }

    /// Counts a packet of this length from a client's present path.
    pub fn on_received(&mut self, subnet: SubnetNumber, return_path: ReturnPath, length: usize) {
        let path = self.paths.entry(subnet).or_insert_with(|| Path::pending(return_path));
        if !is_same(&path.return_path, &return_path) {
            *path = Path::pending(return_path);
        }

        if let State::Pending(pending) = &mut path.state {
            pending.credit = pending.credit.saturating_add(AMPLIFICATION * (HEADERS + length));
        }
    }

    /// Spends credit on a message of the router. Returns whether the message may be sent.
    pub fn spend_on_message(&mut self, subnet: SubnetNumber, length: usize) -> bool {
        self.spend(subnet, HEADERS + length, 0)
    }

    /// The same for packets from the internet. They leave room for a request, which alone can lift the limit.
    pub fn spend_on_data(&mut self, subnet: SubnetNumber, packets: usize, bytes: usize) -> bool {
        let reserve = HEADERS + MAX_REQUEST_LEN;
        self.spend(subnet, packets * HEADERS + bytes, reserve)
    }

    /// The number of the request to the client that is due now, from 1. The caller builds it and spends credit on it.
    pub fn due_request(&self, now: Duration, subnet: SubnetNumber) -> Option<u64> {
        match &self.paths.get(&subnet)?.state {
            State::Pending(pending) if now >= pending.next_request => Some(pending.requests + 1),
            _ => None,
        }
    }

    /// Counts a request, and delays the next one.
    pub fn on_request_sent(&mut self, now: Duration, subnet: SubnetNumber) {
        if let Some(Path { state: State::Pending(pending), .. }) = self.paths.get_mut(&subnet) {
            pending.requests += 1;
            pending.next_request = now + REQUEST_INTERVAL;
        }
    }

    /// Takes `bytes` from a pending path's credit, if at least `reserve` remains then. Returns whether they may be
    /// sent.
    fn spend(&mut self, subnet: SubnetNumber, bytes: usize, reserve: usize) -> bool {
        let Some(path) = self.paths.get_mut(&subnet) else { return false };
        let State::Pending(pending) = &mut path.state else { return true };
        if pending.credit < bytes + reserve {
            return false;
        }
        pending.credit -= bytes;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV4};

    use dmux_wire::{Origin, ProtocolId, ProviderId, ServiceIndex, Shim, ShimKind};

    use super::*;

    const NOW: Duration = Duration::from_secs(100);
    const SUBNET: u64 = 7;
    const FULL_PACKET: usize = 1280;

    fn way_to(host: u8) -> ReturnPath {
        ReturnPath {
            gateway: SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 51_700),
            origin: Origin::Client { address: Ipv4Addr::new(203, 0, 113, host), port: 4000, service: ServiceIndex(1) },
            shim: Shim::new(ShimKind::Return, ProtocolId(41), ProviderId(2)),
        }
    }

    fn validated(way: ReturnPath) -> Validation {
        let mut validation = Validation::new(&[1; 32]);
        validation.on_answer(NOW, SUBNET, way, validation.cookie(NOW, &way));
        validation
    }

    #[test]
    fn a_forged_packet_ends_the_validation_and_earns_three_times_its_size() {
        let mut validation = validated(way_to(1));
        assert!(validation.spend_on_data(SUBNET, 1000, 1000 * FULL_PACKET));

        validation.on_received(SUBNET, way_to(2), FULL_PACKET);
        let admitted = (0..100).filter(|_| validation.spend_on_message(SUBNET, FULL_PACKET)).count();
        assert_eq!(admitted, AMPLIFICATION);
    }

    #[test]
    fn a_cookie_validates_only_the_path_to_which_it_was_sent() {
        let mut validation = Validation::new(&[1; 32]);
        validation.on_answer(NOW, SUBNET, way_to(2), validation.cookie(NOW, &way_to(1)));
        assert!(!validation.is_validated(SUBNET, &way_to(2)));
        assert!(validated(way_to(2)).is_validated(SUBNET, &way_to(2)));
    }

    #[test]
    fn a_stream_leaves_room_for_the_request() {
        let mut validation = Validation::new(&[1; 32]);
        validation.on_received(SUBNET, way_to(1), FULL_PACKET);
        while validation.spend_on_data(SUBNET, 1, 1) {}

        assert_eq!(validation.due_request(NOW, SUBNET), Some(1));
        assert!(validation.spend_on_message(SUBNET, MAX_REQUEST_LEN));
    }
}
