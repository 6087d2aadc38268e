//! The side of a router that faces its hosts: cookies, the querier, and limits.
//!
//! As an AMT relay does (RFC 7450 §4.2.1.2), the router keeps no state for a path, and sends it no more than it
//! receives from it, until the host there has returned a cookie. A host must go on returning new ones.

use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use dmux_kit::router::ReturnPath;
use ring::hmac;

use super::members::Members;
use super::rate::RateLimiter;
use crate::DropReason;
use crate::identity::{Proof, Sources};
use crate::igmp::{self, QUERY_INTERVAL_S};
use crate::ip::Packet;
use crate::membership::{Membership, SourceFilter};
use crate::message::{Request, ToHost, ToRouter, decode, encode, padded};
use crate::scope::{MAX_NAMED_GROUPS, Scope};

/// Maximum number of hosts, and of those behind one NAT.
const MAX_HOSTS: usize = 1 << 16;
pub const MAX_HOSTS_PER_ADDRESS: usize = 256;
/// Silence after which a host is forgotten, and its streams end.
const HOST_TIMEOUT: Duration = Duration::from_secs(10);
/// A cookie is valid in the period in which it was made, and in the next one.
const COOKIE_PERIOD_S: u64 = 30;
/// Limits, as the cost of one event and the burst: 100 attachments a second for an address, and 2,000 group records a
/// second for a host.
const ATTACHMENTS: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(4));
const RECORDS: (Duration, Duration) = (Duration::from_micros(500), Duration::from_secs(4));
/// Burst of a sender, which takes the key frames of a video.
const SENDING_BURST: Duration = Duration::from_millis(200);

/// Messages for hosts, each with the paths that get a copy.
pub type Messages = Vec<(Vec<ReturnPath>, Vec<u8>)>;

#[derive(Debug)]
struct Host {
    sources: Sources,
    scope: Scope,
    /// Its last valid cookie, which saves the HMAC for packets.
    cookie: u64,
    refreshed_at: Duration,
    membership: Membership,
    /// The highest sequence number of its reports.
    sequence: u64,
    query_at: Duration,
    /// Whether reports are missing. Each refresh is then answered with a query, until one arrives.
    lacks_reports: bool,
    records: RateLimiter,
    sending: RateLimiter,
    exceeded: Option<DropReason>,
}

/// The hosts behind one public address.
#[derive(Debug, Default)]
struct Address {
    hosts: usize,
    attachments: RateLimiter,
}

#[derive(Debug)]
pub struct Hosts {
    hosts: HashMap<ReturnPath, Host>,
    paths: HashMap<Ipv6Addr, ReturnPath>,
    /// Hosts on metalinks have no address.
    addresses: HashMap<Option<Ipv4Addr>, Address>,
    pub members: Members,
    secret: hmac::Key,
    pub instance: u32,
    /// Maximum sending rate of a host, bit/s.
    rate: u64,
}

impl Hosts {
    pub fn new(secret: [u8; 32], instance: u32, salt: u64, rate: u64) -> Self {
        Self {
            hosts: HashMap::new(),
            paths: HashMap::new(),
            addresses: HashMap::new(),
            members: Members::new(salt),
            secret: hmac::Key::new(hmac::HMAC_SHA256, &secret),
            instance,
            rate: rate.max(1),
        }
    }

    pub fn count(&self) -> usize {
        self.hosts.len()
    }

    /// Handles a host's message. Returns its packet, if it has one that may be forwarded.
    pub fn receive<'a>(
        &mut self,
        now: Duration,
        path: ReturnPath,
        message: &'a [u8],
        out: &mut Messages,
    ) -> Result<Option<Packet<'a>>, DropReason> {
        let (ToRouter { cookie, request }, payload) = decode(message)?;
        let mut answer = |answer: Vec<u8>| out.extend((answer.len() <= message.len()).then(|| (vec![path], answer)));
        let is_refresh = matches!(request, Request::Refresh { .. } | Request::Attach { .. });
        let is_cached = !is_refresh && self.hosts.get(&path).is_some_and(|host| host.cookie == cookie);
        let is_valid = is_cached || [0, 1].map(|age| self.cookie(now, age, path)).contains(&cookie);
        if is_valid && let Request::Attach { proof, scope } = &request {
            let attached = self.attach(now, path, cookie, proof, scope);
            if attached == Err(DropReason::TooManyHosts) {
                answer(encode(&ToHost::Full { cookie }, &[]));
            }
            attached?;
        }
        let next_cookie = (is_refresh || !is_cached).then(|| self.cookie(now, 0, path)).unwrap_or(cookie);
        let Some(host) = self.hosts.get_mut(&path).filter(|_| is_valid) else {
            answer(encode(&ToHost::Challenge { refused: cookie, cookie: next_cookie }, &[]));
            // Each host begins with such a refresh.
            return if is_refresh { Ok(None) } else { Err(DropReason::NotAttached) };
        };
        host.cookie = cookie;
        let result = match request {
            Request::Packet => host.admit(now, payload, self.rate).map(Some),
            Request::Report { sequence } => host.report(now, path, sequence, payload, &mut self.members).map(|()| None),
            Request::Refresh { .. } | Request::Attach { .. } => {
                let queries = host.refresh(now, path, &request, &mut self.members);
                let exceeded = host.exceeded.take();
                let instance = self.instance;
                let attached = ToHost::Attached { answered: cookie, cookie: next_cookie, instance, queries, exceeded };
                answer(padded(&attached, message.len()));
                return Ok(None);
            }
            Request::Detach => {
                self.detach(path);
                return Ok(None);
            }
        };
        if let Err(reason @ (DropReason::SendingRate | DropReason::JoinRate | DropReason::TooManyGroups)) = result {
            host.exceeded = Some(reason);
        }
        result
    }

    /// The cookie of a path, `age` periods ago.
    fn cookie(&self, now: Duration, age: u64, path: ReturnPath) -> u64 {
        let period = (now.as_secs() / COOKIE_PERIOD_S).wrapping_sub(age);
        let tag = hmac::sign(&self.secret, &[&period.to_be_bytes()[..], &path.0].concat());
        tag.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes)
    }

    fn attach(
        &mut self,
        now: Duration,
        path: ReturnPath,
        cookie: u64,
        proof: &Proof,
        scope: &Scope,
    ) -> Result<(), DropReason> {
        if self.addresses.len() >= MAX_HOSTS && !self.addresses.contains_key(&path.address()) {
            return Err(DropReason::TooManyHosts);
        }
        if !self.addresses.entry(path.address()).or_default().attachments.admits(now, ATTACHMENTS.0, ATTACHMENTS.1) {
            return Err(DropReason::JoinRate);
        }
        if scope.named.len() > MAX_NAMED_GROUPS {
            return Err(DropReason::Malformed);
        }
        let sources = proof.verify(cookie).ok_or(DropReason::ForgedSource)?;
        if self.hosts.get(&path).is_some_and(|host| host.sources == sources && host.scope == *scope) {
            return Ok(());
        }
        // The host has moved, or a NAT has given it the port of another one.
        for old in self.paths.get(&sources.ipv6).copied().into_iter().chain([path]) {
            self.detach(old);
        }
        let address = self.addresses.entry(path.address()).or_default();
        if self.hosts.len() >= MAX_HOSTS || path.address().is_some() && address.hosts >= MAX_HOSTS_PER_ADDRESS {
            return Err(DropReason::TooManyHosts);
        }
        address.hosts += 1;
        self.paths.insert(sources.ipv6, path);
        let host = Host {
            sources,
            scope: scope.clone(),
            cookie,
            refreshed_at: now,
            membership: Membership::default(),
            sequence: 0,
            query_at: now,
            lacks_reports: true,
            records: RateLimiter::default(),
            sending: RateLimiter::default(),
            exceeded: None,
        };
        self.hosts.insert(path, host);
        Ok(())
    }

    fn detach(&mut self, path: ReturnPath) {
        let Some(host) = self.hosts.remove(&path) else { return };
        self.paths.remove(&host.sources.ipv6);
        self.addresses.entry(path.address()).and_modify(|address| address.hosts -= 1);
        for (group, _) in host.membership.groups() {
            self.members.set(path, group, SourceFilter::default());
        }
    }

    /// Forgets silent hosts.
    pub fn expire(&mut self, now: Duration) {
        let silent = self.hosts.iter().filter(|(_, host)| now >= host.refreshed_at + HOST_TIMEOUT);
        for path in silent.map(|(path, _)| *path).collect::<Vec<_>>() {
            self.detach(path);
        }
        self.addresses.retain(|_, address| address.hosts > 0 || !address.attachments.is_full(now));
    }
}

impl Host {
    fn admit<'a>(&mut self, now: Duration, bytes: &'a [u8], rate: u64) -> Result<Packet<'a>, DropReason> {
        let packet = Packet::parse(bytes).filter(|packet| !igmp::is_control(packet)).ok_or(DropReason::Malformed)?;
        self.scope.check(packet.destination)?;
        if !self.sources.contains(packet.source) {
            return Err(DropReason::ForgedSource);
        }
        // Short packets cost the network as much as longer ones.
        const MIN_COST_BYTES: usize = 256;
        let cost = Duration::from_secs(8 * bytes.len().max(MIN_COST_BYTES) as u64).div_f64(rate as f64);
        if self.sending.admits(now, cost, SENDING_BURST) { Ok(packet) } else { Err(DropReason::SendingRate) }
    }

    fn report(
        &mut self,
        now: Duration,
        path: ReturnPath,
        sequence: u64,
        bytes: &[u8],
        members: &mut Members,
    ) -> Result<(), DropReason> {
        let records = igmp::records(&Packet::parse(bytes).filter(igmp::is_control).ok_or(DropReason::Malformed)?)?;
        if !self.records.admits(now, RECORDS.0 * records.len().max(1) as u32, RECORDS.1) {
            return Err(DropReason::JoinRate);
        }
        self.lacks_reports = false;
        self.expect_reports(now, sequence.saturating_sub(1));
        self.sequence = self.sequence.max(sequence);
        let apply = |record: &igmp::Record| match self.scope.check(record.group) {
            // Kernels report local groups together with the others.
            Err(DropReason::LocalScope) => Ok(()),
            checked => {
                checked?;
                if let Some(wanted) = self.membership.apply(record, sequence, members.room())? {
                    members.set(path, record.group, wanted);
                }
                Ok(())
            }
        };
        records.iter().map(apply).fold(Ok(()), Result::and)
    }

    /// Queries the host at its next refresh if a report up to this sequence number is missing.
    fn expect_reports(&mut self, now: Duration, sequence: u64) {
        if sequence > self.sequence {
            self.sequence = sequence;
            self.query_at = now;
            self.lacks_reports = true;
        }
    }

    /// Returns whether to query the host.
    fn refresh(&mut self, now: Duration, path: ReturnPath, request: &Request, members: &mut Members) -> bool {
        self.refreshed_at = now;
        if let Request::Refresh { sequence } = request {
            self.expect_reports(now, *sequence);
        }
        if now < self.query_at {
            return false;
        }
        self.query_at = now + Duration::from_secs(if self.lacks_reports { 0 } else { QUERY_INTERVAL_S.into() });
        for group in self.membership.queried() {
            members.set(path, group, SourceFilter::default());
        }
        true
    }
}
