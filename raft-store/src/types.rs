//! openraft's type parameters: commands and replies are opaque bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, io};

use bytes::Bytes;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::type_config::alias;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::task::JoinHandle;

use crate::status::Member;

openraft::declare_raft_types!(
    /// Opaque commands and replies; members with addresses.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Replies,
        NodeId = u64,
        Node = Member,
);

pub(crate) type NodeId = u64;
pub(crate) type LogId = openraft::LogId<LeaderId<u64, NodeId>>;
pub(crate) type Vote = openraft::Vote<LeaderId<u64, NodeId>>;
pub(crate) type Entry = alias::DefaultEntryOf<TypeConfig>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, SnapshotBytes>;
pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;

/// The vote of a node that has saved none. Every other vote is higher.
pub(crate) const NO_VOTE: Vote = Vote { leader_id: LeaderId { term: 0, node_id: 0 }, committed: false };

/// A log id that no entry is below.
pub(crate) const LOWEST_LOG_ID: LogId = LogId { leader_id: NO_VOTE.leader_id, index: 0 };

/// The id of the entry that node `leader` has appended at `index`, in its `term`.
pub(crate) fn log_id(term: u64, leader: NodeId, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: leader }, index)
}

/// A snapshot's data: the application's versioned bytes.
#[derive(Debug)]
pub(crate) enum SnapshotBytes {
    Here(Vec<u8>),
    /// Being read from the disk. openraft applies nothing while it waits for a snapshot, so it gets this at once.
    Read(JoinHandle<io::Result<Option<Vec<u8>>>>),
}

impl SnapshotBytes {
    /// The bytes. `None`: another snapshot has replaced this one on disk.
    pub(crate) async fn bytes(self) -> io::Result<Option<Vec<u8>>> {
        match self {
            SnapshotBytes::Here(bytes) => Ok(Some(bytes)),
            SnapshotBytes::Read(reading) => reading.await?,
        }
    }
}

/// A byte string that serde writes as one block.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Blob(pub(crate) Bytes);

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BlobVisitor;
        impl<'de> Visitor<'de> for BlobVisitor {
            type Value = Blob;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }
            fn visit_bytes<E>(self, v: &[u8]) -> Result<Blob, E> {
                Ok(Blob(Bytes::copy_from_slice(v)))
            }
            fn visit_byte_buf<E>(self, v: Vec<u8>) -> Result<Blob, E> {
                Ok(Blob(v.into()))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Blob, A::Error> {
                let mut out = Vec::new();
                while let Some(byte) = seq.next_element()? {
                    out.push(byte);
                }
                Ok(Blob(out.into()))
            }
        }
        deserializer.deserialize_byte_buf(BlobVisitor)
    }
}

/// The content of one log entry: commands that were queued together (group commit).
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Proposal {
    pub(crate) commands: Vec<Blob>,
    /// Set when this node's log accepts the proposal. Until then no other member can have it, so after an error it may
    /// be proposed again.
    #[serde(skip)]
    pub(crate) taken: Option<Arc<AtomicBool>>,
}

impl Proposal {
    pub(crate) fn mark_taken(&self) {
        if let Some(taken) = &self.taken {
            taken.store(true, Ordering::Release);
        }
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} commands", self.commands.len())
    }
}

/// One reply for each command of a [`Proposal`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Replies(pub(crate) Vec<Blob>);
