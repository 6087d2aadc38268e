//! A server of i3 (the Internet Indirection Infrastructure). Receivers insert *triggers* for identifiers at the
//! servers, and senders send to identifiers. The server has no IO: `dmux i3` drives it through [`daemon::Router`].
//!
//! A host's nearest server checks its messages, and passes each as an *order* to the server of its identifier. That
//! server stores the identifier's *triggers*. It answers or forwards on return paths itself, so a packet takes at most
//! one hop between servers for each identifier.
//!
//! ```text
//!  sender ── Request ──▶ nearest server ── Order ──▶ the identifier's server ── ToHost ──▶ receivers
//!                           `request`                      `execute`         └─ Order ──▶ the next identifier's server
//! ```
//!
//! A packet is addressed to a *stack* of identifiers. A trigger either leads to a host, or replaces the first
//! identifier by a stack of its own.
//!
//! Each trigger is stored twice: at the identifier's first server, and as a copy at its second, which takes over when
//! the first fails. A *return path* is the address at which any server reaches a host. A *cookie* is a number for that
//! path, which a host repeats in each request to prove that it receives there.
//!
//! An identifier's first 32 bits, its *locator*, select its servers. With each cookie a host gets a locator that
//! selects this server, and the *epoch*. That changes with the set of servers, and the host then inserts its triggers
//! again.

mod placement;
mod triggers;

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_kit::router::{PATH_LEN, Peer, ReturnPath};
use dmux_mechanisms::RateLimiter;
use dmux_overlay::encoding::{decode, encode};
use dmux_overlay::hosts::{Attachments, Messages};
use dmux_overlay::mesh::{self, Content, Datagrams, Mesh, NeighbourStatus, ONLY_WANTED};
use dmux_overlay::{count, daemon};
use ed25519_dalek::SigningKey;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use crate::id::{Id, Name};
use crate::message::{Error, MAX_TRIGGERS, Proof, Request, Target, ToHost, ToServer, check as check_lengths};
use placement::Placement;
use triggers::{Destination, LEASE, Triggers};

/// The sessions between servers. With this interval of keepalives, a silent server is given up after 0.6 s. A false
/// alarm loses nothing, because the second server has the triggers.
const SESSIONS: mesh::Protocol = mesh::Protocol { name: "i3", interval: Duration::from_millis(100) };
/// Maximum number of servers, because each has a session with all others.
const MAX_SERVERS: usize = 256;
/// Maximum number of triggers with stacks that a packet passes in a row, and of the copies that they make of it.
const MAX_CHAIN: u8 = 8;
const MAX_BRANCHES: u8 = 16;
/// A rate limiter counts in time: each insertion or removal costs 0.25 ms, which allows 4,000 a second for each host.
/// The allowance of 1 s may be used at once.
const INSERTION_COST: Duration = Duration::from_micros(250);
const INSERTION_BURST: Duration = Duration::from_secs(1);

/// The state and the counters of a server, for its operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub address: Ipv4Addr,
    pub hosts: usize,
    /// Stored triggers, with the copies for other servers.
    pub triggers: usize,
    pub servers: Vec<NeighbourStatus>,
    /// Packets from hosts, and copies to hosts.
    pub from_hosts: u64,
    pub to_hosts: u64,
    pub dropped: BTreeMap<Error, u64>,
}

/// An attached host.
#[derive(Debug)]
struct Host {
    name: Name,
    /// Its triggers, with the ends of their leases.
    triggers: HashMap<Id, Duration>,
    insertions: RateLimiter,
}

/// The host that gets an answer, with the cookie of its request.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Origin {
    path: [u8; PATH_LEN],
    #[serde(with = "postcard::fixint::be")]
    cookie: u64,
}

/// The header of a packet on its way through the servers.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Forward {
    stack: Vec<Id>,
    /// Number of triggers with stacks that the packet has passed.
    chain: u8,
    /// Number of copies that such triggers may still make of it.
    branches: u8,
    /// The host that gets a notice if the packet reaches no trigger.
    origin: Option<Origin>,
}

/// A message for the server of an identifier.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Order {
    /// A packet follows.
    Forward(Forward),
    /// `origin` gets the answer. It is `None` for the server that stores the copy.
    Insert {
        id: Id,
        owner: Name,
        destination: Destination,
        origin: Option<Origin>,
    },
    Remove {
        id: Id,
        owner: Name,
    },
}

/// The protocol's state on one server. Times are monotonic, from any common start.
#[derive(Debug)]
pub struct Server {
    address: Ipv4Addr,
    /// Maximum sending rate of a host, bit/s.
    host_rate: u64,
    hosts: Attachments<Host>,
    /// The sessions with all other servers. Orders travel as their packets, which may be lost.
    mesh: Mesh<()>,
    /// Selects the servers of each identifier.
    placement: Placement,
    triggers: Triggers,
    /// Time at which expired triggers are next freed.
    expire_at: Duration,
    from_hosts: u64,
    to_hosts: u64,
    dropped: BTreeMap<Error, u64>,
    output: Messages,
}

// Released versions of `Server` have these auto traits. The trait objects in the sessions' keys (crate `snow`) would
// take them away.
impl std::panic::UnwindSafe for Server {}
impl std::panic::RefUnwindSafe for Server {}

impl Server {
    /// `key` is that of the server's certificate. `seed` must be secret, and new at each start.
    pub fn new(address: Ipv4Addr, key: SigningKey, host_rate: u64, seed: [u8; 32]) -> Self {
        let mut random = StdRng::from_seed(seed);
        let cookie_secret = random.random();
        let first_epoch = random.next_u32();
        Self {
            address,
            host_rate,
            hosts: Attachments::new(cookie_secret),
            placement: Placement::new(address, first_epoch),
            // Each server wants all others as neighbours, so it need not accept further callers.
            mesh: Mesh::new(SESSIONS, address, key, ONLY_WANTED, random),
            triggers: Triggers::default(),
            expire_at: Duration::ZERO,
            from_hosts: 0,
            to_hosts: 0,
            dropped: BTreeMap::new(),
            output: Messages::new(),
        }
    }

    /// Handles the message of a host, whose nearest server this is.
    fn request(&mut self, now: Duration, path: ReturnPath, message: &[u8]) -> Result<(), Error> {
        let (ToServer { cookie, request }, payload) = decode(message)?;
        let origin = Origin { path: path.0, cookie };
        if let Request::Attach(proof) = &request
            && self.hosts.is_valid_cookie(now, path, cookie)
        {
            let attached = self.attach(now, path, cookie, proof);
            if attached == Err(Error::TooManyHosts) {
                self.answer(origin, &ToHost::Full { cookie });
            }
            attached?;
        }

        // Only refreshes keep a host attached. They are answered in any case, because each host begins with one.
        if matches!(request, Request::Refresh | Request::Attach(_)) {
            let is_attached = self.hosts.refresh(now, path, cookie).is_some();
            self.send_cookie(now, origin, is_attached, message.len());
            return Ok(());
        }
        let Some(host) = self.hosts.get(now, path, cookie) else {
            let is_attached = false;
            self.send_cookie(now, origin, is_attached, message.len());
            return Err(Error::NotAttached);
        };

        let owner = host.state.name;
        match request {
            Request::Send(stack) => {
                check_lengths(&stack, payload)?;
                if !host.admits_packet(now, payload.len(), self.host_rate) {
                    return Err(Error::SendingRate);
                }
                self.from_hosts += 1;
                self.forward(now, Forward { stack, chain: 0, branches: MAX_BRANCHES, origin: Some(origin) }, payload)
            }
            Request::Insert(id, target) => match host.state.record_trigger(now, path, id, target) {
                Ok(destination) => self.insert_trigger(now, id, owner, destination, origin),
                // This gets no answer, so that the host repeats the insertion.
                Err(Error::InsertionRate) => Err(Error::InsertionRate),
                Err(refusal) => {
                    self.answer(origin, &ToHost::Inserted { cookie, id, result: Err(refusal) });
                    Err(refusal)
                }
            },
            Request::Remove(id) => {
                host.state.count_change(now)?;
                host.state.triggers.remove(&id);
                self.remove_trigger(now, id, owner)
            }
            Request::Refresh | Request::Attach(_) => Ok(()),
        }
    }

    /// Sends a host its next cookie, unless that answer is longer than the request: the path may be forged.
    fn send_cookie(&mut self, now: Duration, origin: Origin, is_attached: bool, request_len: usize) {
        let path = ReturnPath(origin.path);
        let next = self.hosts.cookie(now, path);
        let Placement { locator, epoch, .. } = self.placement;
        let answer = encode(&ToHost::Cookie { cookie: origin.cookie, next, is_attached, locator, epoch }, &[]);
        if answer.len() <= request_len {
            self.output.push((vec![path], answer));
        }
    }

    /// Attaches a host whose cookie is valid. A repeated request changes nothing.
    fn attach(&mut self, now: Duration, path: ReturnPath, cookie: u64, proof: &Proof) -> Result<(), Error> {
        self.hosts.count_attempt(now, path)?;
        let name = proof.verify(cookie)?;
        if self.hosts.get(now, path, cookie).is_some_and(|host| host.state.name == name) {
            return Ok(());
        }

        // Another key was attached at this path. Its triggers are removed, so that a host cannot exceed its limit of
        // triggers by changing keys.
        if let Some(Host { name: owner, triggers, .. }) = self.hosts.remove(path) {
            for id in triggers.into_keys() {
                self.remove_trigger(now, id, owner)?;
            }
        }
        let host = Host { name, triggers: HashMap::new(), insertions: RateLimiter::default() };
        Ok(self.hosts.insert(now, path, cookie, host)?)
    }

    fn answer(&mut self, origin: Origin, answer: &ToHost) {
        self.output.push((vec![ReturnPath(origin.path)], encode(answer, &[])));
    }

    /// Inserts a trigger at both servers of its identifier. The first one answers.
    fn insert_trigger(
        &mut self,
        now: Duration,
        id: Id,
        owner: Name,
        destination: Destination,
        origin: Origin,
    ) -> Result<(), Error> {
        let original = Order::Insert { id, owner, destination: destination.clone(), origin: Some(origin) };
        let copy = Order::Insert { id, owner, destination, origin: None };
        self.pass_to_both(now, id, original, copy)
    }

    fn remove_trigger(&mut self, now: Duration, id: Id, owner: Name) -> Result<(), Error> {
        self.pass_to_both(now, id, Order::Remove { id, owner }, Order::Remove { id, owner })
    }

    /// Passes one order to the first server of an identifier, and one to the server with the copies, if there is one.
    fn pass_to_both(&mut self, now: Duration, id: Id, for_first: Order, for_second: Order) -> Result<(), Error> {
        let first_result = self.pass(now, self.placement.first(id.locator()), for_first, &[]);
        let Some(second) = self.placement.second(id.locator()) else { return first_result };
        let second_result = self.pass(now, second, for_second, &[]);
        first_result.and(second_result)
    }

    /// Passes a packet to the server of its first identifier.
    fn forward(&mut self, now: Duration, packet: Forward, payload: &[u8]) -> Result<(), Error> {
        check_lengths(&packet.stack, payload)?;
        // `check_lengths` has refused an empty stack.
        let server = self.placement.first(packet.stack[0].locator());
        self.pass(now, server, Order::Forward(packet), payload)
    }

    /// Sends an order to a server, or executes it if that is this server.
    fn pass(&mut self, now: Duration, server: Ipv4Addr, order: Order, payload: &[u8]) -> Result<(), Error> {
        if server == self.address {
            return self.execute(now, order, payload);
        }
        self.mesh.send(server, &order, payload);
        Ok(())
    }

    /// Executes an order here. It does so even if this server would select another one for the identifier, because the
    /// sender may have learnt of that one's failure earlier.
    fn execute(&mut self, now: Duration, order: Order, payload: &[u8]) -> Result<(), Error> {
        match order {
            Order::Forward(packet) => {
                check_lengths(&packet.stack, payload)?;
                self.match_triggers(now, Forward { branches: packet.branches.min(MAX_BRANCHES), ..packet }, payload)
            }
            Order::Insert { id, owner, destination, origin } => {
                let result = self.triggers.insert(now, id, owner, destination);
                if let Some(origin @ Origin { cookie, .. }) = origin {
                    self.answer(origin, &ToHost::Inserted { cookie, id, result });
                }
                result
            }
            Order::Remove { id, owner } => {
                self.triggers.remove(id, owner);
                Ok(())
            }
        }
    }

    /// Sends a packet to the destinations of the triggers for its first identifier.
    fn match_triggers(&mut self, now: Duration, packet: Forward, payload: &[u8]) -> Result<(), Error> {
        // `TooLong` is also the error for an empty stack.
        let Some((&id, rest)) = packet.stack.split_first() else { return Err(Error::TooLong) };
        let mut paths = Vec::new();
        let mut stacks = Vec::new();
        for destination in self.triggers.matching(now, id) {
            match destination {
                Destination::Path(path) => paths.push(ReturnPath(*path)),
                Destination::Stack(ids) => stacks.push([ids, rest].concat()),
            }
        }

        if paths.is_empty() && stacks.is_empty() {
            // An identifier without triggers is skipped (i3 §2.5).
            if !rest.is_empty() {
                return self.forward(now, Forward { stack: rest.to_vec(), ..packet }, payload);
            }
            if let Some(origin) = packet.origin {
                self.answer(origin, &ToHost::NoTrigger { cookie: origin.cookie, id });
            }
            return Err(Error::NoTrigger);
        }

        if !paths.is_empty() {
            paths.sort_unstable();
            paths.dedup();
            self.to_hosts += paths.len() as u64;
            self.output.push((paths, encode(&ToHost::Packet(packet.stack.clone()), payload)));
        }
        self.forward_copies(now, &packet, stacks, payload)
    }

    /// Forwards a copy of a packet to each of these stacks. Returns the first error.
    fn forward_copies(
        &mut self,
        now: Duration,
        packet: &Forward,
        mut stacks: Vec<Vec<Id>>,
        payload: &[u8],
    ) -> Result<(), Error> {
        stacks.sort_unstable();
        stacks.dedup();
        // The copies share the branches, so that no tree of triggers multiplies a packet without bounds.
        let branches_per_copy = (usize::from(packet.branches) / stacks.len().max(1)).max(1) as u8;

        let mut result = Ok(());
        for (number, stack) in stacks.into_iter().enumerate() {
            if packet.chain >= MAX_CHAIN || number >= packet.branches.into() {
                return result.and(Err(Error::ChainTooLong));
            }
            let copy = Forward { stack, chain: packet.chain + 1, branches: branches_per_copy, origin: None };
            result = result.and(self.forward(now, copy, payload));
        }
        result
    }
}

impl Host {
    /// Counts an insertion or a removal against the host's rate limit.
    fn count_change(&mut self, now: Duration) -> Result<(), Error> {
        if self.insertions.admits(now, INSERTION_COST, INSERTION_BURST) { Ok(()) } else { Err(Error::InsertionRate) }
    }

    /// Checks a trigger of this host, and counts it towards the host's limits. Returns where its packets are to go.
    fn record_trigger(
        &mut self,
        now: Duration,
        path: ReturnPath,
        id: Id,
        target: Target,
    ) -> Result<Destination, Error> {
        self.count_change(now)?;
        // An identifier that begins with a name, the hash of a key, is reserved for the host with that key.
        if !id.may_be_inserted_by(self.name) {
            return Err(Error::NotTheOwner);
        }
        let destination = match target {
            Target::Host => Destination::Path(path.0),
            Target::Stack(ids) => {
                check_lengths(&ids, &[])?;
                Destination::Stack(ids.into())
            }
        };

        // Expired triggers are forgotten only when their room is needed.
        if self.triggers.len() >= MAX_TRIGGERS && !self.triggers.contains_key(&id) {
            self.triggers.retain(|_, until| *until > now);
            if self.triggers.len() >= MAX_TRIGGERS {
                return Err(Error::TooManyTriggers);
            }
        }
        self.triggers.insert(id, now + LEASE);
        Ok(destination)
    }
}

impl daemon::Router for Server {
    const PROTOCOL: u16 = crate::PROTOCOL;
    const PORT: u16 = 51703;
    const OWN_PORT: u16 = 51709;
    type Status = Status;

    /// Each missing server affects hosts, because the servers may then disagree on the place of a trigger.
    fn unreachable(&self) -> (Vec<Ipv4Addr>, bool) {
        let affects_hosts = true;
        (self.mesh.unreachable(), affects_hosts)
    }

    fn set_key(&mut self, key: SigningKey) {
        self.mesh.key = key;
    }

    fn set_peers(&mut self, now: Duration, peers: &[Peer]) {
        self.mesh.set_peers(now, peers);

        // Only registered servers are called. The placement follows the sessions, not this list: a server whose
        // registration has just ended keeps its session for a while, and with it its identifiers.
        let mut all: Vec<_> = peers.iter().map(|peer| peer.address).filter(|peer| *peer != self.address).collect();
        all.sort_unstable();
        self.mesh.wanted = all.into_iter().take(MAX_SERVERS).collect();
    }

    fn receive_from_host(&mut self, now: Duration, path: ReturnPath, message: &[u8]) {
        let result = self.request(now, path, message);
        count(&mut self.dropped, result);
    }

    fn receive_from_router(&mut self, now: Duration, from: Ipv4Addr, datagram: &mut [u8]) {
        let result = match self.mesh.receive(now, from, datagram, &mut self.placement) {
            Ok(Content::Packet(bytes)) => {
                decode(bytes).map_err(Error::from).and_then(|(order, payload)| self.execute(now, order, payload))
            }
            Ok(Content::Updates(_)) => Ok(()),
            Err(rejection) => Err(rejection.into()),
        };
        count(&mut self.dropped, result);
    }

    fn due(&self) -> Duration {
        self.mesh.due()
    }

    fn poll(&mut self, now: Duration) {
        self.mesh.poll(now, &mut self.placement);
        self.hosts.expire(now);
        if now >= self.expire_at {
            self.expire_at = now + LEASE / 3;
            self.triggers.expire(now);
        }
    }

    fn output(&mut self) -> (&mut Messages, &mut Datagrams) {
        (&mut self.output, &mut self.mesh.output)
    }

    fn status(&self) -> Status {
        Status {
            address: self.address,
            hosts: self.hosts.count(),
            triggers: self.triggers.count(),
            servers: self.mesh.status(),
            from_hosts: self.from_hosts,
            to_hosts: self.to_hosts,
            dropped: self.dropped.clone(),
        }
    }
}
