//! The `Join` request of a server that is, or wants to be, a member of an anycast group.
//!
//! ```text
//!  Join ──▶ source address, cookie ──▶ sequence number, chain, signature ──▶ Effect::Join ──▶ the caller's `Members`
//!                                                                                                  │
//!  Joined, with a lease ◀──────────────────────── Registrar::joined ◀──────────────────────────────┘
//! ```
//!
//! A cookie, from an earlier reply, proves the source address. The registrar only authenticates the request:
//! `groups::Members` decides on it, and grants a *lease*, the time for which the membership lasts.
//!
//! A member renews its lease, and leaves, by the same request. The checks and limits are those of router registrations,
//! but nothing is replicated. With direct server return (DSR), a member has the group's address itself.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_mechanisms::COOKIE_WINDOW;
use dmux_wire::control::JoinBody;
use dmux_wire::control::{Domain, Join, Joined, Kind, MemberBody, RefusalCode};
use dmux_wire::failed_checks::FailedChecks;
use dmux_wire::internal::twin;

use super::checks::{bad_body, check_sequence, revoked_key};
use super::diagnosis::Server;
use super::pending::Requester;
use super::refusal::Sender;
use super::registrar::Registrar;
use super::replies::{Proven, cookie_source, reply_effects};
use super::signature_quota::signatures_in;
use super::signatures::is_signed;
use super::{Effect, Now, RegistrationView};
use crate::admission::Refused;
use crate::admission::chain::Identity;
use crate::groups::member_state::{IDLE_LEASE, ServerReport};
use crate::groups::{MAX_MEMBERS, Share, longest_stay};
use crate::model::{GroupAddress, Transport};

/// A verified request of a server to join or leave a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberRequest {
    pub group: GroupAddress,
    pub member: SocketAddrV4,
    pub share: Share,
    /// The server's health checks fail.
    pub is_failing: bool,
    /// The server leaves the group.
    pub leaves: bool,
    /// The server asks the gateway to check it; for UDP, with this question.
    pub check: Option<Vec<u8>>,
    /// The subject of its certificate.
    pub name: String,
    /// The group's IPv6 address, which the caller sets for the answer.
    pub ipv6: Option<std::net::Ipv6Addr>,
    /// The server asks for an *idle lease*: a long one, which only a group's only server gets. The number is that of
    /// the other gateways at which it joins.
    #[doc(hidden)]
    pub idle_beside: Option<u32>,
    // `report` returns these five; see `ServerReport`.
    close_on_failure: Option<bool>,
    is_stopping: bool,
    is_standby: bool,
    has_moved: bool,
    is_at_several_gateways: bool,
    pub(super) requester: Requester,
}

impl MemberRequest {
    fn new(received: &MemberBody, name: String, requester: Requester) -> Self {
        let body = &received.join;
        Self {
            group: group_of(body),
            member: body.member,
            name,
            share: Share { weight: body.weight, backup: body.backup, direct: body.direct, silent: false },
            // On the wire, `draining` says that the server's health checks fail.
            is_failing: received.draining,
            leaves: body.leaves,
            check: received.check.clone(),
            close_on_failure: received.close_on_failure,
            is_stopping: received.stopping,
            is_standby: received.standby,
            has_moved: received.moved,
            is_at_several_gateways: received.at_several_gateways,
            idle_beside: received.idle_beside,
            ipv6: None,
            requester,
        }
    }

    /// The state that the server has reported about itself.
    #[doc(hidden)]
    pub fn report(&self) -> ServerReport {
        let &Self { share, is_failing, close_on_failure, is_stopping, is_standby, has_moved, .. } = self;
        ServerReport {
            is_failing,
            close_on_failure,
            is_stopping,
            is_standby,
            has_moved,
            is_at_several_gateways: self.is_at_several_gateways,
            ..ServerReport::healthy(share)
        }
    }
}

/// A server with a verified certificate chain. Kept for a cookie's lifetime, so that a replayed message is recognised
/// by its sequence number, and for as long as it may be a member, so that a revocation finds it.
#[derive(Debug, Clone)]
struct VerifiedServer {
    identity: Identity,
    /// A checksum of the chain, to notice a renewed certificate. It is no proof of anything.
    chain_hash: u32,
    /// The sequence number of the server's last message.
    sequence: u64,
    /// The time at which the server is forgotten. It is on the [listening clock](Registrar::listening_clock), which
    /// stops during this gateway's outages, like the member's lease.
    until: Duration,
}

/// Servers that sent a valid message recently.
#[derive(Debug, Default)]
pub(super) struct VerifiedServers {
    by_member: BTreeMap<(GroupAddress, SocketAddrV4), VerifiedServer>,
    next_cleanup: Duration,
}

impl VerifiedServers {
    /// The identity of each server, by group and member address.
    pub fn identities(&self) -> impl Iterator<Item = ((GroupAddress, SocketAddrV4), &Identity)> {
        self.by_member.iter().map(|(key, known)| (*key, &known.identity))
    }

    /// Forgets the servers whose time has passed. `listening` is the time on the listening clock.
    pub(crate) fn drop_expired(&mut self, listening: Duration) {
        if listening >= self.next_cleanup {
            self.next_cleanup = listening + COOKIE_WINDOW;
            self.by_member.retain(|_, known| known.until > listening);
        }
    }

    /// Stores a server whose message is valid.
    fn insert(&mut self, listening: Duration, body: &JoinBody, identity: Identity, chain_hash: u32) {
        let key = (group_of(body), body.member);
        let mut until = listening + 2 * COOKIE_WINDOW;
        // If this renewal is refused, the member still stays for as long as its last one allows.
        if !body.leaves
            && let Some(earlier) = self.by_member.get(&key)
        {
            until = until.max(earlier.until);
        }
        self.by_member.insert(key, VerifiedServer { identity, chain_hash, sequence: body.sequence, until });
    }

    fn has_room_for(&self, body: &JoinBody) -> bool {
        self.by_member.len() < MAX_MEMBERS || self.by_member.contains_key(&(group_of(body), body.member))
    }
}

fn group_of(body: &JoinBody) -> GroupAddress {
    // `MemberBody` decodes only known transports.
    GroupAddress { address: body.group, transport: Transport::numbered(body.transport).unwrap_or(Transport::Tcp) }
}

fn is_signed_by(identity: &Identity, request: &Join) -> bool {
    is_signed(&identity.public_key, Domain::Join, &request.body, &request.signature)
}

/// Checks that a join comes from the address that the member must have.
fn check_source(body: &JoinBody, source: Ipv4Addr, is_from_group: bool) -> Result<(), Refused> {
    // A group with only an IPv6 address has a hidden IPv4 address inside dmux, from which no server can send.
    let is_internal_address = twin::HIDDEN.contains(*body.group.ip());
    let must_be_from_group = body.direct && !body.leaves && !is_internal_address;
    if must_be_from_group && !is_from_group {
        let text = format!(
            "{} requests packets with the group's address, so its messages have to come from {}",
            body.member,
            body.group.ip()
        );
        return Err(Refused::new(RefusalCode::AddressMismatch, text));
    }

    if *body.member.ip() != source {
        let text =
            format!("a NAT is in the way: the server is at {}, and its message came from {source}", body.member.ip());
        return Err(Refused::new(RefusalCode::AddressMismatch, text));
    }
    Ok(())
}

impl Registrar {
    /// Handles a `Join` request. A source without a valid cookie gets a challenge.
    pub(super) fn join(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        request: &Join,
    ) -> Vec<Effect> {
        let received = match MemberBody::decode(&request.body) {
            Ok(received) => received,
            Err(error) => return self.refuse_sender(now, Sender::Member, requester, &bad_body(&error), Proven::No),
        };
        let body = &received.join;

        // A DSR member sends from the group's address. Replies go to its own address, so the cookie proves that one.
        let is_from_group = body.direct && requester.from.ip() == body.group.ip();
        let mut requester = requester;
        if is_from_group {
            requester.from.set_ip(*body.member.ip());
        }
        if let Err(refusal) = check_source(body, *requester.from.ip(), is_from_group) {
            return self.refuse_sender(now, Sender::Member, requester, &refusal, Proven::No);
        }
        if !self.is_valid_cookie(now, requester, &body.cookie) {
            return self.challenge(now, requester);
        }

        match self.check_member(now, view, requester, request, &received) {
            Ok(effects) => effects,
            Err(refusal) => {
                self.notes.on_refusal(now.mono, Server::Member(group_of(body), body.member), &refusal);
                self.refuse_sender(now, Sender::Member, requester, &refusal, Proven::Yes)
            }
        }
    }

    /// Checks a join from a proven source.
    fn check_member(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        request: &Join,
        received: &MemberBody,
    ) -> Result<Vec<Effect>, Refused> {
        let body = &received.join;
        let group = group_of(body);
        let key = (group, body.member);
        // A source that has just failed a costly check is ignored for a while.
        if self.throttle.is_on_probation(now.mono, requester.from) {
            return Ok(Vec::new());
        }

        let listening = self.listening_clock(now.mono);
        self.verified_servers.drop_expired(listening);
        let known = self.verified_servers.by_member.get(&key);
        if let Some(known) = known {
            check_sequence(now, Sender::Member, known.sequence, body.sequence)?;
        }

        // A server sends its chain only once, and again when it is renewed, perhaps with the same key.
        let chain_hash = match known {
            Some(known) if request.chain.is_empty() => known.chain_hash,
            _ => crc32fast::hash(&request.chain.concat()),
        };
        let is_same_chain = known.is_some_and(|known| known.chain_hash == chain_hash);
        let valid_identity = known
            .map(|known| known.identity.clone())
            .filter(|known| known.not_after > now.unix.as_secs() && self.authorities.has(known.authority.short()));

        // Renewals by members do not use up the limit for joins and registrations.
        let is_admitted = if valid_identity.is_some() {
            self.signature_quota.admit_per_source(now.mono, requester.from)
        } else {
            self.signature_quota.admit(now.mono, requester.from, signatures_in(&request.chain))
        };
        if !is_admitted {
            return Err(Refused::busy());
        }

        let identity = if let Some(identity) = valid_identity
            && is_same_chain
            && is_signed_by(&identity, request)
        {
            identity
        } else if request.chain.is_empty() && !request.signature.is_empty() {
            // The renewal cannot be verified without a chain. After a challenge, the server sends it.
            return Ok(self.challenge(now, requester));
        } else {
            self.verify_server(now, request, body)?
        };
        if let Some(fingerprint) = view.revoked(&identity.chain) {
            return Err(revoked_key(fingerprint));
        }
        if !self.verified_servers.has_room_for(body) {
            return Err(Refused::busy());
        }

        let name = identity.name.clone();
        let is_guest = false;
        self.notes.on_verified(now.mono, Server::Member(group, body.member), &identity, is_guest);
        self.verified_servers.insert(listening, body, identity, chain_hash);
        Ok(vec![Effect::Join(MemberRequest::new(received, name, requester))])
    }

    /// Verifies the chain in a join, and the join's signature under that chain.
    fn verify_server(&self, now: Now, request: &Join, body: &JoinBody) -> Result<Identity, Refused> {
        let identity = self.authorities.verify_member(now.unix, &request.chain, *body.member.ip(), group_of(body))?;
        if !is_signed_by(&identity, request) {
            let text = "the signature does not verify: the server's key is not that of its certificate";
            return Err(Refused::new(RefusalCode::BadSignature, text));
        }
        Ok(identity)
    }

    /// Answers a join with the outcome of its [`Effect::Join`]: the lease, and why the gateway's checks fail, if they
    /// do.
    #[doc(hidden)]
    pub fn joined(
        &mut self,
        now: Now,
        joining: &MemberRequest,
        gateway_address: Ipv4Addr,
        outcome: Result<(Duration, Option<FailedChecks>), Refused>,
    ) -> Vec<Effect> {
        match outcome {
            Ok((lease, failed)) => {
                let listening = self.listening_clock(now.mono);
                if !joining.leaves
                    && let Some(known) = self.verified_servers.by_member.get_mut(&(joining.group, joining.member))
                {
                    known.until = known.until.max(listening + longest_stay(lease));
                }

                self.grant_lease(now, joining, gateway_address, lease, failed)
            }
            Err(refusal) => self.refuse_sender(now, Sender::Member, joining.requester, &refusal, Proven::Yes),
        }
    }

    /// Answers a join with a lease. The caller may answer the same request again, to replace an idle lease.
    #[doc(hidden)]
    pub fn grant_lease(
        &self,
        now: Now,
        joining: &MemberRequest,
        gateway_address: Ipv4Addr,
        lease: Duration,
        failed: Option<FailedChecks>,
    ) -> Vec<Effect> {
        let (failed_checks_from, checks_refused) = FailedChecks::to_fields(failed);
        let [ipv6_high, ipv6_low] = joining.ipv6.map(twin::halves).unwrap_or_default();
        // A fresh cookie saves the next renewal a challenge.
        let cookie = u128::from_be_bytes(self.cookies.make(now.mono, &cookie_source(joining.requester.from)));
        let joined = Joined {
            ipv6_high,
            ipv6_low,
            lease_ms: lease.as_millis() as u32,
            gateway: self.gateway.0.into(),
            gateway_address: gateway_address.to_bits(),
            failed_checks_from,
            checks_refused,
            cookie_high: (cookie >> u64::BITS) as u64,
            cookie_low: cookie as u64,
            is_idle: joining.idle_beside.is_some() && lease == IDLE_LEASE,
        };
        reply_effects(joining.requester, Kind::Joined(joined), Proven::Yes)
    }
}
