//! The state of the encryption, as the status of a client and of a router has it.

use serde::{Deserialize, Serialize};

/// Encryption between a client and its router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EncryptionStatus {
    /// Whether packets are encrypted now.
    pub active: bool,
    /// Whether the client sends and accepts no packets in the clear.
    pub required: bool,
    /// Name in the router's certificate; `None` if certificates are not checked.
    pub router: Option<String>,
    /// Reason why the last handshake failed.
    pub problem: Option<String>,
    /// Number of packets that were dropped because they were forged or damaged.
    #[serde(default)]
    pub failed_decryptions: u64,
}

/// Encryption between a router and its clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RouterEncryptionStatus {
    /// Whether the router serves no clients in the clear.
    pub required: bool,
    /// Number of sessions. A client has two for some minutes after a handshake.
    pub sessions: usize,
    /// Number of packets that were dropped because they were forged or damaged.
    pub failed_decryptions: u64,
    /// Number of packets that were dropped because they were in the clear.
    pub refused_in_clear: u64,
}
