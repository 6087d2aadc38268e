//! The first hop's part in the validation of return paths: which packets count, and which requests are sent. Pure;
//! `tun.rs` calls it.
//!
//! A client's source address may be forged. So its return path is *limited* until the client has answered an
//! identification request on it: the router sends there only a multiple of the bytes that it has received from there.
//! `validation.rs` keeps these accounts, by the client's subnet.

use std::time::Duration;

use super::FirstHop;
use super::identification::{self, is_by_option};
use crate::{Delivery, ReturnPath};

impl FirstHop {
    /// Credits a packet to the return path on which it has arrived, and returns the subnet of its client. `None` if
    /// that is no client's present path: such a packet gets one short answer at most.
    pub(super) fn count_received(&mut self, delivery: &Delivery<'_>) -> Option<u64> {
        let subnet = self.clients.subnet_at(&delivery.origin)?;
        let client = self.clients.get(subnet)?;
        if !client.is_local || client.way.gateway != delivery.gateway {
            return None;
        }
        self.validation.as_mut()?.on_received(subnet, client.way, delivery.packet.len());
        Some(subnet)
    }

    /// Whether a client's path awaits its validation. A peer has validated the paths of its own clients.
    pub(super) fn is_limited(&self, subnet: u64) -> bool {
        let Some(validation) = &self.validation else { return false };
        let Some(client) = self.clients.get(subnet) else { return false };
        client.is_local && !validation.is_validated(subnet, &client.way)
    }

    /// Whether an answer of this length may be sent to a client whose path is limited.
    pub(super) fn admits_message(&mut self, subnet: u64, length: usize) -> bool {
        self.validation.as_mut().is_none_or(|validation| validation.admits_message(subnet, length))
    }

    /// Whether packets from the kernel, of this length together, may be sent to a client.
    pub(super) fn admits_data(&mut self, subnet: u64, packets: usize, bytes: usize) -> bool {
        if !self.is_limited(subnet) {
            return true;
        }
        self.validation.as_mut().is_some_and(|validation| validation.admits_data(subnet, packets, bytes))
    }

    /// The identification request that is due to a client whose path is limited, with the path on which to send it.
    pub(super) fn validation_request(&mut self, now: Duration, subnet: u64) -> Option<(ReturnPath, Vec<u8>)> {
        let way = self.clients.get(subnet)?.way;
        let validation = self.validation.as_mut()?;
        let attempt = validation.due_request(now, subnet)?;

        let cookie = validation.cookie(now, &way);
        let request = if is_by_option(attempt) {
            identification::request_by_option(self.prefix.upper(subnet).to_be_bytes(), cookie)?
        } else {
            identification::request(&[], cookie)?
        };
        if !validation.admits_message(subnet, request.len()) {
            return None;
        }

        validation.on_request_sent(now, subnet);
        Some((way, request))
    }
}
