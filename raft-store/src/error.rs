//! Error types. Each message states the problem and the remedy.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The remedy for a directory that must not be used again.
const REJOIN: &str = "move the directory away and start this node under a new node id with --join (and --replaces for the old \
     id), or restore a backup if no other member is left";

/// An error that kept a store from opening, or stopped it.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// An invalid value in [`crate::StoreConfig`].
    #[error("the store's configuration is wrong: {0}")]
    Config(String),
    /// The directory is empty, with [`crate::Start::Existing`].
    #[error(
        "{dir} holds no store: for the first start of a new cluster use --bootstrap; a node whose directory was lost comes back \
         under a new node id with --join"
    )]
    Empty { dir: PathBuf },
    /// The directory exists, but its node never became a member, with [`crate::Start::Existing`].
    #[error(
        "{dir} was created and its node never became a member: start it with the --bootstrap or --join that it was first started with"
    )]
    NeverStarted { dir: PathBuf },
    /// The directory belongs to another node.
    #[error(
        "{dir} belongs to node {found}, not to node {wanted}: give each node its own directory, or correct the node id"
    )]
    WrongNode {
        dir: PathBuf,
        /// Node id in the directory.
        found: u64,
        /// Node id in the configuration.
        wanted: u64,
    },
    /// Another process has locked the directory.
    #[error("{dir} is in use by another process: stop that one first, or give this node its own directory")]
    InUse { dir: PathBuf },
    /// The directory was written by a newer version.
    #[error("{dir} has format {found}, and this release reads formats up to {supported}: use the newer release")]
    Format {
        dir: PathBuf,
        /// Format version of the directory.
        found: u32,
        /// Newest supported version.
        supported: u32,
    },
    /// The directory's content is corrupt.
    #[error("{dir} is damaged ({what}): {}", REJOIN)]
    Corrupt {
        dir: PathBuf,
        /// Description of the damage.
        what: String,
    },
    /// The operating system returned an error.
    #[error("{step} {dir}: {error}")]
    Io {
        /// The failed step.
        step: OpenStep,
        dir: PathBuf,
        /// The operating system's error.
        error: String,
    },
    /// The listener could not be bound.
    #[error("cannot listen on {addr}: {error}")]
    Listen {
        /// The configured address.
        addr: SocketAddr,
        /// The operating system's error.
        error: String,
    },
    /// A non-loopback address without TLS.
    #[error(
        "{addr} is not a loopback address, and no TLS is configured: give a certificate, key and CA, or use 127.0.0.1"
    )]
    NeedsTls { addr: String },
    /// The certificate, key or CA is unusable.
    #[error("the TLS configuration is unusable: {0}")]
    Tls(String),
    /// A peer has recorded this node id with another directory (incarnation).
    #[error("node {peer} refuses node {id}: it has recorded this id with another directory. {}", REJOIN)]
    Forgotten {
        id: u64,
        /// The peer that rejects this node.
        peer: u64,
    },
    /// The directory was rolled back, and has since got entries that contradict the cluster's.
    #[error("{dir} is an old copy, and this node has made changes on it that the cluster does not have: {}", REJOIN)]
    Diverged { dir: PathBuf },
    /// This node was replaced or removed from the cluster.
    #[error(
        "node {id} has been removed from the cluster{}: the voters are {voters}. Do not start it again; to bring its machine back, give it an \
         empty directory and a node id that was never used, and start it with --join",
        .by.map_or_else(String::new, |by| format!(", node {by} has taken its place"))
    )]
    Removed {
        id: u64,
        /// The node that replaced it, if there is exactly one.
        by: Option<u64>,
        /// The voters and their addresses.
        voters: String,
    },
    /// A member rejected the join permanently.
    #[error("joining was refused: {0}")]
    JoinRefused(String),
    /// The target directory of a restore has a store already.
    #[error("{dir} holds a store already: move it away, or name another directory")]
    NotEmpty { dir: PathBuf },
    #[error("this is not a backup that can be restored: {0}")]
    Backup(String),
    #[error("raft stopped: {0}")]
    Raft(String),
}

/// The step in which a system call failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenStep {
    /// Creating the directory.
    Create,
    /// Opening the database.
    Open,
    Read,
    Write,
    /// Making writes durable.
    Sync,
}

impl std::fmt::Display for OpenStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            OpenStep::Create => "cannot create",
            OpenStep::Open => "cannot open",
            OpenStep::Read => "cannot read",
            OpenStep::Write => "cannot write",
            OpenStep::Sync => "cannot make durable",
        })
    }
}

/// The reason why a proposal was not acknowledged.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// No leader accepted the command before the deadline: it is not applied and never will be.
    #[error(
        "no leader accepted the command within {within:?} (last: {last}): a majority of the voters must be up and reachable"
    )]
    NoLeader {
        /// The caller's deadline.
        within: Duration,
        /// The last error.
        last: String,
    },
    /// A leader had accepted the command when the deadline passed: it may or may not be applied.
    #[error("the command was not confirmed within {within:?}: it may still be applied later (last: {last})")]
    Unknown {
        /// The caller's deadline.
        within: Duration,
        /// The last error.
        last: String,
    },
    /// The command is too large to replicate.
    #[error("the command has {size} bytes, the limit is {max}")]
    TooLarge { size: usize, max: usize },
    /// Some members run a release that does not support the command.
    #[error("the command cannot be proposed: {0}")]
    NotYet(String),
    /// The command or its reply does not decode, because members run different versions.
    #[error("the command or its reply does not decode: {0}: do all members run the same version?")]
    Codec(String),
    /// This node has stopped.
    #[error("the store has stopped: {0}")]
    Stopped(String),
}

/// The reason why a linearizable read failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// No majority confirmed a leader before the deadline.
    #[error("no majority confirmed the state within {within:?} (last: {last}); read() still serves this node's copy")]
    NoQuorum {
        /// The caller's deadline.
        within: Duration,
        /// The last error.
        last: String,
    },
    /// This node has stopped.
    #[error("the store has stopped: {0}")]
    Stopped(String),
}

/// The reason why a request to another member's application has no answer.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    #[error("node {0} is not another member of the cluster")]
    NoMember(u64),
    /// The request may have arrived nevertheless.
    #[error("node {id} did not answer: {why}")]
    NoAnswer { id: u64, why: String },
}

/// The reason why a membership change failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// The cluster rejected the change. A retry would be rejected too.
    #[error("the membership change was refused: {0}")]
    Refused(String),
    /// No leader completed the change before the deadline. It may still happen.
    #[error("the membership change was not confirmed within {within:?} (last: {last})")]
    Timeout {
        /// The caller's deadline.
        within: Duration,
        /// The last error.
        last: String,
    },
    /// This node has stopped.
    #[error("the store has stopped: {0}")]
    Stopped(String),
}
