//! The first hop's requests for a client's identity, and their limits. Pure; `from_clients.rs` decides which packets
//! cause one.
//!
//! The router sends an ICMPv6 request (`identification.rs`), and the source of the answer is the link-local address
//! that identifies the client. Each method returns the request as the answer to a client's `packet`, or `None` if none
//! may be sent. The packet's source may be forged, so requests that are longer than it have a rate limit.
//!
//! The *first hop* is the router's IPv6 state machine. A client's *origin* is its IPv4 address and port, or its
//! metalink, and the client *moves* when that changes. A *cookie* in each request lets the answer prove that the
//! client receives on that return path.

use std::net::Ipv6Addr;
use std::time::Duration;

use super::identification::{self, Cookie, uses_option};
use super::prefix::{SubnetNumber, upper_half};
use super::{FirstHop, MAX_LONGER_ANSWERS};
use crate::ReturnPath;

/// Identification requests to a client that has answered none, to determine whether it does.
pub(super) const MAX_TEST_REQUESTS: u8 = 3;

impl FirstHop {
    /// Requests the identity of the client at a packet's origin.
    pub(super) fn identify(&mut self, now: Duration, return_path: ReturnPath, packet: &[u8]) -> Option<Vec<u8>> {
        let request = identification::request(&[], self.cookie(now, &return_path))?;
        self.unless_amplifying(now, packet, request)
    }

    /// As [`identify`](Self::identify), for a packet from `source`. The request contains the /64 of `source`, which the
    /// answer repeats, so the router need not store it. With it, the router learns which prefix the client uses.
    ///
    /// Every second `attempt` has an unknown IPv6 option in place of the echo request. The client's kernel answers that
    /// with an ICMPv6 error, even if it ignores echo requests. `attempt` is any counter that rises with each call.
    pub(super) fn identify_sender(
        &mut self,
        now: Duration,
        return_path: ReturnPath,
        packet: &[u8],
        source: Ipv6Addr,
        attempt: u64,
    ) -> Option<Vec<u8>> {
        let upper = upper_half(source).to_be_bytes();
        let cookie = self.cookie(now, &return_path);
        let request = if uses_option(attempt) {
            identification::request_by_option(upper, cookie)?
        } else {
            identification::request(&upper, cookie)?
        };
        self.unless_amplifying(now, packet, request)
    }

    /// The cookie by which the answer validates the return path. Zeros if return paths are not validated, as in a first
    /// hop that belongs to no `TunSink`.
    fn cookie(&self, now: Duration, return_path: &ReturnPath) -> Cookie {
        self.validation.as_ref().map(|validation| validation.cookie(now, return_path)).unwrap_or_default()
    }

    /// The answer, unless it is longer than the packet and the limit of such answers is reached.
    fn unless_amplifying(&mut self, now: Duration, packet: &[u8], answer: Vec<u8>) -> Option<Vec<u8>> {
        if answer.len() <= packet.len() || self.longer_answers.admits_one(now, MAX_LONGER_ANSWERS) {
            Some(answer)
        } else {
            None
        }
    }

    /// Requests the identity of a known client to find out whether it answers at all. One that does not could never
    /// prove a move, so another origin may take over its subnet after a shorter silence. A client that is known from
    /// its solicitation has not been asked yet.
    pub(super) fn test_whether_client_answers(
        &mut self,
        now: Duration,
        subnet: SubnetNumber,
        packet: &[u8],
    ) -> Option<Vec<u8>> {
        let client = self.clients.get_mut(subnet)?;
        if client.has_answered || client.test_requests >= MAX_TEST_REQUESTS {
            return None;
        }
        client.test_requests += 1;
        let return_path = client.return_path;
        self.identify(now, return_path, packet)
    }
}
