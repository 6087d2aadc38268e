//! The token of an invitation to *peer*, that is to exchange routers between two operators' clusters: one line of text
//! that the inviting operator gives to the invited one.
//!
//! ```text
//! dmux-peer-1.<base64url of the protobuf message and its CRC-32>
//! ```
//!
//! The CRC tells a mistyped token from a wrong one. Invitations of machines use the same form with another prefix.

use std::collections::BTreeSet;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message;

use super::{messages, wire};
use crate::admission::chain::fingerprint;
use crate::model::peering::{ClusterId, Description, MAX_LISTENERS, PeeringRefusal, Reason};
use crate::model::{Fingerprint, Model};

const PREFIX: &str = "dmux-peer-";
const VERSION: u32 = 1;

/// Maximum length in bytes, above that of a token with all addresses and authorities.
const MAX_TEXT: usize = 16 << 10;

/// All that another cluster needs to find this one, to recognise it, and to be accepted by it.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The inviting cluster.
    pub cluster: ClusterId,
    pub name: String,
    /// The addresses of its listeners.
    pub addresses: Vec<String>,
    /// The keys of the CAs of its controllers.
    pub authorities: BTreeSet<Fingerprint>,
    /// Proves the invitation to the inviting cluster.
    pub secret: [u8; 32],
    /// Ms since the Unix epoch.
    pub expires_at: u64,
}

impl fmt::Debug for Token {
    /// Omits the secret, because debug output ends up in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Token {
    /// A token of the cluster with this description.
    pub fn new(own: Description, secret: [u8; 32], expires_at: u64) -> Self {
        let Description { cluster, name, addresses, controller_authorities: authorities, .. } = own;
        Self { cluster, name, addresses, authorities, secret, expires_at }
    }

    /// The hash by which clusters store the secret.
    pub fn invitation(&self) -> Fingerprint {
        fingerprint(&self.secret)
    }

    /// The [`invitation`](Self::invitation) of a token with this secret.
    pub fn invitation_of(secret: &[u8; 32]) -> Fingerprint {
        fingerprint(secret)
    }

    /// The token as text, for another cluster.
    pub fn text(&self) -> String {
        self.text_after(PREFIX)
    }

    /// The token as text, with any prefix.
    pub fn text_after(&self, prefix: &str) -> String {
        let mut bytes = wire::Token {
            cluster: self.cluster.0,
            name: self.name.clone(),
            addresses: self.addresses.clone(),
            controller_authorities: self.authorities.iter().map(|key| key.0.to_vec()).collect(),
            secret: self.secret.to_vec(),
            expires_at_ms: self.expires_at,
        }
        .encode_to_vec();
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        format!("{prefix}{VERSION}.{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Reads a token. White space is ignored, because mail programs break long lines.
    pub fn parse(text: &str) -> Result<Self, PeeringRefusal> {
        Self::parse_after(PREFIX, "dmux peer invite", text)
    }

    /// As [`parse`](Self::parse), for a token with any prefix. The error names the `command` that prints such tokens.
    pub fn parse_after(prefix: &str, command: &str, text: &str) -> Result<Self, PeeringRefusal> {
        let text: String = text.chars().filter(|c| !c.is_whitespace()).take(MAX_TEXT).collect();
        let Some((version, content)) = text.strip_prefix(prefix).and_then(|rest| rest.split_once('.')) else {
            let why = format!("this is not a token; give the line from `{command}` that begins with {prefix}");
            return Err(Reason::TokenInvalid.because(why));
        };
        if version.parse().is_ok_and(|version: u32| version > VERSION) {
            return Err(Reason::LaterRelease.because("the token is of a later release; upgrade dmux here"));
        }
        let token = if version == VERSION.to_string() { Self::decode(content) } else { None };
        token.ok_or_else(|| Reason::TokenInvalid.because("the token is mistyped or cut off; copy it again"))
    }

    /// Reads the part after the dot; `None` if it is damaged.
    fn decode(content: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(content).ok()?;
        let (bytes, crc) = bytes.split_last_chunk()?;
        if crc32fast::hash(bytes).to_be_bytes() != *crc {
            return None;
        }

        let token = wire::Token::decode(bytes).ok()?;
        if !(1..=MAX_LISTENERS).contains(&token.addresses.len()) {
            return None;
        }
        Some(Self {
            cluster: ClusterId(token.cluster),
            name: token.name,
            addresses: token.addresses,
            authorities: messages::fingerprints(&token.controller_authorities).ok()?,
            secret: token.secret.try_into().ok()?,
            expires_at: token.expires_at_ms,
        })
    }

    /// Checks all that the accepting cluster can check by itself, so that a fault here does not use the token up.
    pub fn check(&self, model: &Model, at: u64, name: Option<&str>) -> Result<(), PeeringRefusal> {
        // This fails if the cluster is not set up for peering.
        model.description(None)?;
        model.check_new_peer(self.cluster, &self.authorities, &self.name, name)?;
        if let Some(peer) = model.peer(self.cluster).filter(|peer| peer.invitation == self.invitation()) {
            return Err(Reason::TokenUsed.because(format!("the token has been used: {} is a peer already", peer.name)));
        }
        if self.expires_at <= at {
            return Err(
                Reason::TokenExpired.because("the token has expired; ask for a new one from `dmux peer invite`")
            );
        }
        Ok(())
    }
}
