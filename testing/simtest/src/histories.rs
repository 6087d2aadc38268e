//! The history of a cluster's replicated state, with the invariants that compare it across nodes and over time.
//!
//! Each node reports every state that it applies to [`AppliedStates::note`]. A violation is stored, and fails the run
//! at its next check. To detect lost writes, a run keeps changing the configuration: each version gives one service
//! another address, whose last byte is the version's *marker*.
//!
//! | invariant | what a violation would mean |
//! | --- | --- |
//! | all nodes have the same state at each log index | a command is not deterministic |
//! | an acknowledged configuration is the one that is applied | a write was lost |
//! | the sequence number of a router's registration never falls | a replayed message was accepted |
//! | no registered router has a revoked key | a revocation has had no effect |
//! | a node's Raft term never falls | it could vote twice in one term |
//!
//! A *provisional* registration is one that a gateway has accepted without a quorum. A crash may lose it, so such
//! losses are recorded for the other checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_controller::model::{Fingerprint, Model, Registered, RegistrationKey};
use dmux_controller::runtime::Replicated;
use dmux_raft_store::Store;
use dmux_wire::ServiceIndex;
use parking_lot::{Mutex, MutexGuard};

use crate::topology::{self, Site};
use crate::world::World;

/// The service whose address has the marker.
pub const MOVED_SERVICE: ServiceIndex = ServiceIndex(2);

/// The states that all nodes have applied.
#[derive(Default)]
pub struct AppliedStates(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    /// For each log index, the first state that was reported.
    digests: BTreeMap<u64, Digest>,
    /// The marker of each configuration version that was applied, and of each that was acknowledged to an operator.
    applied_markers: BTreeMap<u64, u8>,
    acknowledged: BTreeMap<u64, u8>,
    /// Last sequence number of each registration. It must never decrease, because a replayed message would have been
    /// accepted.
    sequences: BTreeMap<RegistrationKey, u64>,
    /// Keys in the certificate chain of every registration so far.
    chains: BTreeMap<RegistrationKey, Vec<Fingerprint>>,
    /// Latest term of each node. It must never decrease, because the node could vote twice in one term.
    terms: BTreeMap<u64, u64>,
    /// Provisional registrations that a crash has lost, and when.
    lost: BTreeMap<RegistrationKey, Duration>,
    /// Highest log index that any node has applied.
    highest_index: u64,
    /// The first violation.
    violation: Option<String>,
}

/// The checksum of a state, and the site that has reported it.
#[derive(Clone, Copy)]
struct Digest {
    checksum: u32,
    site: Site,
}

/// The marker of a state's configuration.
fn marker_of(model: &Model) -> u8 {
    model.config().services.get(&MOVED_SERVICE).map_or(0, |address| address.octets()[3])
}

/// For the log: the number, the gateway and the sequence number of each registered router.
fn describe_registrations(model: &Model) -> String {
    let mut descriptions = Vec::new();
    for Registered { registration, .. } in model.registrations() {
        let number = registration.key.router.ip().to_bits() - topology::address(0).ip().to_bits();
        descriptions.push(format!("{number}@{} #{}", registration.gateway, registration.sequence));
    }
    descriptions.join(", ")
}

impl AppliedStates {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock()
    }

    /// Records a node's state, which must be equal on all nodes at the same log index.
    pub fn note(&self, world: &World, site: Site, store: &Store<Replicated>) {
        store.read(|state| self.note_state(world, site, state));
    }

    fn note_state(&self, world: &World, site: Site, model: &Replicated) {
        let index = model.applied();
        let mut seen = self.seen();
        if index > seen.highest_index {
            seen.highest_index = index;
            seen.check_registrations(index, model);
            world.log(|| format!("index {index}: {}", describe_registrations(model)));
        }

        let checksum = crc32fast::hash(&model.snapshot().unwrap_or_default());
        let first = *seen.digests.entry(index).or_insert(Digest { checksum, site });
        if first.checksum != checksum {
            seen.violate(format!("at log index {index} site {site} has another state than site {} had", first.site));
        }

        let version = model.config().version;
        let marker = marker_of(model);
        if *seen.applied_markers.entry(version).or_insert(marker) != marker {
            seen.violate(format!("configuration {version} was two different ones"));
        }
        seen.compare_markers(version);
    }

    /// Records an acknowledged configuration.
    pub fn note_acknowledged(&self, version: u64, marker: u8) {
        let mut seen = self.seen();
        if *seen.acknowledged.entry(version).or_insert(marker) != marker {
            seen.violate(format!("two different configurations {version} were acknowledged"));
        }
        seen.compare_markers(version);
    }

    /// Records a node's term, which must never decrease.
    pub fn note_term(&self, node: u64, term: u64) {
        let mut seen = self.seen();
        let before = seen.terms.get(&node).copied().unwrap_or(0);
        if before > term {
            seen.violate(format!("node {node} was in term {before} and is in term {term} again"));
        }
        seen.terms.insert(node, before.max(term));
    }

    /// Records that a node has lost its disk, and must not take part under its old id.
    pub fn note_wiped(&self, node: u64) {
        self.seen().terms.remove(&node);
    }

    /// Records the registrations that only a crashed controller had.
    pub fn note_lost_provisional(&self, keys: BTreeSet<RegistrationKey>, now: Duration) {
        self.seen().lost.extend(keys.into_iter().map(|key| (key, now)));
    }

    /// When a crash has last lost a provisional registration.
    pub fn provisional_lost_at(&self, key: &RegistrationKey) -> Option<Duration> {
        self.seen().lost.get(key).copied()
    }

    /// The keys of a router's certificate chain, its own first; empty if it was never registered.
    pub fn certificate_keys(&self, key: &RegistrationKey) -> Vec<Fingerprint> {
        self.seen().chains.get(key).cloned().unwrap_or_default()
    }

    /// The highest log index that any node has applied.
    pub(super) fn highest_index(&self) -> u64 {
        self.seen().highest_index
    }

    /// Fails with the first violation, if there has been one.
    pub(super) fn check(&self) -> Result<(), String> {
        match &self.seen().violation {
            Some(violation) => Err(violation.clone()),
            None => Ok(()),
        }
    }

    /// The latest acknowledged configuration version.
    pub(super) fn newest_acknowledged_version(&self) -> u64 {
        self.seen().acknowledged.keys().next_back().copied().unwrap_or(0)
    }
}

impl Seen {
    fn violate(&mut self, text: String) {
        self.violation.get_or_insert(text);
    }

    /// Checks the registrations of the newest state: no sequence number decreases, and no key is revoked.
    fn check_registrations(&mut self, index: u64, model: &Model) {
        for Registered { registration, .. } in model.registrations() {
            let router = registration.key.router;
            // Routers that are imported from another cluster are left out. An import has the number of the router's
            // last registration there, which may be below a number that this cluster has had for it.
            if !model.is_imported(registration) {
                let before = self.sequences.insert(registration.key, registration.sequence);
                if before.is_some_and(|before| before > registration.sequence) {
                    self.violate(format!("at log index {index} the sequence of {router} falls"));
                }
            }

            if let Some(revoked) = model.revoked(&registration.chain) {
                self.violate(format!("at log index {index} {router} is registered, and its key {revoked} revoked"));
            }
            self.chains.insert(registration.key, registration.chain.clone());
        }
    }

    /// Checks that the configuration that was acknowledged under a version is the one that was applied.
    fn compare_markers(&mut self, version: u64) {
        if let (Some(acknowledged), Some(seen)) = (self.acknowledged.get(&version), self.applied_markers.get(&version))
            && acknowledged != seen
        {
            self.violate(format!("configuration {version} was acknowledged and is another now"));
        }
    }
}
