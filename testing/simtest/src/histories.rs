//! History of all nodes' states, and the parts of it that must never be reverted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_controller::model::{Fingerprint, Model, RegistrationKey};
use dmux_controller::runtime::Replicated;
use dmux_raft_store::Store;
use dmux_wire::ServiceIndex;
use parking_lot::{Mutex, MutexGuard};

use crate::topology::Site;
use crate::world::World;

/// The service that the test's configuration changes move.
pub const MOVED_SERVICE: ServiceIndex = ServiceIndex(2);

/// The states that all nodes have applied.
#[derive(Default)]
pub struct AppliedStates(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    /// Log index → digest of the state after it, and the first site that applied it.
    digests: BTreeMap<u64, (u32, Site)>,
    /// Configuration version → position of the moved service.
    configs: BTreeMap<u64, u8>,
    /// The same for acknowledged configurations.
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
    top: u64,
    broken: Option<String>,
}

/// Position of the moved service in a configuration.
fn moved_to(model: &Model) -> u8 {
    model.config().services.get(&MOVED_SERVICE).map_or(0, |address| address.octets()[3])
}

/// A short description of all registrations.
fn registered(model: &Model) -> String {
    let each = model.registrations().map(|r| {
        let registration = &r.registration;
        format!(
            "{}@{} #{}",
            registration.key.router.ip().octets()[3] - 100,
            registration.gateway,
            registration.sequence
        )
    });
    each.collect::<Vec<_>>().join(", ")
}

impl AppliedStates {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock()
    }

    /// Records a node's state, which must be equal on all nodes at the same log index.
    pub fn note(&self, world: &World, site: Site, store: &Store<Replicated>) {
        let (index, digest, version, moved) = store.read(|r| {
            let bytes = r.snapshot().unwrap_or_default();
            (r.applied(), crc32fast::hash(&bytes), r.config().version, moved_to(r))
        });
        let mut seen = self.seen();
        if index > seen.top {
            seen.top = index;
            store.read(|r| seen.follow(index, r));
            world.log(|| format!("index {index}: {}", store.read(|r| registered(r))));
        }
        let (before, first) = *seen.digests.entry(index).or_insert((digest, site));
        if before != digest {
            seen.broken.get_or_insert(format!(
                "at log index {index} node {} has another state than node {} had",
                site + 1,
                first + 1
            ));
        }
        if *seen.configs.entry(version).or_insert(moved) != moved {
            seen.broken.get_or_insert(format!("configuration {version} was two different ones"));
        }
        seen.compare(version);
    }

    /// Records an acknowledged configuration.
    pub fn acknowledged(&self, version: u64, moved: u8) {
        let mut seen = self.seen();
        if *seen.acknowledged.entry(version).or_insert(moved) != moved {
            seen.broken.get_or_insert(format!("two different configurations {version} were acknowledged"));
        }
        seen.compare(version);
    }

    /// Records a node's term, which must never decrease.
    pub fn in_term(&self, node: u64, term: u64) {
        let mut seen = self.seen();
        let before = seen.terms.get(&node).copied().unwrap_or(0);
        if before > term {
            seen.broken.get_or_insert(format!("node {node} was in term {before} and is in term {term} again"));
        }
        seen.terms.insert(node, before.max(term));
    }

    /// Records that a node has lost its disk, and must not take part under its old id.
    pub fn wiped(&self, node: u64) {
        self.seen().terms.remove(&node);
    }

    /// Records the registrations that only a crashed controller had.
    pub fn lose_provisional(&self, keys: BTreeSet<RegistrationKey>, now: Duration) {
        self.seen().lost.extend(keys.into_iter().map(|key| (key, now)));
    }

    /// When a crash has last lost a provisional registration.
    pub fn lost_at(&self, key: &RegistrationKey) -> Option<Duration> {
        self.seen().lost.get(key).copied()
    }

    /// The keys of a router's certificate chain, its own first; empty if it was never registered.
    pub fn chain(&self, key: &RegistrationKey) -> Vec<Fingerprint> {
        self.seen().chains.get(key).cloned().unwrap_or_default()
    }

    pub(super) fn top(&self) -> u64 {
        self.seen().top
    }

    pub(super) fn broken(&self) -> Result<(), String> {
        self.seen().broken.clone().map_or(Ok(()), Err)
    }

    /// The latest acknowledged configuration version.
    pub(super) fn newest(&self) -> u64 {
        self.seen().acknowledged.keys().next_back().copied().unwrap_or(0)
    }
}

impl Seen {
    fn follow(&mut self, index: u64, model: &Model) {
        for registered in model.registrations() {
            let new = &registered.registration;
            // An import has the number of the router's last registration, which may be below that of an adoption.
            let before = if model.is_imported(new) { None } else { self.sequences.insert(new.key, new.sequence) };
            if before.is_some_and(|before| before > new.sequence) {
                self.broken.get_or_insert(format!("at log index {index} the sequence of {} falls", new.key.router));
            }
            if let Some(revoked) = model.revoked(&new.chain) {
                let text =
                    format!("at log index {index} {} is registered, and its key {revoked} revoked", new.key.router);
                self.broken.get_or_insert(text);
            }
            self.chains.insert(new.key, new.chain.clone());
        }
    }

    fn compare(&mut self, version: u64) {
        if let (Some(acknowledged), Some(seen)) = (self.acknowledged.get(&version), self.configs.get(&version))
            && acknowledged != seen
        {
            self.broken.get_or_insert(format!("configuration {version} was acknowledged and is another now"));
        }
    }
}
