//! Assignment of a router's subnets to its clients, and the return path to each.

use std::collections::HashMap;
use std::time::Duration;

use dmux_wire::{Origin, splitmix};

use super::reservations::{Owner, Reservations, Sender};
use crate::ReturnPath;

/// A client is removed after this much silence. Client daemons send a keepalive every 20 s.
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

/// A client that is not expired.
#[derive(Debug, Clone, Copy)]
pub(super) struct Client {
    /// Return path to the client.
    pub(super) way: ReturnPath,
    pub(super) heard: Duration,
    /// Time of the last prefix advertisement to the client.
    pub(super) advertised: Option<Duration>,
    /// Interface identifier: the lower half of the link-local address. It authenticates the client, because it is known
    /// to no other one.
    pub(super) identifier: Option<u64>,
    /// Previous origin, and when the client left it.
    before: Option<(Origin, Duration)>,
    /// Number of consecutive returns to the previous origin, each within [`RETURN_WINDOW`].
    returns: u8,
    /// Whether the client has answered an identification request.
    pub(super) answers: bool,
    /// Number of requests that tested this.
    pub(super) test_requests: u8,
    /// Whether a report about two machines with this identity was made.
    pub(super) is_reported: bool,
    /// Whether the client sends to this router, not to another one with the same prefix.
    pub(super) here: bool,
    /// Whether the client's last solicitation said that it passes congestion marks on.
    pub(super) takes_ecn: bool,
}

impl Client {
    /// A client of this router that is not identified.
    fn new(now: Duration, way: ReturnPath) -> Self {
        Self {
            way,
            heard: now,
            advertised: None,
            identifier: None,
            before: None,
            returns: 0,
            answers: false,
            test_requests: 0,
            is_reported: false,
            here: true,
            takes_ecn: false,
        }
    }

    /// Whether the client has moved away from `origin` within the last [`MOVE_GRACE`].
    pub(super) fn has_just_left(&self, origin: &Origin, now: Duration) -> bool {
        self.before.is_some_and(|(before, left)| before == *origin && now.saturating_sub(left) < MOVE_GRACE)
    }

    /// Whether packets from another origin may take over the client's subnet without identification.
    pub(super) fn is_gone(&self, now: Duration) -> bool {
        let timeout = if self.answers { CLIENT_TIMEOUT } else { UNIDENTIFIABLE_TIMEOUT };
        self.here && now.saturating_sub(self.heard) >= timeout
    }

    /// The other origin, if two machines use the client's identity.
    pub(super) fn rival(&self) -> Option<Origin> {
        self.before.filter(|_| self.returns >= MIN_RETURNS).map(|(origin, _)| origin)
    }

    /// The client after an identification at `way`.
    fn moved(self, now: Duration, way: ReturnPath, here: bool) -> Self {
        let moved = Self { way, heard: now, here, ..self };
        if self.way.origin == way.origin {
            return moved;
        }
        let has_returned = self.before.is_some_and(|(origin, left)| {
            origin == way.origin && now.saturating_sub(left) < RETURN_WINDOW && is_same_kind(&origin, &self.way.origin)
        });
        let returns = if has_returned { self.returns.saturating_add(1) } else { 0 };
        Self { before: Some((self.way.origin, now)), returns, ..moved }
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
    by_subnet: HashMap<u64, Client>,
    /// Without the reserved subnets, because two machines may have one identifier.
    by_identifier: HashMap<u64, u64>,
    by_origin: HashMap<Origin, u64>,
    pub(super) reservations: Reservations,
}

/// A hash that is the same after a restart and at all routers.
fn hash(identifier: u64) -> u64 {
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

    pub(super) fn get(&self, subnet: u64) -> Option<&Client> {
        self.by_subnet.get(&subnet)
    }

    pub(super) fn get_mut(&mut self, subnet: u64) -> Option<&mut Client> {
        self.by_subnet.get_mut(&subnet)
    }

    /// The subnet of the client behind an IPv4 address and port, or a metalink.
    pub(super) fn at(&self, origin: &Origin) -> Option<u64> {
        self.by_origin.get(origin).copied()
    }

    /// Whether the client behind `origin` is identified.
    pub(super) fn is_identified(&self, origin: &Origin) -> bool {
        self.at(origin).is_some_and(|subnet| self.by_subnet[&subnet].identifier.is_some())
    }

    /// The subnets of the clients that send to this router.
    pub(super) fn subnets_here(&self) -> impl Iterator<Item = u64> {
        self.by_subnet.iter().filter(|(_, client)| client.here).map(|(subnet, _)| *subnet)
    }

    /// Records a client of another router with the same prefix.
    pub(super) fn learn(&mut self, now: Duration, subnet: u64, sender: Sender, identifier: u64, way: ReturnPath) {
        if self.reservations.permits(subnet, sender, Some(identifier)) {
            self.place(now, subnet, identifier, way, false);
        }
    }

    /// Takes over a reservation of another router, or of an earlier run. Any other client loses the subnet.
    pub(super) fn learn_owner(&mut self, subnet: u64, owner: Owner) {
        let before = self.reservations.owner(subnet);
        self.reservations.reserve(subnet, owner);
        if self.reservations.owner(subnet) != before {
            self.remove(subnet);
        }
    }

    fn place(&mut self, now: Duration, subnet: u64, identifier: u64, way: ReturnPath, here: bool) {
        if let Some(other) = self.of(identifier)
            && other != subnet
            && !self.is_reserved(subnet)
        {
            self.remove(other);
        }
        let was = self.remove(subnet).filter(|was| was.identifier == Some(identifier));
        let new = Client { identifier: Some(identifier), here, ..Client::new(now, way) };
        self.put(subnet, was.map_or(new, |was| was.moved(now, way, here)));
    }

    /// The subnet of an identified client, unless it is reserved.
    pub(super) fn of(&self, identifier: u64) -> Option<u64> {
        self.by_identifier.get(&identifier).copied()
    }

    fn is_reserved(&self, subnet: u64) -> bool {
        self.reservations.owner(subnet).is_some()
    }

    /// Assigns a subnet to an identified client, whose packets return by `way` from now on. `had` is the subnet that it
    /// reports. `None`: all subnets are in use.
    pub(super) fn assign(
        &mut self,
        now: Duration,
        sender: Sender,
        identifier: u64,
        way: ReturnPath,
        had: Option<u64>,
    ) -> Option<u64> {
        let subnet = self
            .reservations
            .subnet_of(sender, identifier)
            .or_else(|| self.in_use_by(identifier, &way.origin, had))
            .or_else(|| self.free(now, hash(identifier)))
            .or_else(|| self.unused_of(now, sender))?;

        if let Sender::Machine(machine) = sender {
            self.reservations.reserve(subnet, Owner { machine, identifier });
        }
        self.place(now, subnet, identifier, way, true);
        Some(subnet)
    }

    /// The unreserved subnet that a client has.
    fn in_use_by(&self, identifier: u64, origin: &Origin, had: Option<u64>) -> Option<u64> {
        let may_be_its = |subnet: &u64| self.may_have_had(identifier, *subnet);
        // `had` comes first, because a client that has moved before its identification has got a second subnet.
        had.filter(may_be_its).or_else(|| self.of(identifier)).or_else(|| self.at(origin).filter(may_be_its))
    }

    /// After a restart of this router, a subnet's user is not identified yet. It is this client if the hash would have
    /// given it that subnet.
    fn may_have_had(&self, identifier: u64, subnet: u64) -> bool {
        let clients = self.subnets - 1;
        let step = (subnet.wrapping_sub(1) + clients - hash(identifier) % clients) % clients;
        let is_unidentified = self.by_subnet.get(&subnet).is_some_and(|client| client.identifier.is_none());
        step < MAX_PROBES && is_unidentified && !self.is_reserved(subnet)
    }

    /// A subnet that a machine has reserved for an earlier client of its own.
    fn unused_of(&self, now: Duration, sender: Sender) -> Option<u64> {
        let Sender::Machine(machine) = sender else { return None };
        self.reservations.subnets_of(machine).find(|subnet| self.is_unused(now, *subnet))
    }

    fn is_unused(&self, now: Duration, subnet: u64) -> bool {
        self.by_subnet.get(&subnet).is_none_or(|client| now.saturating_sub(client.heard) >= CLIENT_TIMEOUT)
    }

    /// Assigns an unassigned subnet to the client that uses it, because the client may have got it before this router
    /// restarted. Also the subnet of a client that [is gone](Client::is_gone).
    pub(super) fn adopt(&mut self, now: Duration, subnet: u64, way: ReturnPath) {
        self.remove(subnet);
        self.put(subnet, Client::new(now, way));
    }

    fn free(&self, now: Duration, start: u64) -> Option<u64> {
        let clients = self.subnets - 1;
        let is_free = |subnet: &u64| self.is_unused(now, *subnet) && !self.is_reserved(*subnet);
        (0..MAX_PROBES.min(clients)).map(|step| 1 + (start % clients + step) % clients).find(is_free)
    }

    fn put(&mut self, subnet: u64, client: Client) {
        // There is one client behind each address and port.
        if let Some(before) = self.at(&client.way.origin) {
            self.remove(before);
        }
        self.by_origin.insert(client.way.origin, subnet);
        if let Some(identifier) = client.identifier
            && !self.is_reserved(subnet)
        {
            self.by_identifier.insert(identifier, subnet);
        }
        self.by_subnet.insert(subnet, client);
    }

    fn remove(&mut self, subnet: u64) -> Option<Client> {
        let client = self.by_subnet.remove(&subnet)?;
        self.by_origin.remove(&client.way.origin);
        if let Some(identifier) = client.identifier
            && self.of(identifier) == Some(subnet)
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
