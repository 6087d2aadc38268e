//! Replicated state: openraft over sled, with a gRPC transport.
//!
//! This crate is independent of dmux's model. It replicates any [`Application`], a deterministic state machine, and
//! provides a [`Store`], a handle that is cheap to clone. A replicated counter on a cluster of one node:
//!
//! ```
//! use std::net::TcpListener;
//! use std::time::Duration;
//!
//! use dmux_raft_store::{Application, Listen, RestoreError, Start, Store, StoreConfig};
//!
//! struct Counter(u64);
//!
//! impl Application for Counter {
//!     type Command = u64;
//!     type Reply = u64;
//!     const SNAPSHOT_VERSION: u16 = 1;
//!
//!     fn apply(&mut self, _index: u64, amount: u64) -> u64 {
//!         self.0 += amount;
//!         self.0
//!     }
//!
//!     fn snapshot(&self) -> Vec<u8> {
//!         self.0.to_le_bytes().to_vec()
//!     }
//!
//!     fn restore(_version: u16, bytes: &[u8]) -> Result<Self, RestoreError> {
//!         let bytes: [u8; 8] = bytes.try_into().map_err(|_| RestoreError("not 8 bytes".to_owned()))?;
//!         Ok(Counter(u64::from_le_bytes(bytes)))
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = tempfile::tempdir()?;
//!     let listener = TcpListener::bind("127.0.0.1:0")?;
//!     let members = [(1, listener.local_addr()?.to_string())].into();
//!     let start = Start::Bootstrap { members };
//!     let config = StoreConfig::new(1, dir.path().join("node1"), Listen::Bound(listener), start);
//!     let store = Store::open(config, Counter(0)).await?;
//!
//!     let timeout = Duration::from_secs(10);
//!     store.wait_ready(timeout).await?;
//!     let (_index, total) = store.propose(5, timeout).await?;
//!     assert_eq!(total, 5);
//!     store.linearizable(timeout).await?;
//!     assert_eq!(store.read(|counter| counter.0), 5);
//!     store.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! Every node of the cluster has the same interface:
//!
//! ```text
//! Store::open(StoreConfig, initial state)          starts a member, or returns an error with the remedy
//! StoreBuilder::new(StoreConfig).max_voters(..)    rarely needed settings; .open(initial state)
//! store.propose(command, within)                   replicates, makes durable on a majority, and applies; from any node
//! store.read(|state| ..)                           this node's copy, never waits for Raft
//! store.linearizable(within)                       then read() sees everything acknowledged before the call
//! store.changed()                                  a watch of the last applied index
//! store.status(), store.wait_for(within, |s| ..)   role, leader, term, members, failure
//! store.has_quorum()                               whether commands of this node can be committed now
//! store.hand_over_leadership(to, within)           on the leader, for example before maintenance
//! store.remove_member(id, within)                  through the leader; joining is Start::Join
//! store.backup(within), Store::restore(..)         the state as a file, and a new cluster from it
//! StoppedNode::open(dir)                           a backup without a quorum, or a new cluster from a survivor
//! store.mount(services)                            serves gRPC services of the application to the other members
//! store.channel(id, within)                        a transport for gRPC clients, to the services of another member
//! store.ask(id, question, within)                  a request to another member's application, which has called store.answer(..)
//! store.shutdown()
//! ```
//!
//! ```text
//!   propose ──▶ batcher ──▶ openraft core ──▶ LogStore ──▶ Engine (sled) ──▶ flusher thread: journal, fdatasync
//!      │           │             │   ▲                                            │ callbacks
//!      │(follower) │             │   └────────────────────────────────────────────┘
//!      ▼           │             ▼
//!   Peers ── gRPC ─┴──────▶ Service (on the leader)         StateMachine    ──▶ read(), changed()
//! ```
//!
//! # Modules
//! `engine` and `format` store bytes; `log_store`, `state` and `flusher` build openraft's storage on them. `transport`
//! calls other members; `batcher`, `members`, `start`, `leadership`, `own_address` and the election task use it. `service` answers other members.
//! `member_server` has the listener, and adds the application's services. `store` joins these modules, and their tasks
//! run on one thread. `slowness` extends the timeouts of a member whose disk or CPU is slow. `rollback` recognises a
//! directory that has gone back in time.
//!
//! # Guarantees
//! * An acknowledged command is durable on a majority and survives `kill -9` and loss of power of any node.
//! * [`Store::propose`] applies a command at most once: `Ok` means once, [`ProposeError::Unknown`] means once or not
//!   at all, every other error means not at all. It retries only if no log can have the command, so callers with
//!   idempotent commands may simply propose again.
//! * A directory that is damaged, lost or another node's is refused ([`StoreError`]). Nothing is ever reset.
//! * A node whose directory was rolled back learns that from the first member that has seen it confirm more. It then
//!   votes for no log that may lack what it has forgotten, and catches up by itself.
//! * A change of the voters is refused if the new ones have no majority that takes part.
//! * A write that fails stops the node, and damages nothing. [`Store::read`] goes on working.
//! * A node that lost its directory cannot vote again under its old id: every directory has an incarnation, which
//!   the node's peers record ([incarnations](crate#incarnations)).
//!
//! # Incarnations
//! Raft breaks when a voter loses its vote. So each directory gets a random incarnation at creation. Each member
//! records the incarnation of each peer durably before the first vote. Every message contains the incarnations of
//! sender and receiver, and either side refuses a mismatch. A bootstrapping node starts only after every member has
//! recorded its incarnation, so a first start needs all members up once.

mod app;
mod batcher;
mod compat;
mod config;
mod election;
mod election_task;
pub mod engine;
mod error;
mod flusher;
mod format;
mod leadership;
mod levels;
mod log_store;
mod member_runtime;
mod member_server;
mod members;
mod open;
mod own_address;
mod replacement;
mod request_handler;
mod retry_backoff;
mod rollback;
mod rollback_task;
mod service;
mod simulated;
mod slowness;
mod snapshot_watermark;
mod start;
mod state;
mod status;
mod stopped_node;
mod store;
mod transport;
mod types;
mod unsynced_appends;

#[cfg(test)]
mod journal_tests;
#[cfg(test)]
mod storage_tests;

pub use app::{Application, RestoreError};
pub use config::{ELECTION_SLOTS, Listen, SnapshotPolicy, Start, StoreConfig, Timing, TlsConfig};
pub use error::{AskError, MemberError, OpenStep, ProposeError, ReadError, StoreError};
pub use flusher::SyncTime;
pub use member_server::Caller;
pub use request_handler::RequestHandler;
pub use simulated::Simulated;
pub use status::{Contact, Member, Role, Status};
pub use stopped_node::StoppedNode;
pub use store::{Store, StoreBuilder};
pub use transport::{Answer, Call, CallFuture, MemberChannel, Server, Transport, TransportError, who_listens};

#[doc(hidden)]
pub use compat::*;
