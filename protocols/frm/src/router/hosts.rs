//! The side of a router that faces its hosts: their attachments, the querier, and limits.

use std::collections::HashMap;
use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_kit::router::ReturnPath;
use dmux_mechanisms::RateLimiter;
use dmux_overlay::encoding::{decode, encode, padded};
use dmux_overlay::hosts::{Attachments, Messages, Refusal};

use super::members::Members;
use crate::DropReason;
use crate::identity::{Proof, Sources};
use crate::igmp::{self, QUERY_INTERVAL_S};
use crate::ip::Packet;
use crate::membership::{Membership, SourceFilter};
use crate::message::{Request, ToHost, ToRouter};
use crate::scope::{MAX_NAMED_GROUPS, Scope};

/// 2,000 group records a second for each host, and their burst.
const RECORD_COST: Duration = Duration::from_micros(500);
const RECORD_BURST: Duration = Duration::from_secs(4);

#[derive(Debug)]
struct Host {
    sources: Sources,
    scope: Scope,
    membership: Membership,
    /// The highest sequence number of its reports.
    sequence: u64,
    query_at: Duration,
    /// Whether reports are missing. Each refresh is then answered with a query, until one arrives.
    lacks_reports: bool,
    records: RateLimiter,
    exceeded: Option<DropReason>,
}

#[derive(Debug)]
pub struct Hosts {
    attached: Attachments<Host>,
    paths: HashMap<Ipv6Addr, ReturnPath>,
    pub members: Members,
    pub instance: u32,
    /// Maximum sending rate of a host, bit/s.
    rate: u64,
    pub output: Messages,
}

impl Hosts {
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
            && self.attached.is_valid(now, path, cookie)
        {
            let attached = self.attach(now, path, cookie, proof, scope);
            if attached == Err(DropReason::TooManyHosts) {
                self.answer(path, message, encode(&ToHost::Full { cookie }, &[]));
            }
            attached?;
        }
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
            Request::Packet if !attachment.may_send(now, payload.len(), self.rate) => Err(DropReason::SendingRate),
            Request::Packet => attachment.state.check(payload).map(Some),
            Request::Report { sequence } => {
                attachment.state.report(now, path, sequence, payload, &mut self.members).map(|()| None)
            }
            Request::Refresh { .. } | Request::Attach { .. } => {
                let queries = attachment.state.refresh(now, path, &request, &mut self.members);
                let exceeded = attachment.state.exceeded.take();
                let next = self.attached.cookie(now, path);
                let attached =
                    ToHost::Attached { answered: cookie, cookie: next, instance: self.instance, queries, exceeded };
                self.answer(path, message, padded(&attached, message.len()));
                return Ok(None);
            }
            Request::Detach => {
                self.detach(path);
                return Ok(None);
            }
        };
        if let Err(reason @ (DropReason::SendingRate | DropReason::JoinRate | DropReason::TooManyGroups)) = result {
            attachment.state.exceeded = Some(reason);
        }
        result
    }

    /// Sends an answer, unless it is longer than its request.
    fn answer(&mut self, path: ReturnPath, request: &[u8], answer: Vec<u8>) {
        self.output.extend((answer.len() <= request.len()).then(|| (vec![path], answer)));
    }

    fn attach(
        &mut self,
        now: Duration,
        path: ReturnPath,
        cookie: u64,
        proof: &Proof,
        scope: &Scope,
    ) -> Result<(), DropReason> {
        let reason =
            |refusal| if refusal == Refusal::TooFrequent { DropReason::JoinRate } else { DropReason::TooManyHosts };
        self.attached.admit(now, path).map_err(reason)?;
        if scope.named.len() > MAX_NAMED_GROUPS {
            return Err(DropReason::Malformed);
        }
        let sources = proof.verify(cookie).ok_or(DropReason::ForgedSource)?;
        let known = self.attached.get(now, path, cookie);
        if known.is_some_and(|host| host.state.sources == sources && host.state.scope == *scope) {
            return Ok(());
        }
        // The host has moved, or a NAT has given it the port of another one.
        for old in self.paths.get(&sources.ipv6).copied().into_iter().chain([path]) {
            self.detach(old);
        }
        let host = Host {
            sources,
            scope: scope.clone(),
            membership: Membership::default(),
            sequence: 0,
            query_at: now,
            lacks_reports: true,
            records: RateLimiter::default(),
            exceeded: None,
        };
        self.attached.insert(now, path, cookie, host).map_err(reason)?;
        self.paths.insert(sources.ipv6, path);
        Ok(())
    }

    fn detach(&mut self, path: ReturnPath) {
        if let Some(host) = self.attached.remove(path) {
            self.forget(path, &host);
        }
    }

    /// Ends the streams of silent hosts.
    pub fn expire(&mut self, now: Duration) {
        self.attached.expire(now).into_iter().for_each(|(path, host)| self.forget(path, &host));
    }

    fn forget(&mut self, path: ReturnPath, host: &Host) {
        self.paths.remove(&host.sources.ipv6);
        for (group, _) in host.membership.groups() {
            self.members.set(path, group, SourceFilter::default());
        }
    }
}

impl Host {
    fn check<'a>(&self, bytes: &'a [u8]) -> Result<Packet<'a>, DropReason> {
        let packet = Packet::parse(bytes).filter(|packet| !igmp::is_control(packet)).ok_or(DropReason::Malformed)?;
        self.scope.check(packet.destination)?;
        if self.sources.contains(packet.source) { Ok(packet) } else { Err(DropReason::ForgedSource) }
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
        if !self.records.admits(now, RECORD_COST * records.len().max(1) as u32, RECORD_BURST) {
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
