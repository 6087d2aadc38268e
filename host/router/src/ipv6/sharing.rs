//! What the first hop tells the other routers with its prefix, and learns from them. Pure.

use std::time::Duration;

use super::FirstHop;
use super::peer_messages::ClientLocation;
use super::reservations::{Owner, Reservation, Sender};
use crate::relay;

impl FirstHop {
    /// Clients to send to the other routers with this prefix: those with a changed return path, and all of them
    /// periodically.
    pub fn news(&mut self) -> Vec<ClientLocation> {
        if self.news.is_empty() {
            return Vec::new();
        }
        let news = std::mem::take(&mut self.news);
        news.into_iter().filter_map(|subnet| self.location(subnet)).collect()
    }

    /// All identified clients that send to this router.
    pub fn everybody(&self) -> Vec<ClientLocation> {
        self.clients.subnets_here().filter_map(|subnet| self.location(subnet)).collect()
    }

    /// Peers send to a client without a limit, so they learn only validated paths.
    fn location(&self, subnet: u64) -> Option<ClientLocation> {
        let client = self.clients.get(subnet)?;
        if self.is_limited(subnet) {
            return None;
        }
        Some(ClientLocation { upper: self.prefix.upper(subnet), identifier: client.identifier?, way: client.way })
    }

    /// Records a client of another router with the same prefix, so that packets to it take the same path.
    pub fn learn(&mut self, now: Duration, known: &ClientLocation) {
        let Some(subnet) = self.prefix.client_subnet(known.upper) else { return };
        let ClientLocation { identifier, way, .. } = *known;
        let is_relayed = relay::is_relayed(way.gateway, &way.origin);
        let sender = if is_relayed { Sender::Unnamed } else { self.sender(way.origin) };
        self.clients.learn(now, subnet, sender, identifier, way);
    }

    /// Takes over the reservations of a peer, or of an earlier run.
    pub(super) fn learn_reservations(&mut self, reservations: &[Reservation]) {
        if !self.has_joined_clients {
            return;
        }
        for &Reservation { upper, machine, identifier } in reservations {
            if let Some(subnet) = self.prefix.client_subnet(upper) {
                self.clients.learn_owner(subnet, Owner { machine, identifier });
            }
        }
    }

    pub(super) fn reservations(&self) -> Vec<Reservation> {
        self.clients.reservations.all().map(|(subnet, owner)| self.reservation(subnet, owner)).collect()
    }

    pub(super) fn reservation(&self, subnet: u64, Owner { machine, identifier }: Owner) -> Reservation {
        Reservation { upper: self.prefix.upper(subnet), machine, identifier }
    }
}
