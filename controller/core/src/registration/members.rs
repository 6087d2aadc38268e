//! Anycast group members that join by datagram. The checks and limits are those of router registrations, but nothing is
//! replicated.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_mechanisms::COOKIE_WINDOW;
use dmux_wire::control::{Domain, Join, Joined, Kind, MemberBody, RefusalCode};
use dmux_wire::failed_checks::FailedChecks;

use super::pending::Requester;
use super::registrar::{Proven, Registrar, cookie_source, reply_effects};
use super::requests::{bad_body, check_sequence, revoked_key};
use super::sessions::is_signed;
use super::{Effect, Now, RegistrationView};
use crate::admission::Refused;
use crate::groups::member_state::ServerReport;
use crate::groups::{MAX_MEMBERS, Share};
use crate::model::{Fingerprint, GroupAddress, Transport};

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
    close_on_failure: Option<bool>,
    is_stopping: bool,
    is_standby: bool,
    pub(super) asker: Requester,
}

impl MemberRequest {
    #[doc(hidden)]
    pub fn report(&self) -> ServerReport {
        let &Self { share, is_failing, close_on_failure, is_stopping, is_standby, .. } = self;
        ServerReport { share, is_failing, close_on_failure, is_stopping, is_standby }
    }
}

/// A server with a verified certificate chain. Kept for a cookie's lifetime, so that a replayed message is recognised
/// by its sequence number.
#[derive(Debug, Clone)]
struct VerifiedServer {
    public_key: [u8; 32],
    name: String,
    chain: Vec<Fingerprint>,
    /// Seconds since the Unix epoch.
    not_after: u64,
    sequence: u64,
    until: Duration,
}

/// Servers that sent a valid message recently.
#[derive(Debug, Default)]
pub(super) struct VerifiedServers {
    by_member: BTreeMap<(GroupAddress, SocketAddrV4), VerifiedServer>,
    next_cleanup: Duration,
}

impl VerifiedServers {
    fn drop_expired(&mut self, now: Duration) {
        if now >= self.next_cleanup {
            self.next_cleanup = now + COOKIE_WINDOW;
            self.by_member.retain(|_, known| known.until > now);
        }
    }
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
            Err(error) => return self.refuse(now, asker, &bad_body(&error), Proven::No),
        };
        let body = &received.join;
        let asker = if body.direct && asker.from.ip() == body.group.ip() {
            // Reply to the member's own address. The cookie proves that address.
            Requester { from: SocketAddrV4::new(*body.member.ip(), asker.from.port()), ..asker }
        } else if body.direct && !body.leaves {
            let text = format!(
                "{} requests packets with the group's address, so its messages have to come from {}",
                body.member,
                body.group.ip()
            );
            return self.refuse(now, asker, &Refused::new(RefusalCode::AddressMismatch, text), Proven::No);
        } else {
            asker
        };
        if body.member.ip() != asker.from.ip() {
            let text = format!(
                "the server is at {}, and its message came from {}; let `dmux member` run on the server, without a NAT between",
                body.member.ip(),
                asker.from.ip()
            );
            return self.refuse(now, asker, &Refused::new(RefusalCode::AddressMismatch, text), Proven::No);
        }
        if !self.cookies.check(now.mono, &cookie_source(asker.from), &body.cookie) {
            return self.challenge(now, asker);
        }
        match self.check_member(now, view, asker, request, &received) {
            Ok(effects) => effects,
            Err(refusal) => self.refuse(now, asker, &refusal, Proven::Yes),
        }
    }

    /// Checks a join from a proven source.
    fn check_member(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        asker: Requester,
        request: &Join,
        MemberBody { join: body, draining: is_failing, check, close_on_failure, stopping, standby, .. }: &MemberBody,
    ) -> Result<Vec<Effect>, Refused> {
        // `MemberBody` decodes only known transports.
        let transport = Transport::numbered(body.transport).unwrap_or(Transport::Tcp);
        let group = GroupAddress { address: body.group, transport };
        let key = (group, body.member);
        if self.throttle.is_on_probation(now.mono, asker.from) {
            return Ok(Vec::new());
        }
        self.verified_servers.drop_expired(now.mono);
        let known = self.verified_servers.by_member.get(&key);
        if let Some(known) = known {
            check_sequence(now, known.sequence, body.sequence)?;
        }
        let signed = |key: &_| is_signed(key, Domain::Join, &request.body, &request.signature);
        let known = known.filter(|known| known.not_after > now.unix.as_secs()).cloned();
        let cost = u32::try_from(request.chain.len()).unwrap_or(u32::MAX).saturating_add(1);
        // Renewals by members do not use up the limit for joins and registrations.
        let admitted = match known {
            Some(_) => self.signature_quota.admit_live(now.mono, asker.from),
            None => self.signature_quota.admit(now.mono, asker.from, cost),
        };
        if !admitted {
            return Err(Refused::busy());
        }
        let (public_key, name, chain, not_after) = match known.filter(|known| signed(&known.public_key)) {
            Some(VerifiedServer { public_key, name, chain, not_after, .. }) => (public_key, name, chain, not_after),
            None => {
                let identity = self.authorities.verify_member(now.unix, &request.chain, *body.member.ip(), group)?;
                if !signed(&identity.public_key) {
                    let text = "the signature does not verify: the server's key is not that of its certificate";
                    return Err(Refused::new(RefusalCode::BadSignature, text));
                }
                (identity.public_key, identity.name, identity.chain, identity.not_after)
            }
        };
        if let Some(key) = view.revoked(&chain) {
            return Err(revoked_key(key));
        }
        if self.verified_servers.by_member.len() >= MAX_MEMBERS && !self.verified_servers.by_member.contains_key(&key) {
            return Err(Refused::busy());
        }
        let until = now.mono + 2 * COOKIE_WINDOW;
        let known = VerifiedServer { public_key, name: name.clone(), chain, not_after, sequence: body.sequence, until };
        self.verified_servers.by_member.insert(key, known);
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
            asker,
        })])
    }

    /// Answers a join with the outcome of its [`Effect::Join`]: the lease, and why the gateway's checks fail, if they do.
    #[doc(hidden)]
    pub fn joined(
        &mut self,
        now: Now,
        joining: &MemberRequest,
        outcome: Result<(Duration, Option<FailedChecks>), Refused>,
    ) -> Vec<Effect> {
        match outcome {
            Ok((lease, failed)) => {
                let (failed_checks_from, checks_refused) = FailedChecks::to_fields(failed);
                let joined = Joined {
                    lease_ms: lease.as_millis() as u32,
                    gateway: self.gateway.0.into(),
                    failed_checks_from,
                    checks_refused,
                };
                reply_effects(joining.asker, Kind::Joined(joined), Proven::Yes)
            }
            Err(refusal) => self.refuse(now, joining.asker, &refusal, Proven::Yes),
        }
    }
}
