//! What a gateway notes about the routers and the members of anycast groups that send it requests (both are *servers*
//! here): why they were refused, what routers report in their keepalives, and which certificates they have shown.
//!
//! The notes are not replicated. `dmux status` shows the refusals and problems, and warns of certificates that expire
//! soon. `authorities` uses the notes on each router's CA.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_wire::control::RouterReport;
use dmux_wire::internal::INNER_PREFIX;

use super::Registrar;
use super::RegistrationView;
use super::sessions::Sessions;
use crate::admission::Refused;
use crate::admission::chain::Identity;
use crate::admission::expiry::{SeenCertificate, WARN_BEFORE_S};
use crate::model::{Fingerprint, GroupAddress, RegistrationKey};

/// Time for which a refusal is kept, or the report of a router without a session. Routers and members retry sooner.
const KEPT_FOR: Duration = Duration::from_mins(2);
/// Maximum kept refusals, because any host can cause them.
const MAX_REFUSALS: usize = 1024;

/// A router, or a member of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Server {
    Router(RegistrationKey),
    Member(GroupAddress, SocketAddrV4),
}

/// The faults of the routers and members at this gateway.
#[derive(Debug, Default)]
pub struct Diagnosis {
    /// The texts of recent refusals.
    pub refused: BTreeMap<Server, String>,
    /// The reports of the routers that have a problem.
    pub problems: Vec<(RegistrationKey, RouterReport)>,
}

/// The notes of one registrar.
#[derive(Debug, Default)]
pub(super) struct SenderNotes {
    /// The time and the text of each server's last refusal.
    refused: BTreeMap<Server, (Duration, String)>,
    /// The time of each router's last message, and its report. The other notes on a router last as long as this one.
    reports: BTreeMap<RegistrationKey, (Duration, RouterReport)>,
    /// The expiry of each chain that this gateway has verified.
    expiries: BTreeMap<RegistrationKey, ChainExpiry>,
    /// The CAs of those chains, except those of peers.
    authorities: BTreeMap<RegistrationKey, Fingerprint>,
    /// The routers that were asked to show their chains. Their keepalives do not count until they have.
    asked_for_chain: BTreeSet<RegistrationKey>,
    next_cleanup: Duration,
}

/// Times in seconds since the Unix epoch.
#[derive(Debug, Clone, Copy)]
struct ChainExpiry {
    not_after: u64,
    /// The start of the warnings about the expiry.
    warn_from: u64,
}

impl SenderNotes {
    /// Records a refusal, unless a retry may succeed.
    pub fn on_refusal(&mut self, now: Duration, server: Server, refusal: &Refused) {
        let is_lasting = refusal.retry_after.is_zero();
        let has_room = self.refused.len() < MAX_REFUSALS || self.refused.contains_key(&server);
        if is_lasting && has_room {
            self.refused.insert(server, (now, refusal.text.clone()));
        }
    }

    /// Records that a server has shown a valid chain. A guest is a router whose CA is that of a peer cluster.
    pub(crate) fn on_verified(&mut self, now: Duration, server: Server, identity: &Identity, is_guest: bool) {
        self.refused.remove(&server);
        let Server::Router(key) = server else { return };

        let mut report = RouterReport::default();
        if is_guest {
            self.authorities.remove(&key);
        } else {
            self.authorities.insert(key, identity.authority);
            report.authority = identity.authority.short();
        }
        self.reports.insert(key, (now, report));
        self.expiries.insert(key, ChainExpiry { not_after: identity.not_after, warn_from: identity.warn_from });
        self.asked_for_chain.remove(&key);
    }

    /// The CA of a router's chain, if this gateway has verified the chain.
    pub(crate) fn verified_authority(&self, key: &RegistrationKey) -> Option<Fingerprint> {
        self.authorities.get(key).copied()
    }

    /// Records that a router was asked to register again, unless this gateway has already verified its chain.
    pub(crate) fn ask_for_chain(&mut self, key: RegistrationKey) {
        if !self.authorities.contains_key(&key) {
            self.asked_for_chain.insert(key);
        }
    }

    /// Whether a router was asked to register again, and has not done so yet.
    pub(crate) fn is_asked_for_chain(&self, key: &RegistrationKey) -> bool {
        self.asked_for_chain.contains(key)
    }

    /// Keeps the router's report. About its CA, this gateway's own verification counts more than the router's word.
    pub(crate) fn on_keepalive(&mut self, now: Duration, key: RegistrationKey, body: &[u8]) {
        let mut report = RouterReport::decode(body).unwrap_or_default();
        if let Some((_, known)) = self.reports.get(&key) {
            report.authority = known.authority;
        }
        self.reports.insert(key, (now, report));
    }

    /// The short fingerprint of a router's CA, verified or as the router reports it; 0 if it is unknown.
    pub(crate) fn authority_of(&self, key: &RegistrationKey) -> u64 {
        self.reports.get(key).map_or(0, |(_, report)| report.authority)
    }

    /// Drops old refusals and reports. A report has the CA that this gateway has verified, so it stays as long as its
    /// router's session, which outlasts any outage of the switch.
    pub(crate) fn drop_old(&mut self, now: Duration, sessions: &Sessions) {
        if now >= self.next_cleanup {
            self.next_cleanup = now + KEPT_FOR / 4;
            self.refused.retain(|_, (at, _)| now < *at + KEPT_FOR);
            self.reports.retain(|key, (at, _)| now < *at + KEPT_FOR || sessions.get(key).is_some());
            self.expiries.retain(|key, _| self.reports.contains_key(key));
            self.authorities.retain(|key, _| self.reports.contains_key(key));
            self.asked_for_chain.retain(|key| self.reports.contains_key(key));
        }
    }
}

#[doc(hidden)]
impl Registrar {
    /// Whether a router of this gateway has declared, in its keepalives, that it supports the gateways' health checks.
    /// This is a capability of its release. It does not say whether the router answers them at present.
    pub fn answers_checks(&self, key: &RegistrationKey) -> bool {
        self.notes.reports.get(key).is_some_and(|(_, report)| report.answers_checks)
    }

    /// The members that have a revoked key, or whose CA is not trusted any more.
    pub fn distrusted_members(&self, view: &dyn RegistrationView) -> Vec<(GroupAddress, SocketAddrV4)> {
        let mut distrusted = Vec::new();
        for (member, identity) in self.verified_servers.identities() {
            let is_revoked = view.revoked(&identity.chain).is_some();
            if is_revoked || !self.authorities.has(identity.authority.short()) {
                distrusted.push(member);
            }
        }
        distrusted
    }

    /// The certificates of the routers and members at this gateway, for warnings about their expiry.
    pub fn certificates(&self) -> impl Iterator<Item = SeenCertificate> {
        let routers = self.notes.reports.keys().filter_map(|key| self.router_certificate(key));
        let members = self.verified_servers.identities().map(|((_, member), known)| SeenCertificate {
            warn_from: known.warn_from,
            not_after: known.not_after,
            holder: format!("member {} ({})", known.name, member.ip()),
        });
        routers.chain(members)
    }

    /// The certificate of a router, if the router has a session here.
    fn router_certificate(&self, key: &RegistrationKey) -> Option<SeenCertificate> {
        let registration = self.sessions.get(key)?.latest_registration();
        let not_after = registration.not_after;

        let warn_from = if let Some(verified) = self.notes.expiries.get(key)
            && verified.not_after == not_after
        {
            verified.warn_from
        } else if INNER_PREFIX.contains(*key.router.ip()) {
            // The start of a chain's validity is not replicated. But a router with an address of `INNER_PREFIX` runs on
            // a machine that has joined by a tunnel, and registers again with each new certificate. So the time of the
            // registration stands for that start. The warnings begin in the last sixth.
            let lifetime = not_after.saturating_sub(registration.registered_at / 1000);
            not_after - lifetime / 6
        } else {
            not_after.saturating_sub(WARN_BEFORE_S)
        };
        let holder = format!("router {} ({})", registration.name, key.router.ip());
        Some(SeenCertificate { warn_from, not_after, holder })
    }

    /// The recent refusals, and the problems that the routers of this gateway report.
    pub fn diagnosis(&self) -> Diagnosis {
        let mut diagnosis = Diagnosis::default();
        for (server, (_, text)) in &self.notes.refused {
            diagnosis.refused.insert(*server, text.clone());
        }
        for (key, (_, report)) in &self.notes.reports {
            if self.sessions.get(key).is_some() && !report.problem.is_empty() {
                diagnosis.problems.push((*key, report.clone()));
            }
        }
        diagnosis
    }
}
