//! Messages between a host and its nearest i3 server: a header in postcard's encoding, then a payload or padding. A
//! host first *attaches*. It then inserts *triggers*, which make the servers pass it the packets for an identifier, and
//! sends packets to identifiers.
//!
//! ```text
//!  host                                         server
//!    ── Refresh, with a random cookie ────────────▶
//!    ◀─────────────────── Cookie, not attached ──
//!    ── Attach, with the signed cookie ───────────▶
//!    ◀─────────────────────── Cookie, attached ──
//!    ── Insert, Remove, Send, Refresh ────────────▶
//! ```
//!
//! A *cookie* is a number that the server derives from the host's return path and the time. A host that returns it has
//! proved that it receives on that path. A *stack* is a list of identifiers that a packet visits in order.

use dmux_overlay::encoding::Malformed;
use dmux_overlay::hosts::Refusal;
use dmux_overlay::mesh::Rejection;
use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use serde::{Deserialize, Serialize};

use crate::id::{Id, Name};

/// Maximum length of a packet for one identifier. Each further identifier of its stack takes 32 bytes of it.
pub const MAX_PAYLOAD: usize = 1376;
/// Maximum number of identifiers in a stack.
pub const MAX_STACK: usize = 4;
/// Maximum number of triggers of one host, and of one prefix (the first half of an identifier).
pub const MAX_TRIGGERS: usize = 1024;
/// A host pads its refreshes to this length. That leaves room for the answer, because a server sends no cookie in a
/// message that is longer than the request.
pub const REFRESH_LEN: usize = 48;

/// The destination of a trigger's packets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Target {
    /// The host that inserts it, wherever it moves.
    Host,
    /// These identifiers in order, before the rest of the packet's stack.
    Stack(Vec<Id>),
}

/// Reason why a trigger is refused, or a packet is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Error {
    #[error("a message is truncated")]
    Malformed,
    #[error("the packet or its stack is too long, or the stack is empty")]
    TooLong,
    #[error("the host has not returned a cookie")]
    NotAttached,
    #[error("the host's signature is wrong")]
    WrongSignature,
    #[error("the identifier is the name of another key")]
    NotTheOwner,
    #[error("the host, the identifier or the server has too many triggers")]
    TooManyTriggers,
    #[error("the server has too many hosts, or too many behind this address")]
    TooManyHosts,
    #[error("the host inserts triggers or attaches too often")]
    InsertionRate,
    #[error("the host sends faster than the server's --host-rate")]
    SendingRate,
    #[error("the identifier has no trigger")]
    NoTrigger,
    #[error("the packet has passed too many triggers with stacks")]
    ChainTooLong,
    #[error("the sender is no certified server")]
    NotAServer,
    #[error("the trigger was removed or replaced before the server's answer")]
    Withdrawn,
}

impl From<Malformed> for Error {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        if rejection == Rejection::Malformed { Self::Malformed } else { Self::NotAServer }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        if refusal == Refusal::TooFrequent { Self::InsertionRate } else { Self::TooManyHosts }
    }
}

/// Checks the lengths of a stack and its packet.
pub fn check(stack: &[Id], payload: &[u8]) -> Result<(), Error> {
    let [_, further_ids @ ..] = stack else { return Err(Error::TooLong) };
    if stack.len() > MAX_STACK || size_of_val(further_ids) + payload.len() > MAX_PAYLOAD {
        return Err(Error::TooLong);
    }
    Ok(())
}

/// The header of a host's message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToServer {
    /// The last cookie of the server; a random number before the first one.
    #[serde(with = "postcard::fixint::be")]
    pub cookie: u64,
    pub request: Request,
}

/// The kind of a host's message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// A packet for this stack follows.
    Send(Vec<Id>),
    /// Inserts or renews a trigger.
    Insert(Id, Target),
    Remove(Id),
    /// The host is still at this path. Padding follows.
    Refresh,
    /// The answer to a `Cookie` that says that the host is not attached.
    Attach(Proof),
}

/// The header of a server's message. A `cookie` that is echoed shows that the message is an answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToHost {
    /// A packet follows. The first identifier of its stack has matched.
    Packet(Vec<Id>),
    /// The answer to a refresh or an attachment, or to any message of a host that is not attached.
    Cookie {
        /// The cookie of the request.
        cookie: u64,
        /// The cookie for the next requests.
        next: u64,
        is_attached: bool,
        /// The first bits of identifiers that this server has itself.
        locator: u32,
        /// Changes when a server comes or goes. Triggers may then belong on other servers, so the host inserts them
        /// again.
        epoch: u32,
    },
    /// The answer to an insertion.
    Inserted { cookie: u64, id: Id, result: Result<(), Error> },
    /// A packet of the host has found no trigger for this identifier.
    NoTrigger { cookie: u64, id: Id },
    /// The server has no room for the host.
    Full { cookie: u64 },
}

/// The proof that the receiver of a cookie has a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    pub public_key: [u8; 32],
    /// In two halves, because serde has no arrays of more than 32 elements.
    signature: [[u8; 32]; 2],
}

impl Proof {
    /// Signs a cookie.
    pub fn new(key: &SigningKey, cookie: u64) -> Self {
        let signature = key.sign(&signed(cookie));
        Self { public_key: key.verifying_key().to_bytes(), signature: [*signature.r_bytes(), *signature.s_bytes()] }
    }

    /// The name of the key, if it has signed this cookie.
    pub fn verify(&self, cookie: u64) -> Result<Name, Error> {
        let signature = Signature::from_components(self.signature[0], self.signature[1]);
        let key = VerifyingKey::from_bytes(&self.public_key).map_err(|_| Error::WrongSignature)?;
        key.verify_strict(&signed(cookie), &signature).map_err(|_| Error::WrongSignature)?;
        Ok(Name::of(&self.public_key))
    }
}

/// The bytes that a host signs for a cookie. Their beginning makes them meaningless in other protocols.
fn signed(cookie: u64) -> Vec<u8> {
    [&b"dmux i3 host"[..], &cookie.to_be_bytes()].concat()
}
