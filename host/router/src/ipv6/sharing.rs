//! What the first hop tells its *peers*, the other routers with its prefix, and what it learns from them. Pure;
//! `tun.rs` carries the messages.
//!
//! A packet for a client may arrive at any of these routers, so each needs the return paths of all clients. They also
//! share their *reservations*: the subnets that belong to joined machines. Messages name a subnet by the upper half of
//! its addresses.
//!
//! A *joined machine* is a member of the network that runs `dmux agent`; its IPv4 address proves which machine it is. A
//! client's *identifier* is the lower half of its link-local address.

use std::time::Duration;

use super::FirstHop;
use super::peer_messages::ClientLocation;
use super::prefix::SubnetNumber;
use super::reservations::{Owner, Reservation, Sender};
use crate::relay;

impl FirstHop {
    /// Clients to send to the other routers with this prefix: those with a changed return path, and all of them
    /// periodically. Each call empties this list, which the clients' packets fill.
    pub fn news(&mut self) -> Vec<ClientLocation> {
        if self.unshared.is_empty() {
            return Vec::new();
        }
        let unshared = std::mem::take(&mut self.unshared);
        unshared.into_iter().filter_map(|subnet| self.location(subnet)).collect()
    }

    /// All identified clients that send to this router, for a peer that knows none yet.
    pub fn everybody(&self) -> Vec<ClientLocation> {
        self.clients.local_subnets().filter_map(|subnet| self.location(subnet)).collect()
    }

    /// A client as peers learn it. `None` until it is identified and its return path is validated, because peers send
    /// to it without a limit.
    fn location(&self, subnet: SubnetNumber) -> Option<ClientLocation> {
        let client = self.clients.get(subnet)?;
        if self.awaits_validation(subnet) {
            return None;
        }
        Some(ClientLocation {
            upper: self.prefix.upper(subnet),
            identifier: client.identifier?,
            way: client.return_path,
        })
    }

    /// Records a client of another router with the same prefix, so that packets to it take the same path.
    pub fn learn(&mut self, now: Duration, known: &ClientLocation) {
        let Some(subnet) = self.prefix.client_subnet(known.upper) else { return };
        let ClientLocation { identifier, way: return_path, .. } = *known;

        // The path of an encrypted client leads to the peer, so its origin says nothing about the client's machine.
        let is_relayed = relay::is_relayed(return_path.gateway, &return_path.origin);
        let sender = if is_relayed { Sender::Unnamed } else { self.proven_sender(return_path.origin) };
        self.clients.learn(now, subnet, sender, identifier, return_path);
    }

    /// Takes over the reservations of a peer, or of an earlier run.
    pub(super) fn learn_reservations(&mut self, reservations: &[Reservation]) {
        // Without agents, no address proves that a client is the owner of a reservation.
        if !self.trusts_inner_addresses {
            return;
        }
        for &Reservation { upper, machine, identifier } in reservations {
            if let Some(subnet) = self.prefix.client_subnet(upper) {
                self.clients.take_over_reservation(subnet, Owner { machine, identifier });
            }
        }
    }

    /// All reservations, for a peer or for the file that keeps them.
    pub(super) fn reservations(&self) -> Vec<Reservation> {
        self.clients.reservations.all().map(|(subnet, owner)| self.reservation(subnet, owner)).collect()
    }

    /// The reservation of a subnet, if it has one.
    pub(super) fn reservation_of(&self, subnet: SubnetNumber) -> Option<Reservation> {
        let owner = self.clients.reservations.owner(subnet)?;
        Some(self.reservation(subnet, owner))
    }

    fn reservation(&self, subnet: SubnetNumber, Owner { machine, identifier }: Owner) -> Reservation {
        Reservation { upper: self.prefix.upper(subnet), machine, identifier }
    }
}
