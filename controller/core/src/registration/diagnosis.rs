//! The registrar's knowledge for `dmux status`: why routers and members were refused, and what routers report.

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
use crate::model::Registration;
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

    pub problems: Vec<(RegistrationKey, RouterReport)>,
}

#[derive(Debug, Default)]
pub(super) struct Notes {
    refused: BTreeMap<Server, (Duration, String)>,
    /// Each with the time of the router's last message.
    reports: BTreeMap<RegistrationKey, (Duration, RouterReport)>,
    /// The expiry of each chain that this gateway has verified, and the start of its warnings.
    expiries: BTreeMap<RegistrationKey, (u64, u64)>,
    /// The CAs of those chains, except those of peers.
    authorities: BTreeMap<RegistrationKey, Fingerprint>,
    /// The routers that were asked to show their chains. Their keepalives do not count until they have.
    doubted: BTreeSet<RegistrationKey>,
    next_cleanup: Duration,
}

impl Notes {
    /// Records a refusal, unless a retry may succeed.
    pub fn on_refusal(&mut self, now: Duration, server: Server, refusal: &Refused) {
        if refusal.retry_after.is_zero() && (self.refused.len() < MAX_REFUSALS || self.refused.contains_key(&server)) {
            self.refused.insert(server, (now, refusal.text.clone()));
        }
    }

    pub(crate) fn on_verified(&mut self, now: Duration, server: Server, identity: &Identity, is_guest: bool) {
        self.refused.remove(&server);
        if let Server::Router(key) = server {
            let mut report = RouterReport::default();
            report.authority = if is_guest { 0 } else { identity.authority.short() };
            self.expiries.insert(key, (identity.not_after, identity.warn_from));
            self.reports.insert(key, (now, report));

            self.doubted.remove(&key);
            if is_guest {
                self.authorities.remove(&key);
            } else {
                self.authorities.insert(key, identity.authority);
            }
        }
    }

    pub(crate) fn verified_authority(&self, key: &RegistrationKey) -> Option<Fingerprint> {
        self.authorities.get(key).copied()
    }

    /// Has no effect on a router whose chain this gateway has verified.
    pub(crate) fn doubt(&mut self, key: RegistrationKey) {
        if !self.authorities.contains_key(&key) {
            self.doubted.insert(key);
        }
    }

    pub(crate) fn is_doubted(&self, key: &RegistrationKey) -> bool {
        self.doubted.contains(key)
    }

    /// Keeps the router's report. About its CA, this gateway's own verification counts more than the router's word.
    pub(crate) fn on_keepalive(&mut self, now: Duration, key: RegistrationKey, body: &[u8]) {
        let mut report = RouterReport::decode(body).unwrap_or_default();
        report.authority = self.reports.get(&key).map_or(report.authority, |(_, known)| known.authority);
        self.reports.insert(key, (now, report));
    }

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
            self.doubted.retain(|key| self.reports.contains_key(key));
        }
    }
}

#[doc(hidden)]
impl Registrar {
    /// Whether a router of this gateway has declared that it answers checks.
    pub fn answers_checks(&self, key: &RegistrationKey) -> bool {
        self.notes.reports.get(key).is_some_and(|(_, report)| report.answers_checks)
    }

    pub fn distrusted_members(&self, view: &dyn RegistrationView) -> Vec<(GroupAddress, SocketAddrV4)> {
        let is_distrusted =
            |known: &Identity| view.revoked(&known.chain).is_some() || !self.authorities.has(known.authority.short());
        self.verified_servers.identities().filter(|(_, known)| is_distrusted(known)).map(|(key, _)| key).collect()
    }

    pub fn certificates(&self) -> impl Iterator<Item = SeenCertificate> {
        let routers = self.notes.reports.keys().filter_map(|key| {
            let &Registration { ref name, not_after, registered_at, .. } = self.sessions.get(key)?.current();
            // The start of a chain is not replicated. An agent's router registers with each new certificate.
            let warn_from = match self.notes.expiries.get(key) {
                Some(&(verified, warn_from)) if verified == not_after => warn_from,
                _ if INNER_PREFIX.contains(*key.router.ip()) => {
                    not_after - not_after.saturating_sub(registered_at / 1000) / 6
                }
                _ => not_after.saturating_sub(WARN_BEFORE_S),
            };
            Some(SeenCertificate { warn_from, not_after, holder: format!("router {name} ({})", key.router.ip()) })
        });
        let members = self.verified_servers.identities().map(|((_, member), known)| SeenCertificate {
            warn_from: known.warn_from,
            not_after: known.not_after,
            holder: format!("member {} ({})", known.name, member.ip()),
        });
        routers.chain(members)
    }

    pub fn diagnosis(&self) -> Diagnosis {
        let reports = self
            .notes
            .reports
            .iter()
            .filter(|(key, _)| self.sessions.get(key).is_some())
            .map(|(key, (_, report))| (*key, report));

        Diagnosis {
            refused: self.notes.refused.iter().map(|(server, (_, text))| (*server, text.clone())).collect(),

            problems: reports
                .filter(|(_, report)| !report.problem.is_empty())
                .map(|(key, report)| (key, report.clone()))
                .collect(),
        }
    }
}
