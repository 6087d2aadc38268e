//! A host's side of i3 (the Internet Indirection Infrastructure): its attachment to its nearest server, and the leases
//! of its triggers. [`Client`] has no IO: [`Host`](crate::Host) feeds it with messages and the time, and sends its
//! output.
//!
//! - A *trigger* makes the servers pass the packets for an identifier to this host. Servers forget a trigger when its
//!   *lease* expires, so the host inserts it again and again.
//! - A *refresh* is the host's keepalive. The server answers each with a *cookie*, a number for the address at which it
//!   reaches the host. Each request repeats the cookie, which proves that the host receives there.
//! - If the answer says that the server does not know the host, the host *attaches* by signing the cookie. It then
//!   inserts all its triggers again, as it does when the set of servers has changed.
//! - An identifier has a *prefix* and a *suffix*. A packet goes to the triggers with exactly its prefix and the best
//!   match of its suffix, so its identifier may differ from that of the trigger.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_mechanisms::Backoff;
use dmux_overlay::encoding::{decode, encode, padded};
use ed25519_dalek::SigningKey;

use crate::id::Id;
use crate::message::{
    Error, MAX_TRIGGERS, Proof, REFRESH_LEN, Request, Target, ToHost, ToServer, check as check_lengths,
};

/// Interval of refreshes, from which the servers learn that the host has moved.
const IDLE_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The same while the host is *busy*. It is short, so that a move interrupts a running connection only briefly.
const BUSY_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which the host is busy after its start, and after each packet.
const STAYS_BUSY_FOR: Duration = Duration::from_secs(3);
/// Minimum interval of requests to attach. Without it the host would sign many cookies, because the server answers each
/// message of an unknown host with one.
const ATTACH_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which a trigger is renewed, a third of its lease, and at which it is repeated without an answer.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Insertions that are sent together, and the pause after so many. They stay below the servers' limit.
const INSERTIONS_PER_BATCH: usize = 64;
const BATCH_PAUSE: Duration = Duration::from_millis(20);

/// A message for the program.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Received {
    /// A packet for one of the host's triggers. `rest` has the identifiers that the packet is still to visit: a host
    /// that processes packets for others sends its result there.
    Packet { id: Id, rest: Vec<Id>, data: Vec<u8> },
    /// A packet of this host has found no trigger for this identifier.
    NoTrigger(Id),
}

/// The result of a server's message.
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    Received(Received),
    /// The first answer to an insertion.
    Inserted(Id, Result<(), Error>),
}

/// A trigger that this host keeps.
#[derive(Debug)]
struct Lease {
    target: Target,
    /// Time of the next insertion.
    send_at: Duration,
    /// Time from an answer to the next renewal, usually [`RENEWAL_INTERVAL`].
    ///
    /// An answer does not say which insertion it belongs to. So after a change of the servers or the path, a late
    /// answer may confirm a trigger that is in fact missing. To mend that soon, the delay starts short after each
    /// change, and doubles with each answer.
    renewal_delay: Duration,
    /// Whether a server has answered an insertion.
    is_confirmed: bool,
}

/// What the nearest server has said of itself.
#[derive(Debug, Clone, Copy)]
struct ServerInfo {
    /// The first bits of identifiers that the server stores itself.
    locator: u32,
    /// Changes when triggers belong on other servers.
    epoch: u32,
}

/// The protocol's state on one host. Times are monotonic, from any common start.
#[derive(Debug)]
pub struct Client {
    key: SigningKey,
    /// The cookie for requests.
    cookie: u64,
    /// The cookie before it, which answers that are under way still repeat.
    previous_cookie: u64,
    /// `None` until a server has answered.
    server: Option<ServerInfo>,
    /// Whether the server has said that it is full. That is logged only once.
    is_refused: bool,
    /// Time of the last refresh; `None` if one is due at once.
    refreshed_at: Option<Duration>,
    /// The earliest time of the next attachment.
    attach_at: Duration,
    /// Refreshes are frequent until then.
    busy_until: Duration,
    leases: BTreeMap<Id, Lease>,
    /// No lease is due before this time.
    leases_at: Duration,
    /// The messages for the server, which the caller sends and removes.
    pub output: Vec<Vec<u8>>,
}

impl Client {
    /// `nonce` must be random. It stands for the cookie until a server has sent one.
    pub fn new(key: SigningKey, nonce: u64) -> Self {
        Self {
            key,
            cookie: nonce,
            previous_cookie: nonce,
            server: None,
            is_refused: false,
            refreshed_at: None,
            attach_at: Duration::ZERO,
            busy_until: STAYS_BUSY_FOR,
            leases: BTreeMap::new(),
            leases_at: Duration::MAX,
            output: Vec::new(),
        }
    }

    /// The first bits of identifiers that the nearest server has itself. `None` until one has answered.
    pub fn locator(&self) -> Option<u32> {
        self.server.map(|server| server.locator)
    }

    /// Queues a packet for a *stack*: the identifiers that it visits in order.
    pub fn send(&mut self, now: Duration, stack: &[Id], data: &[u8]) -> Result<(), Error> {
        check_lengths(stack, data)?;
        self.busy_until = now + STAYS_BUSY_FOR;
        self.request(Request::Send(stack.to_vec()), data);
        Ok(())
    }

    /// Inserts a trigger, and keeps it until [`remove`](Self::remove). [`Event::Inserted`] has the result.
    pub fn insert(&mut self, now: Duration, id: Id, target: Target) -> Result<(), Error> {
        if let Target::Stack(ids) = &target {
            check_lengths(ids, &[])?;
        }
        if self.leases.len() >= MAX_TRIGGERS && !self.leases.contains_key(&id) {
            return Err(Error::TooManyTriggers);
        }

        // At once, so that it precedes the packets that ask for answers to it.
        self.request(Request::Insert(id, target.clone()), &[]);
        self.leases.insert(
            id,
            Lease { target, send_at: now + RETRY_INTERVAL, renewal_delay: RENEWAL_INTERVAL, is_confirmed: false },
        );
        self.leases_at = self.leases_at.min(now + RETRY_INTERVAL);
        Ok(())
    }

    /// Removes a trigger. If that message is lost, it ends with its lease.
    pub fn remove(&mut self, id: Id) {
        if self.leases.remove(&id).is_some() {
            self.request(Request::Remove(id), &[]);
        }
    }

    /// Removes all triggers.
    pub fn remove_all(&mut self) {
        for id in std::mem::take(&mut self.leases).into_keys() {
            self.request(Request::Remove(id), &[]);
        }
    }

    fn request(&mut self, request: Request, payload: &[u8]) {
        self.output.push(encode(&ToServer { cookie: self.cookie, request }, payload));
    }

    /// Handles a message that has come through the tunnel. An answer counts only if it repeats one of this host's
    /// cookies.
    pub fn receive(&mut self, now: Duration, message: &[u8]) -> Option<Event> {
        let (header, data) = decode(message).ok()?;
        match header {
            ToHost::Packet(stack) => self.on_packet(now, &stack, data),
            ToHost::Cookie { cookie, next, is_attached, locator, epoch } if self.is_own_cookie(cookie) => {
                self.on_cookie(now, next, is_attached, ServerInfo { locator, epoch });
                None
            }
            ToHost::Inserted { cookie, id, result } if self.is_own_cookie(cookie) => self.on_inserted(now, id, result),
            ToHost::NoTrigger { cookie, id } if self.is_own_cookie(cookie) => {
                Some(Event::Received(Received::NoTrigger(id)))
            }
            ToHost::Full { cookie } if self.is_own_cookie(cookie) => {
                if !self.is_refused {
                    tracing::warn!("{}", Error::TooManyHosts);
                }
                self.is_refused = true;
                self.attach_at = now + IDLE_REFRESH_INTERVAL;
                None
            }
            _ => None,
        }
    }

    fn is_own_cookie(&self, cookie: u64) -> bool {
        cookie == self.cookie || cookie == self.previous_cookie
    }

    fn on_packet(&mut self, now: Duration, stack: &[Id], data: &[u8]) -> Option<Event> {
        let (&id, rest) = stack.split_first()?;
        // Another host may have had this return path before, and its triggers may still lead here. So a packet counts
        // only if this host has a trigger with its prefix.
        let same_prefix = Id { suffix: 0, ..id }..=Id { suffix: u128::MAX, ..id };
        self.leases.range(same_prefix).next()?;

        self.busy_until = now + STAYS_BUSY_FOR;
        Some(Event::Received(Received::Packet { id, rest: rest.to_vec(), data: data.to_vec() }))
    }

    fn on_cookie(&mut self, now: Duration, cookie: u64, is_attached: bool, server: ServerInfo) {
        if cookie != self.cookie {
            self.previous_cookie = self.cookie;
            self.cookie = cookie;
        }
        if is_attached {
            self.is_refused = false;
        }

        let attaches = !is_attached && now >= self.attach_at;
        if attaches {
            self.attach_at = now + ATTACH_INTERVAL;
            self.request(Request::Attach(Proof::new(&self.key, cookie)), &[]);
        }

        // All triggers are inserted again if they belong on other servers, or have an old path.
        let is_new_epoch = self.server.is_none_or(|before| before.epoch != server.epoch);
        self.server = Some(server);
        if is_new_epoch || attaches {
            for lease in self.leases.values_mut() {
                lease.send_at = now;
                lease.renewal_delay = RETRY_INTERVAL;
            }
            self.send_leases(now);
        }
    }

    /// Only the first answer for a trigger is an event. A trigger whose renewal is refused is tried again.
    fn on_inserted(&mut self, now: Duration, id: Id, result: Result<(), Error>) -> Option<Event> {
        let lease = self.leases.get_mut(&id)?;
        lease.send_at = now + lease.renewal_delay;
        lease.renewal_delay = Backoff { min: RETRY_INTERVAL, max: RENEWAL_INTERVAL }.after(lease.renewal_delay);

        if lease.is_confirmed {
            if let Err(error) = result {
                tracing::warn!(?id, "a trigger is not renewed: {error}");
            }
            return None;
        }

        lease.is_confirmed = true;
        // The caller learns of a refused first insertion from the event, so that trigger is not tried again.
        if result.is_err() {
            self.leases.remove(&id);
        }
        Some(Event::Inserted(id, result))
    }

    /// Refreshes at once, because the server may be another one, or know another path.
    pub fn path_changed(&mut self) {
        self.refreshed_at = None;
    }

    fn refresh_due(&self) -> Duration {
        match self.refreshed_at {
            None => Duration::ZERO,
            Some(last) if last < self.busy_until => last + BUSY_REFRESH_INTERVAL,
            Some(last) => last + IDLE_REFRESH_INTERVAL,
        }
    }

    /// Time of the next [`poll`](Self::poll).
    pub fn due(&self) -> Duration {
        self.refresh_due().min(self.leases_at)
    }

    /// Queues the refresh and the insertions that are due.
    pub fn poll(&mut self, now: Duration) {
        if now >= self.refresh_due() {
            self.refreshed_at = Some(now);
            self.output.push(padded(&ToServer { cookie: self.cookie, request: Request::Refresh }, REFRESH_LEN));
        }
        if now >= self.leases_at {
            self.send_leases(now);
        }
    }

    /// Queues one batch of the insertions that are due.
    fn send_leases(&mut self, now: Duration) {
        // The oldest first, so that none starves while no server answers.
        let mut due: Vec<_> = self.leases.iter_mut().filter(|(_, lease)| lease.send_at <= now).collect();
        due.sort_by_key(|(_, lease)| lease.send_at);
        for (id, lease) in due.into_iter().take(INSERTIONS_PER_BATCH) {
            lease.send_at = now + RETRY_INTERVAL;
            let request = Request::Insert(*id, lease.target.clone());
            self.output.push(encode(&ToServer { cookie: self.cookie, request }, &[]));
        }

        let next = self.leases.values().map(|lease| lease.send_at).min();
        self.leases_at = next.map_or(Duration::MAX, |next| next.max(now + BATCH_PAUSE));
    }
}
