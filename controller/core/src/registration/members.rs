//! Anycast group members that join by datagram. The checks and limits are those of router registrations, but nothing is
//! replicated.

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
    /// The server asks for an idle lease, and joins at this many other gateways.
    #[doc(hidden)]
    pub idle_beside: Option<u32>,
    close_on_failure: Option<bool>,
    is_stopping: bool,
    is_standby: bool,
    has_moved: bool,
    is_at_several_gateways: bool,
    pub(super) asker: Requester,
}

impl MemberRequest {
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
    /// Shows a renewal, and proves nothing.
    chain_hash: u32,
    sequence: u64,
    /// On the [listening clock](Registrar::listening_clock), like the member's lease.
    until: Duration,
}

/// Servers that sent a valid message recently.
#[derive(Debug, Default)]
pub(super) struct VerifiedServers {
    by_member: BTreeMap<(GroupAddress, SocketAddrV4), VerifiedServer>,
    next_cleanup: Duration,
}

impl VerifiedServers {
    pub fn identities(&self) -> impl Iterator<Item = ((GroupAddress, SocketAddrV4), &Identity)> {
        self.by_member.iter().map(|(key, known)| (*key, &known.identity))
    }

    pub(crate) fn drop_expired(&mut self, listening: Duration) {
        if listening >= self.next_cleanup {
            self.next_cleanup = listening + COOKIE_WINDOW;
            self.by_member.retain(|_, known| known.until > listening);
        }
    }
}

fn group_of(body: &JoinBody) -> GroupAddress {
    // `MemberBody` decodes only known transports.
    GroupAddress { address: body.group, transport: Transport::numbered(body.transport).unwrap_or(Transport::Tcp) }
}

impl Registrar {
    pub(super) fn join(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        asker: Requester,
        request: &Join,
    ) -> Vec<Effect> {
        let received = match MemberBody::decode(&request.body) {
            Ok(received) => received,
            Err(error) => return self.refuse_sender(now, Sender::Member, asker, &bad_body(&error), Proven::No),
        };
        let body = &received.join;
        let asker = if body.direct && asker.from.ip() == body.group.ip() {
            // Reply to the member's own address. The cookie proves that address.
            Requester { from: SocketAddrV4::new(*body.member.ip(), asker.from.port()), ..asker }
        } else if body.direct && !body.leaves && !twin::HIDDEN.contains(*body.group.ip()) {
            let text = format!(
                "{} requests packets with the group's address, so its messages have to come from {}",
                body.member,
                body.group.ip()
            );
            return self.refuse_sender(
                now,
                Sender::Member,
                asker,
                &Refused::new(RefusalCode::AddressMismatch, text),
                Proven::No,
            );
        } else {
            asker
        };
        if body.member.ip() != asker.from.ip() {
            let text = format!(
                "a NAT is in the way: the server is at {}, and its message came from {}",
                body.member.ip(),
                asker.from.ip()
            );
            return self.refuse_sender(
                now,
                Sender::Member,
                asker,
                &Refused::new(RefusalCode::AddressMismatch, text),
                Proven::No,
            );
        }
        if !self.cookies.check(now.mono, &cookie_source(asker.from), &body.cookie) {
            return self.challenge(now, asker);
        }
        match self.check_member(now, view, asker, request, &received) {
            Ok(effects) => effects,
            Err(refusal) => {
                self.notes.on_refusal(now.mono, Server::Member(group_of(body), body.member), &refusal);
                self.refuse_sender(now, Sender::Member, asker, &refusal, Proven::Yes)
            }
        }
    }

    /// Checks a join from a proven source.
    fn check_member(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        asker: Requester,
        request: &Join,
        MemberBody {
            join: body,
            draining: is_failing,
            check,
            close_on_failure,
            stopping,
            standby,
            moved,
            at_several_gateways,
            idle_beside,
            ..
        }: &MemberBody,
    ) -> Result<Vec<Effect>, Refused> {
        let group = group_of(body);
        let key = (group, body.member);
        if self.throttle.is_on_probation(now.mono, asker.from) {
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
        let known = known
            .map(|known| known.identity.clone())
            .filter(|known| known.not_after > now.unix.as_secs() && self.authorities.has(known.authority.short()));

        let cost = u32::try_from(request.chain.len()).unwrap_or(u32::MAX).saturating_add(1);
        // Renewals by members do not use up the limit for joins and registrations.
        let admitted = match known {
            Some(_) => self.signature_quota.admit_live(now.mono, asker.from),
            None => self.signature_quota.admit(now.mono, asker.from, cost),
        };
        if !admitted {
            return Err(Refused::busy());
        }

        let signed = |key: &_| is_signed(key, Domain::Join, &request.body, &request.signature);
        let identity = match known.filter(|known| is_same_chain && signed(&known.public_key)) {
            Some(known) => known,
            // After a challenge, the server sends its chain.
            None if request.chain.is_empty() && !request.signature.is_empty() => return Ok(self.challenge(now, asker)),
            None => {
                let identity = self.authorities.verify_member(now.unix, &request.chain, *body.member.ip(), group)?;
                if !signed(&identity.public_key) {
                    let text = "the signature does not verify: the server's key is not that of its certificate";
                    return Err(Refused::new(RefusalCode::BadSignature, text));
                }
                identity
            }
        };
        if let Some(key) = view.revoked(&identity.chain) {
            return Err(revoked_key(key));
        }
        if self.verified_servers.by_member.len() >= MAX_MEMBERS && !self.verified_servers.by_member.contains_key(&key) {
            return Err(Refused::busy());
        }

        let mut until = listening + 2 * COOKIE_WINDOW;
        // If this renewal is refused, the member still stays for as long as its last one allows.
        if !body.leaves
            && let Some(earlier) = self.verified_servers.by_member.get(&key)
        {
            until = until.max(earlier.until);
        }
        let name = identity.name.clone();
        self.notes.on_verified(now.mono, Server::Member(group, body.member), &identity, false);
        self.verified_servers
            .by_member
            .insert(key, VerifiedServer { identity, chain_hash, sequence: body.sequence, until });

        let share = Share { weight: body.weight, backup: body.backup, direct: body.direct, silent: false };
        let (member, is_failing, leaves) = (body.member, *is_failing, body.leaves);
        Ok(vec![Effect::Join(MemberRequest {
            group,
            member,
            name,
            share,
            is_failing,
            leaves,
            check: check.clone(),
            close_on_failure: *close_on_failure,
            is_stopping: *stopping,
            is_standby: *standby,
            has_moved: *moved,
            is_at_several_gateways: *at_several_gateways,
            idle_beside: *idle_beside,
            ipv6: None,
            asker,
        })])
    }

    /// Answers a join with the outcome of its [`Effect::Join`]: the lease, and why the gateway's checks fail, if they do.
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
            Err(refusal) => self.refuse_sender(now, Sender::Member, joining.asker, &refusal, Proven::Yes),
        }
    }

    /// The answer with a lease. A second one to the same request replaces an idle lease.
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
        let cookie = u128::from_be_bytes(self.cookies.make(now.mono, &cookie_source(joining.asker.from)));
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
        reply_effects(joining.asker, Kind::Joined(joined), Proven::Yes)
    }
}
