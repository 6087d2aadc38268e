//! The table of an IPv6 router's clients: the subnet of each, and the return path to it. Pure; `FirstHop` owns it.
//!
//! | key | meaning |
//! | --- | --- |
//! | subnet | the number of the client's /64 in the router's prefix; 0 is the router's own |
//! | identifier | the lower half of the client's link-local address; unknown until the client is *identified* |
//! | origin | the client's IPv4 address and port, or its metalink; it changes when the client moves |
//!
//! A *metalink* is a client's virtual link on a gateway's LAN, in place of a tunnel. A client is identified by the
//! source address of its router solicitation, or of its answer to the router's *identification request*.
//!
//! A new client gets the first free subnet from the hash of its identifier on (linear probing). So it mostly gets the
//! same subnet after a restart of the router, and from all routers with this prefix. Expired clients stay in the table
//! until another client needs their subnet.
//!
//! The table also has the clients of *peers*, the other routers with this prefix. A *reserved* subnet belongs to one
//! joined machine (a member of the network), however long that is silent. `Sender` says which machine, if any, a
//! packet's origin proves.

use std::collections::HashMap;
use std::time::Duration;

use dmux_wire::{Origin, splitmix};

use super::prefix::{Identifier, SubnetNumber};
use super::reservations::{Owner, Reservations, Sender};
use crate::ReturnPath;

/// A client expires after this much silence. Client daemons send a keepalive every 20 s.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(900);
/// Silence after which another IPv4 address may take over a client that has never answered an identification request:
/// three keepalives. Hosts that answer none would otherwise lose IPv6 when their network changes.
const UNIDENTIFIABLE_TIMEOUT: Duration = Duration::from_secs(65);
/// Time for which packets from a client's previous address may arrive after it has moved.
const MOVE_GRACE: Duration = Duration::from_secs(2);
/// Time within which a client returns to its previous origin if two machines use its identity: idle ones send a
/// keepalive every 20 s.
const RETURN_WINDOW: Duration = Duration::from_secs(30);
/// Consecutive returns that show two machines. A host that switches between two networks seldom reaches them.
const MIN_RETURNS: u8 = 4;
/// Maximum number of subnets that are tried for a client. With 90 % of the prefix in use, one client in a thousand
/// finds none.
const MAX_PROBES: u64 = 64;

/// The user of a subnet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Client {
    /// Return path to the client.
    pub(super) return_path: ReturnPath,
    /// Time of the client's last packet, or of a peer's last report of it.
    pub(super) heard_at: Duration,
    /// Time of the last prefix advertisement to the client.
    pub(super) advertised_at: Option<Duration>,
    /// Interface identifier: the lower half of the link-local address. It authenticates the client, because it is known
    /// to no other one.
    pub(super) identifier: Option<Identifier>,
    last_move: Option<Move>,
    /// Number of consecutive returns to the previous origin, each within [`RETURN_WINDOW`]. Two machines with one
    /// identifier look like one client that moves back and forth.
    returns: u8,
    /// Whether the client has answered an identification request. A solicitation identifies it without that.
    pub(super) has_answered: bool,
    /// Number of requests that were sent only to find out whether it answers.
    pub(super) test_requests: u8,
    /// Whether a report about two machines with this identity was made.
    pub(super) is_reported: bool,
    /// Whether the client sends to this router, not to another one with the same prefix.
    pub(super) sends_here: bool,
    /// Whether the client's last solicitation said that it passes congestion marks on.
    pub(super) takes_ecn: bool,
}

/// The router to which a client sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServedBy {
    ThisRouter,
    Peer,
}

/// A change of a client's origin.
#[derive(Debug, Clone, Copy)]
struct Move {
    from: Origin,
    at: Duration,
}

impl Client {
    /// A client of this router that is not identified.
    fn new(now: Duration, return_path: ReturnPath) -> Self {
        Self {
            return_path,
            heard_at: now,
            advertised_at: None,
            identifier: None,
            last_move: None,
            returns: 0,
            has_answered: false,
            test_requests: 0,
            is_reported: false,
            sends_here: true,
            takes_ecn: false,
        }
    }

    /// Whether the client has moved away from `origin` within the last [`MOVE_GRACE`].
    pub(super) fn has_just_left(&self, origin: &Origin, now: Duration) -> bool {
        self.has_left_within(origin, now, MOVE_GRACE)
    }

    fn has_left_within(&self, origin: &Origin, now: Duration, time: Duration) -> bool {
        self.last_move.is_some_and(|last| last.from == *origin && now.saturating_sub(last.at) < time)
    }

    /// Whether packets from another origin may take over the client's subnet without identification. Never for a
    /// peer's client, whose packets this router does not see.
    pub(super) fn may_be_taken_over(&self, now: Duration) -> bool {
        let timeout = if self.has_answered { CLIENT_TIMEOUT } else { UNIDENTIFIABLE_TIMEOUT };
        self.sends_here && now.saturating_sub(self.heard_at) >= timeout
    }

    /// The other origin, if two machines use the client's identity.
    pub(super) fn rival_origin(&self) -> Option<Origin> {
        let last_move = self.last_move?;
        if self.returns >= MIN_RETURNS { Some(last_move.from) } else { None }
    }

    /// The client after an identification at `return_path`.
    fn moved(self, now: Duration, return_path: ReturnPath, sends_here: bool) -> Self {
        let moved = Self { return_path, heard_at: now, sends_here, ..self };
        if self.return_path.origin == return_path.origin {
            return moved;
        }

        let has_returned = self.has_left_within(&return_path.origin, now, RETURN_WINDOW)
            && is_same_kind(&return_path.origin, &self.return_path.origin);
        let returns = if has_returned { self.returns.saturating_add(1) } else { 0 };
        Self { last_move: Some(Move { from: self.return_path.origin, at: now }), returns, ..moved }
    }
}

/// Whether both are tunnels, or both metalinks. A client may alternate between its tunnel and its metalink.
fn is_same_kind(first: &Origin, second: &Origin) -> bool {
    std::mem::discriminant(first) == std::mem::discriminant(second)
}

/// All clients, by subnet, identifier and origin. Subnets are numbered; 0 is the router's own.
#[derive(Debug)]
pub(super) struct Clients {
    /// Number of subnets.
    subnets: u64,
    by_subnet: HashMap<SubnetNumber, Client>,
    /// Without the reserved subnets, because two machines may have one identifier.
    by_identifier: HashMap<Identifier, SubnetNumber>,
    by_origin: HashMap<Origin, SubnetNumber>,
    pub(super) reservations: Reservations,
}

/// A hash that is the same after a restart and at all routers.
fn hash(identifier: Identifier) -> u64 {
    splitmix::finalise(identifier)
}

impl Clients {
    /// For a prefix with this number of subnets, at least 2.
    pub(super) fn new(subnets: u64) -> Self {
        Self {
            subnets,
            by_subnet: HashMap::new(),
            by_identifier: HashMap::new(),
            by_origin: HashMap::new(),
            reservations: Reservations::default(),
        }
    }

    /// The client that has a subnet.
    pub(super) fn get(&self, subnet: SubnetNumber) -> Option<&Client> {
        self.by_subnet.get(&subnet)
    }

    /// As [`get`](Self::get). The caller must not change the client's origin or identifier, which are keys.
    pub(super) fn get_mut(&mut self, subnet: SubnetNumber) -> Option<&mut Client> {
        self.by_subnet.get_mut(&subnet)
    }

    /// The subnet of the client behind an IPv4 address and port, or a metalink.
    pub(super) fn subnet_at(&self, origin: &Origin) -> Option<SubnetNumber> {
        self.by_origin.get(origin).copied()
    }

    /// Whether the client behind `origin` is identified.
    pub(super) fn is_identified(&self, origin: &Origin) -> bool {
        self.subnet_at(origin).is_some_and(|subnet| self.by_subnet[&subnet].identifier.is_some())
    }

    /// The subnets of the clients that send to this router.
    pub(super) fn local_subnets(&self) -> impl Iterator<Item = SubnetNumber> {
        self.by_subnet.iter().filter(|(_, client)| client.sends_here).map(|(subnet, _)| *subnet)
    }

    /// Records a client of another router with the same prefix.
    pub(super) fn learn(
        &mut self,
        now: Duration,
        subnet: SubnetNumber,
        sender: Sender,
        identifier: Identifier,
        return_path: ReturnPath,
    ) {
        if self.reservations.permits(subnet, sender, Some(identifier)) {
            self.place(now, subnet, identifier, return_path, ServedBy::Peer);
        }
    }

    /// Takes over a reservation of another router, or of an earlier run. Any other client loses the subnet.
    pub(super) fn take_over_reservation(&mut self, subnet: SubnetNumber, owner: Owner) {
        let before = self.reservations.owner(subnet);
        self.reservations.reserve(subnet, owner);
        if self.reservations.owner(subnet) != before {
            self.remove(subnet);
        }
    }

    /// Records an identified client in a subnet, in place of any other client.
    fn place(
        &mut self,
        now: Duration,
        subnet: SubnetNumber,
        identifier: Identifier,
        return_path: ReturnPath,
        served_by: ServedBy,
    ) {
        // An identifier has at most one unreserved subnet.
        if let Some(other) = self.subnet_of(identifier)
            && other != subnet
            && !self.is_reserved(subnet)
        {
            self.remove(other);
        }

        let sends_here = served_by == ServedBy::ThisRouter;
        let client = match self.remove(subnet) {
            Some(same) if same.identifier == Some(identifier) => same.moved(now, return_path, sends_here),
            _ => Client { identifier: Some(identifier), sends_here, ..Client::new(now, return_path) },
        };
        self.insert(subnet, client);
    }

    /// The subnet of an identified client, unless it is reserved.
    pub(super) fn subnet_of(&self, identifier: Identifier) -> Option<SubnetNumber> {
        self.by_identifier.get(&identifier).copied()
    }

    fn is_reserved(&self, subnet: SubnetNumber) -> bool {
        self.reservations.owner(subnet).is_some()
    }

    /// Assigns a subnet to an identified client, whose packets return by `return_path` from now on. `reported` is
    /// the subnet from which it has sent. `None`: all subnets are in use.
    pub(super) fn assign(
        &mut self,
        now: Duration,
        sender: Sender,
        identifier: Identifier,
        return_path: ReturnPath,
        reported: Option<SubnetNumber>,
    ) -> Option<SubnetNumber> {
        // A client keeps the subnet that it has. A new one gets a free subnet, or else an idle one of its own machine.
        let subnet = self
            .reservations
            .subnet_of(sender, identifier)
            .or_else(|| self.present_subnet(identifier, &return_path.origin, reported))
            .or_else(|| self.free_subnet(now, identifier))
            .or_else(|| self.unused_reservation(now, sender))?;

        if let Sender::Machine(machine) = sender {
            self.reservations.reserve(subnet, Owner { machine, identifier });
        }
        self.place(now, subnet, identifier, return_path, ServedBy::ThisRouter);
        Some(subnet)
    }

    /// The unreserved subnet that a client has.
    fn present_subnet(
        &self,
        identifier: Identifier,
        origin: &Origin,
        reported: Option<SubnetNumber>,
    ) -> Option<SubnetNumber> {
        // The reported subnet comes first, because a client that has moved before its identification has got a second one.
        if let Some(subnet) = reported
            && self.may_have_had(identifier, subnet)
        {
            return Some(subnet);
        }
        if let Some(subnet) = self.subnet_of(identifier) {
            return Some(subnet);
        }
        self.subnet_at(origin).filter(|subnet| self.may_have_had(identifier, *subnet))
    }

    /// Whether the unidentified user of a subnet may be this client, from before a restart of the router. It may if
    /// [`free_subnet`](Self::free_subnet) could have given it that subnet.
    fn may_have_had(&self, identifier: Identifier, subnet: SubnetNumber) -> bool {
        // Slot 0 is subnet 1, as in `free_subnet`.
        let slots = self.subnets - 1;
        let first_slot = hash(identifier) % slots;
        // A client may report any subnet, also the router's own, which is 0.
        let Some(slot) = subnet.checked_sub(1) else { return false };
        let step = (slot + slots - first_slot) % slots;

        let is_unidentified = self.by_subnet.get(&subnet).is_some_and(|client| client.identifier.is_none());
        step < MAX_PROBES && is_unidentified && !self.is_reserved(subnet)
    }

    /// A subnet that a machine has reserved for an earlier client of its own.
    fn unused_reservation(&self, now: Duration, sender: Sender) -> Option<SubnetNumber> {
        let Sender::Machine(machine) = sender else { return None };
        self.reservations.subnets_of(machine).find(|subnet| self.is_unused(now, *subnet))
    }

    fn is_unused(&self, now: Duration, subnet: SubnetNumber) -> bool {
        self.by_subnet.get(&subnet).is_none_or(|client| now.saturating_sub(client.heard_at) >= CLIENT_TIMEOUT)
    }

    /// Gives a subnet to the unidentified client that sends from it, which may have got it before this router
    /// restarted. The subnet must have no client, or one that [has been silent](Client::may_be_taken_over).
    pub(super) fn adopt(&mut self, now: Duration, subnet: SubnetNumber, return_path: ReturnPath) {
        self.remove(subnet);
        self.insert(subnet, Client::new(now, return_path));
    }

    /// The first free subnet in the probe sequence of an identifier.
    fn free_subnet(&self, now: Duration, identifier: Identifier) -> Option<SubnetNumber> {
        // Slot 0 is subnet 1, because subnet 0 is the router's.
        let slots = self.subnets - 1;
        let first_slot = hash(identifier) % slots;
        for step in 0..MAX_PROBES.min(slots) {
            let subnet = 1 + (first_slot + step) % slots;
            if self.is_unused(now, subnet) && !self.is_reserved(subnet) {
                return Some(subnet);
            }
        }
        None
    }

    /// Adds a client to all three maps. The subnet must have none.
    fn insert(&mut self, subnet: SubnetNumber, client: Client) {
        // There is one client behind each address and port.
        if let Some(before) = self.subnet_at(&client.return_path.origin) {
            self.remove(before);
        }
        self.by_origin.insert(client.return_path.origin, subnet);
        if let Some(identifier) = client.identifier
            && !self.is_reserved(subnet)
        {
            self.by_identifier.insert(identifier, subnet);
        }
        self.by_subnet.insert(subnet, client);
    }

    fn remove(&mut self, subnet: SubnetNumber) -> Option<Client> {
        let client = self.by_subnet.remove(&subnet)?;
        self.by_origin.remove(&client.return_path.origin);
        if let Some(identifier) = client.identifier
            && self.subnet_of(identifier) == Some(subnet)
        {
            self.by_identifier.remove(&identifier);
        }
        Some(client)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        assert_eq!(self.by_subnet.len(), self.by_origin.len());
        self.by_subnet.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_client_has_had_the_routers_own_subnet() {
        assert!(!Clients::new(256).may_have_had(7, 0));
    }
}
