//! The hosts that are attached to a router. FRM's router and i3's server keep their state of each host in
//! [`Attachments`].
//!
//! A host is known by its return *path*, which may be forged. A *cookie* is an HMAC of the path and the time, so only a
//! host that receives on the path can return it. As an AMT relay does (RFC 7450 §4.2.1.2), a router keeps no state for
//! a path, and sends it no more than it receives from it, until the host there has returned a cookie. The host must go
//! on returning new cookies, in its *refreshes*.
//!
//! ```text
//!  unknown ── valid cookie: `count_attempt`, the protocol's own checks, `insert` ──▶ attached ◀─┐ `refresh`
//!     ▲                                                                                │  └─────┘
//!     └─────────────────── `remove`, or `expire` after 10 s without a refresh ─────────┘
//! ```

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_kit::router::ReturnPath;
use dmux_mechanisms::{Cookies, RateLimiter};

/// Maximum number of hosts.
const MAX_HOSTS: usize = 1 << 16;
/// Maximum number of hosts behind one public address, such as that of a NAT.
pub const MAX_HOSTS_PER_ADDRESS: usize = 256;
/// Silence after which a host is forgotten.
const HOST_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which silent hosts are looked for.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// A rate limiter counts in time: each attempt to attach costs 10 ms, which allows 100 a second for each address. The
/// allowance of 4 s may be used at once.
const ATTACHMENT_COST: Duration = Duration::from_millis(10);
const ATTACHMENT_BURST: Duration = Duration::from_secs(4);
/// A host may send the data of this much time at once, which is enough for the key frame of a video.
const SENDING_BURST: Duration = Duration::from_millis(200);
/// Short packets cost the network as much as those of this length.
const MIN_COST_BYTES: usize = 256;

/// Messages for hosts, each with the paths that get a copy.
pub type Messages = Vec<(Vec<ReturnPath>, Vec<u8>)>;

/// Reason why a host is not attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    TooManyHosts,
    TooFrequent,
}

/// A host, with the protocol's `state` of it.
#[derive(Debug)]
pub struct Attachment<State> {
    pub state: State,
    /// The cookie of its last refresh, which saves the HMAC for packets.
    cookie: u64,
    refreshed_at: Duration,
    sending: RateLimiter,
}

impl<State> Attachment<State> {
    /// Whether the host may send a packet of this length, at a rate in bit/s. If so, the packet is counted.
    pub fn admits_packet(&mut self, now: Duration, length: usize, rate: u64) -> bool {
        // The cost is the time that the packet takes at that rate.
        let bits = 8 * length.max(MIN_COST_BYTES) as u64;
        let cost = Duration::from_nanos(1_000_000_000 * bits / rate.max(1));
        self.sending.admits(now, cost, SENDING_BURST)
    }
}

/// The hosts behind one public address.
#[derive(Debug, Default)]
struct Address {
    hosts: usize,
    attachments: RateLimiter,
}

/// The attached hosts, by their return paths.
#[derive(Debug)]
pub struct Attachments<State> {
    hosts: HashMap<ReturnPath, Attachment<State>>,
    /// By the hosts' public addresses. `None` stands for all hosts on metalinks, which are virtual links on a gateway's
    /// own LAN and have no IP address.
    addresses: HashMap<Option<Ipv4Addr>, Address>,
    cookies: Cookies<8>,
    /// Time of the next search for silent hosts.
    expire_at: Duration,
}

impl<State> Attachments<State> {
    /// `secret` is the key of the cookies.
    pub fn new(secret: [u8; 32]) -> Self {
        let cookies = Cookies::new(&secret);
        Self { hosts: HashMap::new(), addresses: HashMap::new(), cookies, expire_at: Duration::ZERO }
    }

    pub fn count(&self) -> usize {
        self.hosts.len()
    }

    /// The current cookie of a path.
    pub fn cookie(&self, now: Duration, path: ReturnPath) -> u64 {
        u64::from_be_bytes(self.cookies.make(now, &path.0))
    }

    /// Whether this is a recent cookie of the path.
    pub fn is_valid_cookie(&self, now: Duration, path: ReturnPath, cookie: u64) -> bool {
        self.cookies.check(now, &path.0, &cookie.to_be_bytes())
    }

    /// The host at a path, if the cookie is its own.
    pub fn get(&mut self, now: Duration, path: ReturnPath, cookie: u64) -> Option<&mut Attachment<State>> {
        let is_own = self.hosts.get(&path)?.cookie == cookie || self.is_valid_cookie(now, path, cookie);
        if is_own { self.hosts.get_mut(&path) } else { None }
    }

    /// As [`get`](Self::get) for a recent cookie, which keeps the host attached.
    pub fn refresh(&mut self, now: Duration, path: ReturnPath, cookie: u64) -> Option<&mut Attachment<State>> {
        if !self.is_valid_cookie(now, path, cookie) {
            return None;
        }
        let host = self.hosts.get_mut(&path)?;
        host.cookie = cookie;
        host.refreshed_at = now;
        Some(host)
    }

    /// Counts an attempt to attach against the rate limit of the host's address. Call it for a valid cookie, and before
    /// costly checks such as that of a signature.
    pub fn count_attempt(&mut self, now: Duration, path: ReturnPath) -> Result<(), Refusal> {
        if self.addresses.len() >= MAX_HOSTS && !self.addresses.contains_key(&path.address()) {
            return Err(Refusal::TooManyHosts);
        }
        let attachments = &mut self.addresses.entry(path.address()).or_default().attachments;
        if attachments.admits(now, ATTACHMENT_COST, ATTACHMENT_BURST) { Ok(()) } else { Err(Refusal::TooFrequent) }
    }

    /// Attaches a host at a path that has none.
    pub fn insert(&mut self, now: Duration, path: ReturnPath, cookie: u64, state: State) -> Result<(), Refusal> {
        let address = self.addresses.entry(path.address()).or_default();
        let is_address_full = path.address().is_some() && address.hosts >= MAX_HOSTS_PER_ADDRESS;
        if self.hosts.len() >= MAX_HOSTS || is_address_full {
            return Err(Refusal::TooManyHosts);
        }
        address.hosts += 1;
        self.hosts.insert(path, Attachment { state, cookie, refreshed_at: now, sending: RateLimiter::default() });
        Ok(())
    }

    /// Detaches the host at a path, and returns its state.
    pub fn remove(&mut self, path: ReturnPath) -> Option<State> {
        let host = self.hosts.remove(&path)?;
        self.addresses.entry(path.address()).and_modify(|address| address.hosts -= 1);
        Some(host.state)
    }

    /// Removes the hosts that have timed out, and returns them.
    pub fn expire(&mut self, now: Duration) -> Vec<(ReturnPath, State)> {
        if now < self.expire_at {
            return Vec::new();
        }
        self.expire_at = now + EXPIRY_INTERVAL;

        // An address without hosts is kept until its rate limiter has recovered.
        self.addresses.retain(|_, address| address.hosts > 0 || !address.attachments.is_full(now));

        let timed_out = self.hosts.iter().filter(|(_, host)| now >= host.refreshed_at + HOST_TIMEOUT);
        let paths: Vec<_> = timed_out.map(|(path, _)| *path).collect();
        paths.into_iter().filter_map(|path| Some((path, self.remove(path)?))).collect()
    }
}
