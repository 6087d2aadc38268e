//! The first hop's requests for the identity of a client. Pure.

use std::net::Ipv6Addr;
use std::time::Duration;

use super::identification::{self, Cookie, is_by_option};
use super::{FirstHop, MAX_LONGER_ANSWERS};
use crate::ReturnPath;

/// Identification requests to a client that has answered none, to determine whether it does.
pub(super) const MAX_TEST_REQUESTS: u8 = 3;

impl FirstHop {
    /// Requests the identity of the client at a packet's origin.
    pub(super) fn identify(&mut self, now: Duration, way: ReturnPath, packet: &[u8]) -> Option<Vec<u8>> {
        let request = identification::request(&[], self.cookie(now, &way))?;
        self.unless_amplifying(now, packet, request)
    }

    /// As [`identify`](Self::identify), for a packet from `source`, whose subnet the answer repeats.
    pub(super) fn identify_sender(
        &mut self,
        now: Duration,
        way: ReturnPath,
        packet: &[u8],
        source: Ipv6Addr,
        attempt: u64,
    ) -> Option<Vec<u8>> {
        let upper = ((source.to_bits() >> 64) as u64).to_be_bytes();
        let cookie = self.cookie(now, &way);
        let request = if is_by_option(attempt) {
            identification::request_by_option(upper, cookie)?
        } else {
            identification::request(&upper, cookie)?
        };
        self.unless_amplifying(now, packet, request)
    }

    fn cookie(&self, now: Duration, way: &ReturnPath) -> Cookie {
        self.validation.as_ref().map(|validation| validation.cookie(now, way)).unwrap_or_default()
    }

    fn unless_amplifying(&mut self, now: Duration, packet: &[u8], answer: Vec<u8>) -> Option<Vec<u8>> {
        if answer.len() <= packet.len() || self.longer.admits_one(now, MAX_LONGER_ANSWERS) {
            Some(answer)
        } else {
            None
        }
    }

    /// Requests the identity of a client to determine whether it answers at all.
    pub(super) fn test_identification(&mut self, now: Duration, subnet: u64, packet: &[u8]) -> Option<Vec<u8>> {
        let client = self.clients.get_mut(subnet)?;
        if client.answers || client.test_requests >= MAX_TEST_REQUESTS {
            return None;
        }
        client.test_requests += 1;
        let way = client.way;
        self.identify(now, way, packet)
    }
}
