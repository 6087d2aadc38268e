//! Refusals in peering, the exchange of protocol routers with another operator's cluster (a *peer*): of the token by
//! which a peering begins, of a peer, or of one of its messages.
//!
//! A refusal has a text for the operator, and a [`Reason`] by which refusals are counted. It is sent to the peer, too.

use dmux_wire::text::escaped;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Maximum length of a refusal's text, in bytes.
const MAX_TEXT: usize = 400;

/// The kind of a refusal, by which refusals are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reason {
    /// The token is unknown to the cluster.
    TokenInvalid,
    TokenUsed,
    TokenExpired,
    /// The token is the accepting cluster's own.
    Oneself,
    /// The name or the cluster id belongs to another peer.
    Conflict,
    /// The cluster is not a peer.
    NotPeer,
    /// A controller's certificate is not accepted.
    Certificate,
    /// The message is from a later release.
    LaterRelease,
    /// The peer was restored from a backup, and may have lost revocations.
    Restored,
    /// No connection, no answer, or no quorum.
    Unavailable,
    /// A gap or a repeat in the numbers of updates.
    Numbering,
    Malformed,
    /// A limit is reached.
    Quota,
    /// A destination that is not imported from this peer.
    NotImported,
    /// A router's CA, chain or signature is not accepted.
    Untrusted,
    /// The address of a peer's gateway or router cannot be used here.
    Address,
}

impl Reason {
    const CODES: [(Self, &str); 16] = [
        (Self::TokenInvalid, "token-invalid"),
        (Self::TokenUsed, "token-used"),
        (Self::TokenExpired, "token-expired"),
        (Self::Oneself, "oneself"),
        (Self::Conflict, "conflict"),
        (Self::NotPeer, "not-peer"),
        (Self::Certificate, "certificate"),
        (Self::LaterRelease, "later-release"),
        (Self::Restored, "restored"),
        (Self::Unavailable, "unavailable"),
        (Self::Numbering, "numbering"),
        (Self::Malformed, "malformed"),
        (Self::Quota, "quota"),
        (Self::NotImported, "not-imported"),
        (Self::Untrusted, "untrusted"),
        (Self::Address, "address"),
    ];

    /// The name in messages, metrics and the replicated state.
    pub fn code(self) -> &'static str {
        Self::CODES.iter().find(|(reason, _)| *reason == self).map_or("", |(_, code)| code)
    }

    /// The reason with this name. The reasons of later releases count as [`Unavailable`](Self::Unavailable).
    pub fn from_code(code: &str) -> Self {
        Self::CODES.iter().find(|(_, known)| *known == code).map_or(Self::Unavailable, |(reason, _)| *reason)
    }

    /// A refusal. The text may quote a peer, so it is escaped and cut.
    pub fn because(self, text: impl AsRef<str>) -> PeeringRefusal {
        let mut text = escaped(text.as_ref(), &[]).into_owned();
        text.truncate(text.floor_char_boundary(MAX_TEXT));
        PeeringRefusal { reason: self, text }
    }
}

/// A refusal with its cause and remedy as text.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("{text}")]
pub struct PeeringRefusal {
    pub reason: Reason,
    pub text: String,
}
