//! Identifiers, to which packets are sent, and the names of keys. A host receives the packets for an identifier by
//! inserting a *trigger* for it at the servers.
//!
//! An identifier has a prefix and a suffix of 128 bits each. The first 32 bits of the prefix are its *locator*, which
//! selects the servers. The very first bit is set if the prefix is the name of a key.

use std::fmt;
use std::str::FromStr;

use data_encoding::BASE32_DNSSEC;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// The first bit of a prefix that is derived from a key.
const NAME_BIT: u128 = 1 << 127;

/// An identifier of 256 bits. A packet goes to the triggers with the same prefix and the longest match of the suffix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Id {
    /// If its first bit is set, it is a [`Name`], and only the owner of that key may insert triggers for it.
    #[serde(with = "postcard::fixint::be")]
    pub prefix: u128,
    #[serde(with = "postcard::fixint::be")]
    pub suffix: u128,
}

impl Id {
    /// The public identifier of a text. Any host may insert triggers for it.
    pub fn of(text: &str) -> Self {
        Self { prefix: hash(b"dmux i3 text", text.as_bytes()) & !NAME_BIT, suffix: 0 }
    }

    /// The 32 bytes of this identifier, to send it to another host.
    pub fn to_bytes(self) -> Vec<u8> {
        [self.prefix, self.suffix].map(u128::to_be_bytes).concat()
    }

    /// The identifier at the start of some bytes, and the rest.
    pub fn split_from(bytes: &[u8]) -> Option<(Self, &[u8])> {
        postcard::take_from_bytes(bytes).ok()
    }

    /// The first 32 bits, which select the servers.
    pub(crate) fn locator(self) -> u32 {
        (self.prefix >> (u128::BITS - u32::BITS)) as u32
    }

    /// An identifier with this locator, whose other bits are random. Only hosts that are told of it can send to it.
    pub(crate) fn private(locator: u32, random: u128) -> Self {
        let prefix = u128::from(locator) << (u128::BITS - u32::BITS) | random >> u32::BITS;
        Self { prefix: prefix & !NAME_BIT, suffix: 0 }
    }

    /// Whether the host with this name may insert triggers for this identifier.
    pub(crate) fn may_be_inserted_by(self, name: Name) -> bool {
        self.prefix & NAME_BIT == 0 || self.prefix == name.0
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}{:032x}", self.prefix, self.suffix)
    }
}

/// The hash of a public key, with 127 bits. As text it has 26 letters and digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Name(#[serde(with = "postcard::fixint::be")] u128);

impl Name {
    /// The name of an Ed25519 public key.
    pub fn of(public_key: &[u8; 32]) -> Self {
        Self(hash(b"dmux i3 name", public_key) | NAME_BIT)
    }

    /// The identifier with this prefix, and the suffix 0.
    pub fn id(self) -> Id {
        Id { prefix: self.0, suffix: 0 }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&text(self.0))
    }
}

/// A text is no [`Name`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a name has 26 letters and digits, as `dmux i3 name` prints them")]
#[non_exhaustive]
pub struct InvalidName;

impl FromStr for Name {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        parse(text).filter(|bits| bits & NAME_BIT != 0).map(Self).ok_or(InvalidName)
    }
}

/// Base32 with the extended hex alphabet (RFC 4648 §7), in lower case.
pub(crate) fn text(bits: u128) -> String {
    BASE32_DNSSEC.encode(&bits.to_be_bytes())
}

/// The inverse of [`text`].
pub(crate) fn parse(text: &str) -> Option<u128> {
    let bytes = BASE32_DNSSEC.decode(text.as_bytes()).ok()?;
    Some(u128::from_be_bytes(bytes.try_into().ok()?))
}

/// The first half of a SHA-256 hash. `context` keeps the hashes of texts and of keys apart.
fn hash(context: &[u8], bytes: &[u8]) -> u128 {
    digest(&SHA256, &[context, bytes].concat()).as_ref().first_chunk().copied().map_or(0, u128::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Users keep names in their files.
    #[test]
    fn the_name_of_a_key_never_changes() {
        let name = Name::of(&[b'k'; 32]);
        assert_eq!(name.to_string(), "uh4upjrf2qnd5qui4pavod0tt0");
        assert_eq!(name.to_string().to_uppercase().parse(), Ok(name));
        for text in ["", "laptop", &name.to_string()[1..], &text(7), &format!("{name}0")] {
            assert_eq!(text.parse::<Name>(), Err(InvalidName), "{text}");
        }
    }
}
