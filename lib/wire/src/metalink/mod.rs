//! Messages between endpoints and their gateway, in the encoding of `proto/dmux/control/v1/metalink.proto`, which also
//! describes the message exchange.
//!
//! A message follows the substrate header ([`Substrate`](crate::Substrate)) and its own length, which is necessary
//! because Ethernet pads short frames. [`encode`] and [`decode`] handle the length, and validate every value of a
//! [`Kind`]. [`Domain::Attach`](crate::control::Domain) defines the signed bytes of an [`Attach`].

mod check;
pub(crate) mod routed_mtu;
#[cfg(test)]
mod tests;
mod values;

use prost::Message;
use thiserror::Error;

use crate::control::generated::{self, metalink_message::Kind as Raw};
use crate::error::split;

pub use crate::control::{MAX_COOKIE, RefusalCode};
pub use check::ValueError;
pub use values::{
    Attach, AttachBody, Attached, Connect, Connected, Discover, Lease, MetanetId, Notice, Offer, OfferedMetanet,
    Pending, Refused, Release, Released, Renew,
};

/// Maximum length of a message, without its length field and all headers. It fits into any Ethernet frame.
pub const MAX_METALINK: usize = 1200;
/// Size of the length field before a message.
pub const LENGTH_LEN: usize = 2;
/// Maximum length of a metanet's name in bytes.
pub const MAX_NAME: usize = 64;

/// An invalid message, received or to be sent.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum MetalinkError {
    /// Longer than [`MAX_METALINK`].
    #[error(
        "a metalink message of {0} bytes is longer than the {MAX_METALINK} allowed; use shorter certificates or a shorter chain"
    )]
    TooLong(usize),
    /// Shorter than the length field requires, or without one.
    #[error("the message is cut off: {have} bytes of {need}")]
    Truncated {
        /// Required bytes.
        need: usize,
        /// Available bytes.
        have: usize,
    },
    /// Not a valid protobuf message.
    #[error("the bytes are not a metalink message: {0}")]
    Malformed(String),
    /// An unknown kind of message, or none.
    #[error("the metalink message is of no known kind")]
    UnknownKind,
}

/// The content of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// Endpoint: searches a gateway.
    Discover(Discover),
    /// Gateway: announces itself and its metanets.
    Offer(Offer),
    /// Endpoint: requests access to the provisioned VLAN.
    Attach(Attach),
    /// Gateway: grants the access.
    Attached(Attached),
    /// Gateway: rejects the request.
    Refused(Refused),
    /// Endpoint: requests a metalink.
    Connect(Connect),
    /// Gateway: the metalink is provisioned.
    Connected(Connected),
    /// Gateway: the metanet's owner has to decide.
    Pending(Pending),
    /// Endpoint: renews the lease.
    Renew(Renew),
    /// Endpoint: releases the metalink.
    Release(Release),
    /// Gateway: the metalink is released.
    Released(Released),
    /// Gateway: a metalink has changed.
    Notice(Notice),
}

impl Kind {
    /// Whether endpoints send this kind. All others come from gateways.
    pub const fn is_request(&self) -> bool {
        matches!(self, Self::Discover(_) | Self::Attach(_) | Self::Connect(_) | Self::Renew(_) | Self::Release(_))
    }
}

/// A decoded message. The nonce is available even if a value is invalid, because the answer needs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decoded {
    /// Chosen by the endpoint and repeated in the answer.
    pub nonce: u64,
    /// The content, or the invalid value.
    pub kind: Result<Kind, ValueError>,
}

/// Encodes a message with its length field, to follow the substrate header.
///
/// # Errors
/// [`MetalinkError::TooLong`].
pub fn encode(nonce: u64, kind: &Kind) -> Result<Vec<u8>, MetalinkError> {
    encode_raw(nonce, kind.to_raw())
}

fn encode_raw(nonce: u64, kind: Raw) -> Result<Vec<u8>, MetalinkError> {
    let message = generated::MetalinkMessage { nonce, kind: Some(kind) };
    let length = message.encoded_len();
    let prefix = u16::try_from(length).ok().filter(|_| length <= MAX_METALINK);
    let prefix = prefix.ok_or(MetalinkError::TooLong(length))?;
    let mut bytes = Vec::with_capacity(LENGTH_LEN + length);
    bytes.extend(prefix.to_be_bytes());
    bytes.extend(message.encode_to_vec());
    Ok(bytes)
}

/// Decodes the bytes after the substrate header. Bytes after the message are padding. Allocates at most a small
/// multiple of [`MAX_METALINK`].
///
/// # Errors
/// The bytes contain no message. A message with an invalid value is not an error here: [`Decoded::kind`] has the value.
pub fn decode(bytes: &[u8]) -> Result<Decoded, MetalinkError> {
    let message = decode_raw(bytes)?;
    let raw = message.kind.ok_or(MetalinkError::UnknownKind)?;
    Ok(Decoded { nonce: message.nonce, kind: Kind::of_raw(raw) })
}

fn decode_raw(bytes: &[u8]) -> Result<generated::MetalinkMessage, MetalinkError> {
    let have = bytes.len();
    let cut = |need| MetalinkError::Truncated { need, have };
    let (prefix, rest) = split::<LENGTH_LEN>("metalink message", bytes).map_err(|_| cut(LENGTH_LEN))?;
    let length = usize::from(u16::from_be_bytes(*prefix));
    if length > MAX_METALINK {
        return Err(MetalinkError::TooLong(length));
    }
    let message = rest.get(..length).ok_or(cut(LENGTH_LEN + length))?;
    generated::MetalinkMessage::decode(message).map_err(|e| MetalinkError::Malformed(e.to_string()))
}

impl Kind {
    fn to_raw(&self) -> Raw {
        match self {
            Self::Discover(m) => Raw::Discover(m.to_raw()),
            Self::Offer(m) => Raw::Offer(m.to_raw()),
            Self::Attach(m) => Raw::Attach(m.to_raw()),
            Self::Attached(m) => Raw::Attached(m.to_raw()),
            Self::Refused(m) => Raw::Refused(m.to_raw()),
            Self::Connect(m) => Raw::Connect(m.to_raw()),
            Self::Connected(m) => Raw::Connected(m.to_raw()),
            Self::Pending(m) => Raw::Pending(m.to_raw()),
            Self::Renew(m) => Raw::Renew(generated::Renew { mli: m.mli }),
            Self::Release(m) => Raw::Release(generated::Release { mli: m.mli }),
            Self::Released(m) => Raw::Released(generated::Released { mli: m.mli }),
            Self::Notice(m) => Raw::Notice(m.to_raw()),
        }
    }

    fn of_raw(raw: Raw) -> Result<Self, ValueError> {
        Ok(match raw {
            Raw::Discover(m) => Self::Discover(Discover::of_raw(m)?),
            Raw::Offer(m) => Self::Offer(Offer::of_raw(m)?),
            Raw::Attach(m) => Self::Attach(Attach::of_raw(m)),
            Raw::Attached(m) => Self::Attached(Attached { idle_after_ms: m.idle_after_ms }),
            Raw::Refused(m) => Self::Refused(Refused::of_raw(m)),
            Raw::Connect(m) => Self::Connect(Connect::of_raw(m)?),
            Raw::Connected(m) => Self::Connected(Connected::of_raw(m)?),
            Raw::Pending(m) => Self::Pending(Pending { retry_after_ms: m.retry_after_ms }),
            Raw::Renew(m) => Self::Renew(Renew { mli: check::mli(m.mli)? }),
            Raw::Release(m) => Self::Release(Release { mli: check::mli(m.mli)? }),
            Raw::Released(m) => Self::Released(Released { mli: check::mli(m.mli)? }),
            Raw::Notice(m) => Self::Notice(Notice::of_raw(m)?),
        })
    }
}
