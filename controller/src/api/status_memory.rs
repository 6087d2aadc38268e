//! The state that `GetStatus` keeps between calls, and shares with the metrics.
//!
//! Background tasks, the remote API and the listener for machines write their observations here. The checks in
//! `status/` read them, and turn them into findings, which are the problems that `dmux status` lists.
//!
//! The struct has no logic that connects its fields: each has its own lock and its own writer. A promise is a duty of
//! the gateway that `dmux status` checks. An agent is the daemon on each machine that has joined with a token, and on
//! the gateway's own machine. The actor is the controller's central task.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use dmux_api::states::{FindingKind, PromiseKind, PromiseState};
use dmux_controller_core::internal::SeenCertificate;
use dmux_raft_store::Store;
use dmux_wire::{ProtocolId, ProviderId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::actor::inbox::Input;
use crate::certificates::Expiry;
use crate::disk::{self, FreeSpace, WriteTests};
use crate::entrance::EntranceChecks;
use crate::internal::model::{Destination, Fingerprint, Model};
use crate::kernel_rules::MissingRule;
use crate::machines::Report;
use crate::machines::internal::Additions;
use crate::replicated::Replicated;

/// Time for which a protocol that has lost its last router is reported, in ms.
/// deploy/monitoring/alerts.yml has the same.
const PROTOCOL_REMEMBERED_MS: u64 = 3_600_000;

/// The file in the data directory that keeps the recently served protocols across a restart.
const FILE: &str = "protocols";
/// Maximum number of other parties' certificates whose expiry is watched.
pub(super) const MAX_CERTIFICATES: usize = 1000;
/// Time for which the version of an agent is remembered. An agent asks its gateway at least every five minutes.
const VERSION_KEPT_FOR: Duration = Duration::from_mins(11);
/// Deadline for the actor's list of certificates. After it, the last list is used.
const ACTOR_DEADLINE: Duration = Duration::from_millis(300);

/// The observations of one controller process.
#[derive(Debug, Default)]
pub(crate) struct StatusMemory {
    /// The protocols that have had routers lately, so that the loss of the last router is reported.
    pub(super) protocols: Mutex<RecentProtocols>,
    /// What [`store_protocols`](Self::store_protocols) writes.
    pub(super) protocols_to_store: watch::Sender<Vec<ProtocolId>>,
    /// The number of findings of each kind that need no other controller.
    pub(super) finding_counts: Mutex<BTreeMap<FindingKind, u64>>,
    /// The number of this gateway's promises of each kind and state.
    pub(super) promise_counts: Mutex<BTreeMap<(PromiseKind, PromiseState), u64>>,
    /// The results of periodic test writes to the data directory.
    pub(super) write_tests: WriteTests,
    pub(super) free_space: FreeSpace,
    /// The results of the checks that this machine makes as a client of the anycast addresses.
    pub(super) entrance: EntranceChecks,
    pub(super) agent_versions: AgentVersions,
    /// A routing rule that this machine needs and lacks.
    pub(crate) missing_rule: watch::Sender<Option<MissingRule>>,
    /// The errors of the last reloads of the configuration and of the certificates.
    pub(crate) failed_reload: Mutex<Option<String>>,
    pub(crate) failed_renewal: Mutex<Option<String>>,
    /// The certificates of remote operators, by their keys.
    pub(super) operators: Mutex<BTreeMap<Fingerprint, SeenCertificate>>,
    /// The certificates that other operators' clusters have shown.
    pub(crate) peers: crate::peering::PeerCertificates,
    /// The last result of [`seen_certificates`](Self::seen_certificates), for the metrics.
    pub(crate) certificates: Mutex<Vec<Expiry>>,
    /// The last report of this site's agent, with the time of its arrival.
    pub(super) agent_report: Mutex<Option<(Instant, Report)>>,
    /// What has come with that report, such as the results of the agent's checks.
    pub(super) agent_additions: Mutex<Additions>,
}

impl StatusMemory {
    /// The certificates of the routers, members, endpoints, operators and peers here, the most urgent first.
    pub(super) async fn seen_certificates(
        &self,
        inputs: &mpsc::Sender<Input>,
        store: &Store<Replicated>,
        unix: Duration,
    ) -> Vec<Expiry> {
        let from_actor =
            tokio::time::timeout(ACTOR_DEADLINE, super::backend::ask_actor(inputs, Input::Certificates)).await;
        let Ok(Ok(mut all)) = from_actor else { return self.certificates.lock().clone() };

        // Expired certificates, revoked keys and removed peers need no warning any more.
        let is_valid = |seen: &SeenCertificate| seen.not_after > unix.as_secs();
        let mut operators = self.operators.lock();
        operators.retain(|key, seen| is_valid(seen) && store.read(|r| r.revoked(&[*key]).is_none()));
        let mut peers = self.peers.lock();
        peers.retain(|(peer, _), seen| is_valid(seen) && store.read(|r| r.peer(*peer).is_some()));
        all.extend(operators.values().chain(peers.values()).cloned());
        all.sort_unstable();

        // Each holder is listed once, with its most urgent certificate.
        let mut holders = BTreeSet::new();
        let listed = all.into_iter().filter(|seen| holders.insert(seen.holder.clone())).take(MAX_CERTIFICATES);
        let listed: Vec<_> = listed.map(Expiry::of_seen).collect();
        self.certificates.lock().clone_from(&listed);
        listed
    }

    /// Starts with the protocols in the data directory, which count as served at `now_ms`.
    pub fn open(data: &Path, now_ms: u64) -> Self {
        let stored = parse_protocols(&std::fs::read(data.join(FILE)).unwrap_or_default());
        let protocols = stored.into_iter().map(|protocol| (Destination::any(protocol), now_ms));
        Self {
            protocols: Mutex::new(RecentProtocols(protocols.collect())),
            free_space: FreeSpace::measure(data),
            ..Self::default()
        }
    }

    /// Keeps the recent protocols in their file. Runs until it is dropped.
    pub(super) async fn store_protocols(&self, data: &Path) {
        let mut changes = self.protocols_to_store.subscribe();
        while changes.changed().await.is_ok() {
            let lines: Vec<_> =
                changes.borrow_and_update().iter().map(|protocol| format!("{}\n", protocol.0)).collect();
            let file = data.join(FILE);
            let write = move || dmux_kernel::file::replace(&file, lines.concat().as_bytes(), 0o644);
            if let Err(error) = disk::on_own_thread(write).await {
                tracing::debug!(%error, "the recent protocols are not stored");
            }
        }
    }
}

/// The protocols in the intact lines of the file. A line that is cut would name another protocol.
fn parse_protocols(bytes: &[u8]) -> Vec<ProtocolId> {
    let text = String::from_utf8_lossy(bytes);
    let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    lines.flat_map(str::parse).map(ProtocolId).collect()
}

/// The versions that the agents of trusted machines have named here, by their keys. Earlier releases name an empty one.
#[derive(Debug, Default)]
pub(super) struct AgentVersions(Mutex<BTreeMap<Fingerprint, (String, Instant)>>);

impl AgentVersions {
    /// A machine can send any text as its version, so it is cut to this many characters.
    const MAX_LENGTH: usize = 32;

    /// Records the version that a machine's agent has just named.
    pub fn note(&self, key: Fingerprint, version: &str) {
        self.0.lock().insert(key, (version.chars().take(Self::MAX_LENGTH).collect(), Instant::now()));
    }

    /// The versions that were named within [`VERSION_KEPT_FOR`]. Older ones are forgotten.
    pub fn recent(&self) -> Vec<(Fingerprint, String)> {
        let mut versions = self.0.lock();
        versions.retain(|_, (_, at)| at.elapsed() < VERSION_KEPT_FOR);
        versions.iter().map(|(key, (version, _))| (*key, version.clone())).collect()
    }
}

/// The protocols that have had routers lately, with the last such time in ms since the Unix epoch.
#[derive(Debug, Default)]
pub(crate) struct RecentProtocols(pub BTreeMap<Destination, u64>);

impl RecentProtocols {
    /// Adds the protocols that have routers, and forgets those that have long had none. A protocol also stays while it
    /// is `unrouted`, which means that clients still ask for it. Returns the protocols if they have changed.
    pub fn update(&mut self, model: &Model, unrouted: &BTreeSet<ProtocolId>, now_ms: u64) -> Option<Vec<ProtocolId>> {
        let before = self.protocols();

        for (destination, seen_ms) in &mut self.0 {
            if unrouted.contains(&destination.protocol) {
                *seen_ms = now_ms;
            }
        }
        for (destination, _) in model.destinations() {
            if destination.provider == ProviderId::ANY {
                self.0.insert(destination, now_ms);
            }
        }
        self.0.retain(|_, seen_ms| now_ms.saturating_sub(*seen_ms) < PROTOCOL_REMEMBERED_MS);

        let after = self.protocols();
        if after == before { None } else { Some(after) }
    }

    fn protocols(&self) -> Vec<ProtocolId> {
        self.0.keys().map(|any| any.protocol).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &[u8] = b"41\n253\n";

    #[test]
    fn a_file_that_is_cut_or_zeroed_names_no_other_protocol() {
        let all = [ProtocolId(41), ProtocolId(253)];
        assert_eq!(parse_protocols(STORED), all);
        for at in 0..STORED.len() {
            let mut zeroed = STORED.to_vec();
            zeroed[at] = 0;
            for damaged in [&STORED[..at], &zeroed] {
                assert!(parse_protocols(damaged).iter().all(|protocol| all.contains(protocol)), "{damaged:?}");
            }
        }
    }

    #[test]
    fn a_byte_that_is_no_text_loses_only_its_line() {
        assert_eq!(parse_protocols(b"4\xb1\n253\n"), [ProtocolId(253)]);
    }
}
