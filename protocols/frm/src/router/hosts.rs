//! The side of a multicast router that faces its hosts: their attachments, their reports of IGMP or MLD, and limits.
//! `Router` passes each message of a host to [`Hosts::receive`].
//!
//! A host is known by its return *path*, the address at which the router reaches it. The path may be forged, so the
//! router answers an unknown host with a *challenge*, which has a *cookie* for that path. The host *attaches* by
//! signing the cookie. Afterwards it sends a *refresh* each second.
//!
//! The answer to a refresh may ask the host to query its kernel, which then reports all its groups. That happens every
//! 10 s, and at once when the numbers of the reports show that one was lost.

use std::collections::HashMap;
use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_kit::router::ReturnPath;
use dmux_mechanisms::RateLimiter;
use dmux_overlay::encoding::{decode, encode, padded};
use dmux_overlay::hosts::{Attachments, Messages, Refusal};

use super::members::Members;
use crate::DropReason;
use crate::identity::{Proof, SourceAddresses};
use crate::igmp::{self, QUERY_INTERVAL_S};
use crate::ip::Packet;
use crate::membership::Membership;
use crate::message::{Request, ToHost, ToRouter};
use crate::scope::{MAX_NAMED_GROUPS, Scope};

/// A rate limiter counts in time: each group record of a report costs 0.5 ms, which allows 2,000 a second for each
/// host. The allowance of 4 s may be used at once.
const RECORD_COST: Duration = Duration::from_micros(500);
const RECORD_BURST: Duration = Duration::from_secs(4);

/// An attached host.
#[derive(Debug)]
struct Host {
    /// The only source addresses that it may send from. They are derived from the key that has signed its cookie.
    addresses: SourceAddresses,
    /// The groups that it passes through its tunnel.
    scope: Scope,
    membership: Membership,
    /// The highest sequence number of its reports.
    sequence: u64,
    /// The first refresh after this time is answered with a query.
    query_at: Duration,
    /// Whether reports are missing, as they are after attaching. Each refresh is then answered with a query, until a
    /// report arrives. A host that has joined no tunnelled group sends none, so it is queried each second.
    lacks_reports: bool,
    /// Limits the rate of its joins and leaves.
    records: RateLimiter,
    /// The limit that it has exceeded, for the next answer.
    exceeded: Option<DropReason>,
}

/// The hosts of this router, and the members of each group.
#[derive(Debug)]
pub struct Hosts {
    attached: Attachments<Host>,
    /// The path of each host, by its IPv6 source address.
    paths: HashMap<Ipv6Addr, ReturnPath>,
    pub members: Members,
    /// A random number, by which hosts tell this process from other routers.
    pub instance: u32,
    /// Maximum sending rate of a host, bit/s.
    rate: u64,
    pub output: Messages,
}

impl Hosts {
    /// `secret` is the key of the cookies, and `salt` that of the group filter.
    pub fn new(secret: [u8; 32], instance: u32, salt: u64, rate: u64) -> Self {
        let attached = Attachments::new(secret);
        Self { attached, paths: HashMap::new(), members: Members::new(salt), instance, rate, output: Messages::new() }
    }

    pub fn count(&self) -> usize {
        self.attached.count()
    }

    /// Handles a host's message. Returns its packet, if it has one that may be forwarded.
    pub fn receive<'a>(
        &mut self,
        now: Duration,
        path: ReturnPath,
        message: &'a [u8],
    ) -> Result<Option<Packet<'a>>, DropReason> {
        let (ToRouter { cookie, request }, payload) = decode(message)?;
        if let Request::Attach { proof, scope } = &request
            && self.attached.is_valid_cookie(now, path, cookie)
        {
            let attached = self.attach(now, path, cookie, proof, scope);
            if attached == Err(DropReason::TooManyHosts) {
                self.answer(path, message, encode(&ToHost::Full { cookie }, &[]));
            }
            attached?;
        }

        // Only refreshes keep a host attached, and they need a recent cookie. An `Attach` goes on as a refresh. Other
        // messages may also have the cookie of the last refresh, however old it is.
        let is_refresh = matches!(request, Request::Refresh { .. } | Request::Attach { .. });
        let found =
            if is_refresh { self.attached.refresh(now, path, cookie) } else { self.attached.get(now, path, cookie) };
        let Some(attachment) = found else {
            let challenge = ToHost::Challenge { refused: cookie, cookie: self.attached.cookie(now, path) };
            self.answer(path, message, encode(&challenge, &[]));
            // Each host begins with such a refresh.
            return if is_refresh { Ok(None) } else { Err(DropReason::NotAttached) };
        };

        let result = match request {
            Request::Packet if !attachment.admits_packet(now, payload.len(), self.rate) => Err(DropReason::SendingRate),
            Request::Packet => attachment.state.parse_packet(payload).map(Some),
            Request::Report { sequence } => {
                attachment.state.apply_report(now, path, sequence, payload, &mut self.members).map(|()| None)
            }
            Request::Refresh { .. } | Request::Attach { .. } => {
                let queries = attachment.state.query_if_due(now, path, &request, &mut self.members);
                let exceeded = attachment.state.exceeded.take();
                let next = self.attached.cookie(now, path);
                let attached =
                    ToHost::Attached { answered: cookie, cookie: next, instance: self.instance, queries, exceeded };
                // The answer is as long as the refresh, so a host can probe the path's MTU with a long one.
                self.answer(path, message, padded(&attached, message.len()));
                return Ok(None);
            }
            Request::Detach => {
                self.detach(path);
                return Ok(None);
            }
        };

        // The host learns of an exceeded limit from the next answer.
        if let Err(reason @ (DropReason::SendingRate | DropReason::JoinRate | DropReason::TooManyGroups)) = result {
            attachment.state.exceeded = Some(reason);
        }
        result
    }

    /// Sends an answer, unless it is longer than its request: the path may be forged, and the router must not amplify.
    fn answer(&mut self, path: ReturnPath, request: &[u8], answer: Vec<u8>) {
        if answer.len() <= request.len() {
            self.output.push((vec![path], answer));
        }
    }

    /// Attaches a host whose cookie is valid. A repeated request changes nothing.
    fn attach(
        &mut self,
        now: Duration,
        path: ReturnPath,
        cookie: u64,
        proof: &Proof,
        scope: &Scope,
    ) -> Result<(), DropReason> {
        // The rate of attempts is limited first, because checking a signature is costly.
        self.attached.count_attempt(now, path).map_err(drop_reason)?;
        if scope.named.len() > MAX_NAMED_GROUPS {
            return Err(DropReason::Malformed);
        }
        // The proof is the host's public key with its signature of the cookie. The key determines the addresses.
        let addresses = proof.verify(cookie).ok_or(DropReason::ForgedSource)?;

        let known = self.attached.get(now, path, cookie);
        if known.is_some_and(|host| host.state.addresses == addresses && host.state.scope == *scope) {
            return Ok(());
        }

        // The host may have moved here, and a NAT may have given it the port of another host.
        if let Some(&old_path) = self.paths.get(&addresses.ipv6) {
            self.detach(old_path);
        }
        self.detach(path);

        self.attached.insert(now, path, cookie, Host::new(now, addresses, scope.clone())).map_err(drop_reason)?;
        self.paths.insert(addresses.ipv6, path);
        Ok(())
    }

    fn detach(&mut self, path: ReturnPath) {
        if let Some(host) = self.attached.remove(path) {
            self.forget(path, &host);
        }
    }

    /// Detaches the hosts that have timed out.
    pub fn expire(&mut self, now: Duration) {
        for (path, host) in self.attached.expire(now) {
            self.forget(path, &host);
        }
    }

    /// Lets a detached host leave all its groups.
    fn forget(&mut self, path: ReturnPath, host: &Host) {
        self.paths.remove(&host.addresses.ipv6);
        for (group, _) in host.membership.groups() {
            self.members.leave(path, group);
        }
    }
}

fn drop_reason(refusal: Refusal) -> DropReason {
    match refusal {
        Refusal::TooFrequent => DropReason::JoinRate,
        Refusal::TooManyHosts => DropReason::TooManyHosts,
    }
}

impl Host {
    fn new(now: Duration, addresses: SourceAddresses, scope: Scope) -> Self {
        Self {
            addresses,
            scope,
            membership: Membership::default(),
            sequence: 0,
            query_at: now,
            lacks_reports: true,
            records: RateLimiter::default(),
            exceeded: None,
        }
    }

    /// Parses a packet of this host, and checks its group and its source address.
    fn parse_packet<'a>(&self, bytes: &'a [u8]) -> Result<Packet<'a>, DropReason> {
        let packet = Packet::parse(bytes).filter(|packet| !igmp::is_control(packet)).ok_or(DropReason::Malformed)?;
        self.scope.check(packet.destination)?;
        if self.addresses.contains(packet.source) { Ok(packet) } else { Err(DropReason::ForgedSource) }
    }

    /// Applies the report with this sequence number.
    fn apply_report(
        &mut self,
        now: Duration,
        path: ReturnPath,
        sequence: u64,
        bytes: &[u8],
        members: &mut Members,
    ) -> Result<(), DropReason> {
        let packet = Packet::parse(bytes).filter(igmp::is_control).ok_or(DropReason::Malformed)?;
        let records = igmp::records(&packet)?;
        // An empty report costs as much as one record.
        let cost = RECORD_COST * records.len().max(1) as u32;
        if !self.records.admits(now, cost, RECORD_BURST) {
            return Err(DropReason::JoinRate);
        }

        // Reports are numbered from 1. If the one before this has not arrived, `lacks_reports` is set again.
        self.lacks_reports = false;
        self.note_missing_reports(now, sequence.saturating_sub(1));
        self.sequence = self.sequence.max(sequence);

        // All records are applied, and the first error counts.
        let mut result = Ok(());
        for record in &records {
            result = result.and(self.apply_record(path, record, sequence, members));
        }
        result
    }

    /// Applies one record of a report to the host, and to the members of its group.
    fn apply_record(
        &mut self,
        path: ReturnPath,
        record: &igmp::Record,
        sequence: u64,
        members: &mut Members,
    ) -> Result<(), DropReason> {
        match self.scope.check(record.group) {
            // Kernels report the groups that stay on the host's LAN together with the tunnelled ones.
            Err(DropReason::LocalScope) => return Ok(()),
            checked => checked?,
        }
        if let Some(wanted) = self.membership.apply(record, sequence, members.room())? {
            members.set(path, record.group, wanted);
        }
        Ok(())
    }

    /// Queries the host at its next refresh if a report up to this sequence number is missing.
    fn note_missing_reports(&mut self, now: Duration, sequence: u64) {
        if sequence > self.sequence {
            self.sequence = sequence;
            self.query_at = now;
            self.lacks_reports = true;
        }
    }

    /// Handles a refresh, and returns whether its answer is to be a query. With each query, the host leaves the groups
    /// that it has not reported for several queries.
    fn query_if_due(&mut self, now: Duration, path: ReturnPath, request: &Request, members: &mut Members) -> bool {
        if let Request::Refresh { sequence } = request {
            self.note_missing_reports(now, *sequence);
        }
        if now < self.query_at {
            return false;
        }

        self.query_at = if self.lacks_reports { now } else { now + Duration::from_secs(QUERY_INTERVAL_S.into()) };
        for group in self.membership.age_by_one_query() {
            members.leave(path, group);
        }
        true
    }
}
