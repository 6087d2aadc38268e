//! The subnets (each a /64 of the router's prefix) that belong to joined machines, however long these are silent. Pure;
//! `clients.rs` asks it before it assigns a subnet.
//!
//! A *joined machine* is a member of the network that runs `dmux agent`, its *agent*.
//!
//! A client's link-local address does not prove which machine it is, because copies of one disk image have the same.
//! But each joined machine has an *inner address*, its IPv4 address inside the agents' tunnels, and the agents pass a
//! packet from that address only out of the tunnel of that machine's key. So the inner address names the owner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dmux_wire::Origin;
use dmux_wire::internal::INNER_PREFIX;
use serde::{Deserialize, Serialize};

use super::prefix::{Identifier, SubnetNumber, UpperHalf};

/// Maximum subnets of one machine, so that it cannot reserve the whole prefix. Its further clients keep their subnets only
/// while they are active.
const MAX_PER_MACHINE: usize = 8;

/// Who has sent a packet, as far as its path proves that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    /// The joined machine with this inner address.
    Machine(Ipv4Addr),
    /// A host that is no joined machine.
    Stranger,
    /// A client on a metalink (a link on a gateway's LAN), or an encrypted client of another router. Neither origin has
    /// the client's IPv4 address, so the link-local address decides.
    Unnamed,
}

impl Sender {
    /// The sender behind an origin that a gateway has named.
    pub fn of(origin: Origin) -> Self {
        match origin {
            Origin::Client { address, .. } if INNER_PREFIX.contains(address) => Self::Machine(address),
            Origin::Client { .. } => Self::Stranger,
            Origin::Metalink { .. } => Self::Unnamed,
        }
    }
}

/// A subnet with its owner, as routers store it and send it to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reservation {
    /// The upper half of the subnet's addresses.
    pub upper: UpperHalf,
    pub machine: Ipv4Addr,
    /// The lower half of the client's link-local address, because one machine may run several clients.
    pub identifier: Identifier,
}

/// The client for which a subnet is reserved: its machine's inner address, and the lower half of its link-local
/// address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Owner {
    pub machine: Ipv4Addr,
    pub identifier: Identifier,
}

/// The owners by the numbers of their subnets.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    by_subnet: BTreeMap<SubnetNumber, Owner>,
    /// Each machine with each of its subnets.
    by_machine: BTreeSet<(Ipv4Addr, SubnetNumber)>,
    /// The machines that have been removed from the network. They get no reservations.
    removed_machines: BTreeSet<Ipv4Addr>,
    /// The subnets whose owners have changed since [`take_changes`](Self::take_changes).
    changes: Vec<SubnetNumber>,
}

impl Reservations {
    /// The owner of a subnet; `None` if it is not reserved.
    pub fn owner(&self, subnet: SubnetNumber) -> Option<Owner> {
        self.by_subnet.get(&subnet).copied()
    }

    /// All reserved subnets with their owners.
    pub fn all(&self) -> impl Iterator<Item = (SubnetNumber, Owner)> {
        self.by_subnet.iter().map(|(subnet, owner)| (*subnet, *owner))
    }

    /// The subnets that are reserved for the clients of a machine.
    pub fn subnets_of(&self, machine: Ipv4Addr) -> impl Iterator<Item = SubnetNumber> {
        self.by_machine.range((machine, 0)..=(machine, SubnetNumber::MAX)).map(|(_, subnet)| *subnet)
    }

    /// The subnet that is reserved for a client.
    pub fn subnet_of(&self, sender: Sender, identifier: Identifier) -> Option<SubnetNumber> {
        let has_identifier = |subnet: &SubnetNumber| self.by_subnet[subnet].identifier == identifier;
        match sender {
            Sender::Machine(machine) => self.subnets_of(machine).find(has_identifier),
            Sender::Unnamed => self.by_subnet.keys().copied().find(has_identifier),
            Sender::Stranger => None,
        }
    }

    /// Whether a sender may use a subnet. `identifier` is `None` before the sender is identified.
    pub fn permits(&self, subnet: SubnetNumber, sender: Sender, identifier: Option<Identifier>) -> bool {
        let Some(owner) = self.owner(subnet) else { return true };
        match sender {
            Sender::Machine(machine) => machine == owner.machine,
            Sender::Unnamed => identifier == Some(owner.identifier),
            Sender::Stranger => false,
        }
    }

    /// Reserves a subnet, unless its owner has too many or is removed. Of two machines that different routers have given
    /// one subnet, that with the lower address keeps it, so that all routers agree.
    pub fn reserve(&mut self, subnet: SubnetNumber, owner: Owner) {
        let is_refused = match self.owner(subnet) {
            Some(present) => present == owner || present.machine < owner.machine,
            None => self.subnets_of(owner.machine).count() >= MAX_PER_MACHINE,
        };
        if is_refused || self.removed_machines.contains(&owner.machine) {
            return;
        }

        self.release(subnet);
        self.by_subnet.insert(subnet, owner);
        self.by_machine.insert((owner.machine, subnet));
        self.changes.push(subnet);
    }

    /// Frees the subnets of these machines.
    pub fn set_removed(&mut self, machines: &[Ipv4Addr]) {
        self.removed_machines = machines.iter().copied().collect();
        for machine in machines {
            let subnets: Vec<_> = self.subnets_of(*machine).collect();
            for subnet in subnets {
                self.release(subnet);
                self.changes.push(subnet);
            }
        }
    }

    /// The subnets that were reserved or freed since the last call.
    pub fn take_changes(&mut self) -> Vec<SubnetNumber> {
        std::mem::take(&mut self.changes)
    }

    fn release(&mut self, subnet: SubnetNumber) {
        if let Some(owner) = self.by_subnet.remove(&subnet) {
            self.by_machine.remove(&(owner.machine, subnet));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUBNET: u64 = 7;
    /// Two machines from one disk image.
    const ORIGINAL: Owner = Owner { machine: Ipv4Addr::new(198, 19, 0, 2), identifier: 5 };
    const COPY: Owner = Owner { machine: Ipv4Addr::new(198, 19, 0, 3), identifier: 5 };

    fn reserved_for(owners: &[Owner]) -> Reservations {
        let mut reservations = Reservations::default();
        for owner in owners {
            reservations.reserve(SUBNET, *owner);
        }
        reservations
    }

    #[test]
    fn the_link_local_address_of_its_owner_opens_a_subnet_to_no_other_sender() {
        let reservations = reserved_for(&[ORIGINAL]);
        assert_eq!(reservations.subnet_of(Sender::Machine(ORIGINAL.machine), ORIGINAL.identifier), Some(SUBNET));
        for sender in [Sender::Machine(COPY.machine), Sender::Stranger] {
            assert_eq!(reservations.subnet_of(sender, ORIGINAL.identifier), None);
            assert!(!reservations.permits(SUBNET, sender, Some(ORIGINAL.identifier)));
        }
    }

    #[test]
    fn routers_agree_on_an_owner_in_whichever_order_they_hear_of_two() {
        assert_eq!(reserved_for(&[ORIGINAL, COPY]).owner(SUBNET), Some(ORIGINAL));
        assert_eq!(reserved_for(&[COPY, ORIGINAL]).owner(SUBNET), Some(ORIGINAL));
    }

    #[test]
    fn the_subnet_of_a_removed_machine_is_free_although_a_peer_still_reports_it() {
        let mut reservations = reserved_for(&[ORIGINAL]);
        reservations.set_removed(&[ORIGINAL.machine]);
        reservations.reserve(SUBNET, ORIGINAL);
        assert_eq!(reservations.owner(SUBNET), None);
    }

    #[test]
    fn one_machine_cannot_reserve_the_whole_prefix() {
        let mut reservations = Reservations::default();
        for subnet in 0..100 {
            reservations.reserve(subnet, Owner { identifier: subnet, ..ORIGINAL });
        }
        assert_eq!(reservations.all().count(), MAX_PER_MACHINE);
    }
}
