//! A host's attachment to its nearest server, and the leases of its triggers. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_mechanisms::Backoff;
use dmux_overlay::encoding::{decode, encode, padded};
use ed25519_dalek::SigningKey;

use crate::id::Id;
use crate::message::{Error, MAX_TRIGGERS, Proof, REFRESH_LEN, Request, Target, ToHost, ToServer, check};

/// Interval of refreshes, from which the servers learn a new path. It is short for a while after the start and after each
/// packet, so that a running connection pauses briefly.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const BUSY_TIME: Duration = Duration::from_secs(3);
/// Minimum interval of attachments, because each packet under way causes a challenge.
const ATTACH_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which a trigger is renewed, a third of its lease, and at which it is repeated without an answer.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Insertions that are sent together, and the pause after so many. They stay below the servers' limit.
const BATCH: usize = 64;
const BATCH_PAUSE: Duration = Duration::from_millis(20);

/// A message for the program.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Received {
    /// A packet for one of the host's triggers. A service in a chain sends its result to `rest`.
    Packet { id: Id, rest: Vec<Id>, data: Vec<u8> },
    /// A packet of this host has found no trigger for this identifier.
    NoTrigger(Id),
}

#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    Received(Received),
    Inserted(Id, Result<(), Error>),
}

#[derive(Debug)]
struct Lease {
    target: Target,
    send_at: Duration,
    /// Time from an answer to the next renewal. It begins anew after a change of the servers and doubles, because an answer
    /// may be that to an insertion before the change.
    interval: Duration,
    is_confirmed: bool,
}

#[derive(Debug)]
pub struct Client {
    key: SigningKey,
    /// The cookie for requests, and the one before it.
    cookies: [u64; 2],
    /// The locator and the epoch of the server, once one has answered.
    ring: Option<(u32, u32)>,
    /// Whether the server has refused this host.
    is_refused: bool,
    refreshed_at: Option<Duration>,
    attach_at: Duration,
    busy_until: Duration,
    leases: BTreeMap<Id, Lease>,
    /// No lease is due before this time.
    leases_at: Duration,
    pub output: Vec<Vec<u8>>,
}

impl Client {
    /// `nonce` must be random.
    pub fn new(key: SigningKey, nonce: u64) -> Self {
        Self {
            key,
            cookies: [nonce; 2],
            ring: None,
            is_refused: false,
            refreshed_at: None,
            attach_at: Duration::ZERO,
            busy_until: BUSY_TIME,
            leases: BTreeMap::new(),
            leases_at: Duration::MAX,
            output: Vec::new(),
        }
    }

    /// The first bits of identifiers that the nearest server has itself. `None` until one has answered.
    pub fn locator(&self) -> Option<u32> {
        self.ring.map(|(locator, _)| locator)
    }

    pub fn send(&mut self, now: Duration, stack: &[Id], data: &[u8]) -> Result<(), Error> {
        check(stack, data)?;
        self.busy_until = now + BUSY_TIME;
        self.request(Request::Send(stack.to_vec()), data);
        Ok(())
    }

    /// Inserts a trigger, and keeps it until [`remove`](Self::remove). [`Event::Inserted`] has the result.
    pub fn insert(&mut self, now: Duration, id: Id, target: Target) -> Result<(), Error> {
        if let Target::Stack(ids) = &target {
            check(ids, &[])?;
        }
        if self.leases.len() >= MAX_TRIGGERS && !self.leases.contains_key(&id) {
            return Err(Error::TooManyTriggers);
        }
        // At once, so that it precedes the packets that ask for answers to it.
        self.request(Request::Insert(id, target.clone()), &[]);
        self.leases.insert(
            id,
            Lease { target, send_at: now + RETRY_INTERVAL, interval: RENEWAL_INTERVAL, is_confirmed: false },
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

    pub fn remove_all(&mut self) {
        self.leases.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.remove(id));
    }

    fn request(&mut self, request: Request, payload: &[u8]) {
        self.output.push(encode(&ToServer { cookie: self.cookies[0], request }, payload));
    }

    /// Handles a message that has come through the tunnel.
    pub fn receive(&mut self, now: Duration, message: &[u8]) -> Option<Event> {
        match decode(message).ok()? {
            (ToHost::Packet(stack), data) => {
                let (&id, rest) = stack.split_first()?;
                // The path's last user may have left triggers.
                self.leases.range(Id { suffix: 0, ..id }..=Id { suffix: u128::MAX, ..id }).next()?;
                self.busy_until = now + BUSY_TIME;
                Some(Event::Received(Received::Packet { id, rest: rest.to_vec(), data: data.to_vec() }))
            }
            (ToHost::Cookie { cookie, next, is_attached, locator, epoch }, _) if self.cookies.contains(&cookie) => {
                if next != self.cookies[0] {
                    self.cookies = [next, self.cookies[0]];
                }
                self.is_refused &= !is_attached;
                let attaches = !is_attached && now >= self.attach_at;
                if attaches {
                    self.attach_at = now + ATTACH_INTERVAL;
                    self.request(Request::Attach(Proof::new(&self.key, next)), &[]);
                }
                // The triggers have an old path, or belong on other servers.
                if self.ring.replace((locator, epoch)).is_none_or(|(_, before)| before != epoch) || attaches {
                    for lease in self.leases.values_mut() {
                        lease.send_at = now;
                        lease.interval = RETRY_INTERVAL;
                    }
                    self.send_leases(now);
                }
                None
            }
            (ToHost::Inserted { cookie, id, result }, _) if self.cookies.contains(&cookie) => {
                let lease = self.leases.get_mut(&id)?;
                lease.send_at = now + lease.interval;
                lease.interval = Backoff { min: RETRY_INTERVAL, max: RENEWAL_INTERVAL }.after(lease.interval);
                let is_renewal = std::mem::replace(&mut lease.is_confirmed, true);
                match result {
                    Err(error) if is_renewal => tracing::warn!(?id, "a trigger is not renewed: {error}"),
                    Err(_) => drop(self.leases.remove(&id)),
                    Ok(()) => {}
                }
                (!is_renewal).then_some(Event::Inserted(id, result))
            }
            (ToHost::NoTrigger { cookie, id }, _) if self.cookies.contains(&cookie) => {
                Some(Event::Received(Received::NoTrigger(id)))
            }
            (ToHost::Full { cookie }, _) if self.cookies.contains(&cookie) => {
                if !std::mem::replace(&mut self.is_refused, true) {
                    tracing::warn!("{}", Error::TooManyHosts);
                }
                self.attach_at = now + IDLE_INTERVAL;
                None
            }
            _ => None,
        }
    }

    /// Refreshes at once, because the server may be another one, or know another path.
    pub fn path_changed(&mut self) {
        self.refreshed_at = None;
    }

    fn refresh_due(&self) -> Duration {
        let interval = |at| if at < self.busy_until { BUSY_INTERVAL } else { IDLE_INTERVAL };
        self.refreshed_at.map_or(Duration::ZERO, |at| at + interval(at))
    }

    /// Time of the next [`poll`](Self::poll).
    pub fn due(&self) -> Duration {
        self.refresh_due().min(self.leases_at)
    }

    pub fn poll(&mut self, now: Duration) {
        if now >= self.refresh_due() {
            self.refreshed_at = Some(now);
            self.output.push(padded(&ToServer { cookie: self.cookies[0], request: Request::Refresh }, REFRESH_LEN));
        }
        if now >= self.leases_at {
            self.send_leases(now);
        }
    }

    fn send_leases(&mut self, now: Duration) {
        // The oldest first, so that none starves while no server answers.
        let mut due: Vec<_> = self.leases.iter_mut().filter(|(_, lease)| lease.send_at <= now).collect();
        due.sort_by_key(|(_, lease)| lease.send_at);
        for (id, lease) in due.into_iter().take(BATCH) {
            lease.send_at = now + RETRY_INTERVAL;
            let request = Request::Insert(*id, lease.target.clone());
            self.output.push(encode(&ToServer { cookie: self.cookies[0], request }, &[]));
        }
        let next = self.leases.values().map(|lease| lease.send_at).min();
        self.leases_at = next.map_or(Duration::MAX, |next| next.max(now + BATCH_PAUSE));
    }
}
