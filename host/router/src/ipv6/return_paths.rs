//! The first hop's part in the validation of return paths: which packets count, and which requests are sent. Pure;
//! `tun.rs` calls it.
//!
//! A client's source address may be forged. So its return path *awaits validation* until the client has answered an
//! identification request on it, and has repeated the request's cookie. Until then the path has a *credit*: a multiple
//! of the bytes that the router has received from there. All that is sent there is spent from the credit.
//! `validation.rs` keeps these accounts, by the client's subnet. A first hop without `validation` has no such limit.

use std::time::Duration;

use super::FirstHop;
use super::identification::{self, uses_option};
use super::prefix::SubnetNumber;
use crate::{Delivery, ReturnPath};

impl FirstHop {
    /// Credits a packet to the return path on which it has arrived, and returns the subnet of its client. `None` if
    /// that is no client's present path: such a packet gets one short answer at most.
    pub(super) fn count_received(&mut self, delivery: &Delivery<'_>) -> Option<SubnetNumber> {
        let subnet = self.clients.subnet_at(&delivery.origin)?;
        let client = self.clients.get(subnet)?;
        if !client.sends_here || client.return_path.gateway != delivery.gateway {
            return None;
        }
        self.validation.as_mut()?.on_received(subnet, client.return_path, delivery.packet.len());
        Some(subnet)
    }

    /// Whether a client's path awaits its validation. A peer has validated the paths of its own clients.
    pub(super) fn awaits_validation(&self, subnet: SubnetNumber) -> bool {
        let Some(validation) = &self.validation else { return false };
        let Some(client) = self.clients.get(subnet) else { return false };
        client.sends_here && !validation.is_validated(subnet, &client.return_path)
    }

    /// Spends credit on an answer of this length. Returns whether the answer may be sent.
    pub(super) fn spend_on_message(&mut self, subnet: SubnetNumber, length: usize) -> bool {
        self.validation.as_mut().is_none_or(|validation| validation.spend_on_message(subnet, length))
    }

    /// Spends credit on packets from the kernel, of this length together. Returns whether they may be sent.
    pub(super) fn spend_on_data(&mut self, subnet: SubnetNumber, packets: usize, bytes: usize) -> bool {
        if !self.awaits_validation(subnet) {
            return true;
        }
        self.validation.as_mut().is_some_and(|validation| validation.spend_on_data(subnet, packets, bytes))
    }

    /// The identification request that is due to a client whose path awaits validation, and that path.
    pub(super) fn validation_request(&mut self, now: Duration, subnet: SubnetNumber) -> Option<(ReturnPath, Vec<u8>)> {
        let return_path = self.clients.get(subnet)?.return_path;
        let validation = self.validation.as_mut()?;
        let attempt = validation.due_request(now, subnet)?;

        let cookie = validation.cookie(now, &return_path);
        // Some attempts have another form, for kernels that ignore echo requests.
        let request = if uses_option(attempt) {
            identification::request_by_option(self.prefix.upper(subnet).to_be_bytes(), cookie)?
        } else {
            identification::request(&[], cookie)?
        };
        if !validation.spend_on_message(subnet, request.len()) {
            return None;
        }

        validation.on_request_sent(now, subnet);
        Some((return_path, request))
    }
}
