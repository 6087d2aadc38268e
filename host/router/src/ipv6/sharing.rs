//! What the first hop tells its *peers*, the other routers with its prefix, and what it learns from them. Pure;
//! `tun.rs` carries the messages.
//!
//! A packet for a client may arrive at any of these routers, so each needs the return paths of all clients. They also
//! share their *reservations*: the subnets that belong to joined machines. Messages name a subnet by the upper half of
//! its addresses.
//!
//! A *joined machine* is a member of the network that runs `dmux agent`; its IPv4 address proves which machine it is. A
//! client's *identifier* is the lower half of its link-local address, and its `way` is its return path.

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
        self.clients.local_subnets().filter_map(|subnet| self.location(subnet)).collect()
    }

    /// A client as peers learn it. `None` until it is identified and its return path is validated, because peers send
    /// to it without a limit.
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

        // The path of an encrypted client leads to the peer, so its origin says nothing about the client's machine.
        let is_relayed = relay::is_relayed(way.gateway, &way.origin);
        let sender = if is_relayed { Sender::Unnamed } else { self.sender(way.origin) };
        self.clients.learn(now, subnet, sender, identifier, way);
    }

    /// Takes over the reservations of a peer, or of an earlier run.
    pub(super) fn learn_reservations(&mut self, reservations: &[Reservation]) {
        // Without agents, no address proves that a client is the owner of a reservation.
        if !self.has_joined_clients {
            return;
        }
        for &Reservation { upper, machine, identifier } in reservations {
            if let Some(subnet) = self.prefix.client_subnet(upper) {
                self.clients.learn_owner(subnet, Owner { machine, identifier });
            }
        }
    }

    /// All reservations, for a peer or for the file that keeps them.
    pub(super) fn reservations(&self) -> Vec<Reservation> {
        self.clients.reservations.all().map(|(subnet, owner)| self.reservation(subnet, owner)).collect()
    }

    /// The reservation of a subnet, if it has one.
    pub(super) fn reservation_of(&self, subnet: u64) -> Option<Reservation> {
        let owner = self.clients.reservations.owner(subnet)?;
        Some(self.reservation(subnet, owner))
    }

    fn reservation(&self, subnet: u64, Owner { machine, identifier }: Owner) -> Reservation {
        Reservation { upper: self.prefix.upper(subnet), machine, identifier }
    }
}
