//! The source addresses of multicast senders. A host's IPv4 and IPv6 addresses are hashes of its public key (as in RFC
//! 3972). Any router can check them, so a sender keeps its addresses when it moves to another router, and no router
//! assigns any.
//!
//! A host makes its [`Identity`] at its start. When it attaches to a router, that router sends it a number, the
//! *cookie*. The host answers with a [`Proof`]: its public key, and its signature of the cookie. The router computes
//! the addresses from that key, and accepts the host's packets from no others.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use crate::scope::covers;

/// The IPv4 sources: the half of the reserved class E that lacks the broadcast address.
pub const IPV4_SOURCES: (Ipv4Addr, u8) = (Ipv4Addr::new(240, 0, 0, 0), 5);
/// The IPv6 sources: a unique local prefix (RFC 4193).
pub const IPV6_SOURCES: (Ipv6Addr, u8) = (Ipv6Addr::new(0xfd9c, 0x51e7, 0x0f43, 0, 0, 0, 0, 0), 48);
/// Zero bits at the start of a valid hash, as a proof of work. Each bit doubles the cost of searching for a key that
/// has another host's address (RFC 3972 §7.2).
const WORK_BITS: u32 = 16;
/// Start of all signed and hashed bytes, so that they mean nothing in other protocols.
const CONTEXT: &[u8] = b"dmux frm host";

/// Whether an address may be a host's source.
pub fn is_source(address: IpAddr) -> bool {
    covers((IPV4_SOURCES.0.into(), IPV4_SOURCES.1), address) || covers((IPV6_SOURCES.0.into(), IPV6_SOURCES.1), address)
}

/// The source addresses of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceAddresses {
    pub ipv4: Ipv4Addr,
    pub ipv6: Ipv6Addr,
}

impl SourceAddresses {
    /// Whether an address is one of the two.
    pub fn contains(&self, address: IpAddr) -> bool {
        address == self.ipv4 || address == self.ipv6
    }

    /// The addresses of a key. The first half of the hash is the proof of work, and the second half fills the host bits
    /// of both addresses. `None` if the first half lacks its zero bits.
    fn of(public_key: &[u8; 32], modifier: u64) -> Option<Self> {
        let mut hash = Context::new(&SHA256);
        hash.update(CONTEXT);
        hash.update(public_key);
        hash.update(&modifier.to_be_bytes());
        let hash = hash.finish();

        let (first_half, second_half) = hash.as_ref().split_first_chunk()?;
        if u128::from_be_bytes(*first_half).leading_zeros() < WORK_BITS {
            return None;
        }

        let ipv6_bits = u128::from_be_bytes(*second_half.first_chunk()?);
        let ipv4_bits = u32::from_be_bytes(*second_half.first_chunk()?);
        let (ipv4_prefix, ipv4_prefix_len) = IPV4_SOURCES;
        let (ipv6_prefix, ipv6_prefix_len) = IPV6_SOURCES;
        Some(Self {
            ipv4: (ipv4_prefix.to_bits() | ipv4_bits >> ipv4_prefix_len).into(),
            ipv6: (ipv6_prefix.to_bits() | ipv6_bits >> ipv6_prefix_len).into(),
        })
    }
}

/// A host's key, with its addresses.
#[derive(Debug, Clone)]
pub struct Identity {
    key: SigningKey,
    /// The first number with which the key's hash has its zero bits.
    modifier: u64,
    pub sources: SourceAddresses,
}

impl Identity {
    /// Searches for the modifier, which takes about 65,000 hashes. The same key always has the same addresses.
    pub fn new(key: SigningKey) -> Self {
        let public_key = key.verifying_key().to_bytes();
        let mut modifier = 0;
        loop {
            if let Some(sources) = SourceAddresses::of(&public_key, modifier) {
                return Self { key, modifier, sources };
            }
            modifier += 1;
        }
    }

    /// The proof for the router that has sent this cookie.
    pub fn prove(&self, cookie: u64) -> Proof {
        let signature = self.key.sign(&signed(cookie));
        let signature = [*signature.r_bytes(), *signature.s_bytes()];
        Proof { public_key: self.key.verifying_key().to_bytes(), modifier: self.modifier, signature }
    }
}

/// The proof that the receiver of a cookie owns its addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    public_key: [u8; 32],
    modifier: u64,
    signature: [[u8; 32]; 2],
}

impl Proof {
    /// The addresses, if the proof is valid.
    pub fn verify(&self, cookie: u64) -> Option<SourceAddresses> {
        let sources = SourceAddresses::of(&self.public_key, self.modifier)?;
        let signature = Signature::from_components(self.signature[0], self.signature[1]);
        VerifyingKey::from_bytes(&self.public_key).ok()?.verify_strict(&signed(cookie), &signature).ok()?;
        Some(sources)
    }
}

/// The bytes that a host signs for a cookie.
fn signed(cookie: u64) -> Vec<u8> {
    [CONTEXT, &cookie.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_holds_only_for_its_cookie_and_its_key() {
        let [own, other] = [1, 2].map(|seed| Identity::new(SigningKey::from_bytes(&[seed; 32])));
        let proof = own.prove(7);
        assert_eq!(proof.verify(7), Some(own.sources));
        assert_eq!(proof.verify(8), None);
        assert_eq!(Proof { signature: other.prove(7).signature, ..proof }.verify(7), None);
        assert_eq!(Proof { modifier: proof.modifier + 1, ..proof }.verify(7), None);
        assert!(own.sources.ipv4 != other.sources.ipv4 && own.sources.ipv6 != other.sources.ipv6);
    }

    /// Users write these addresses into their programs' configurations.
    #[test]
    fn the_addresses_of_a_key_never_change() {
        let SourceAddresses { ipv4, ipv6 } = Identity::new(SigningKey::from_bytes(&[1; 32])).sources;
        assert_eq!(format!("{ipv4} {ipv6}"), "245.132.128.80 fd9c:51e7:f43:b090:a04:f9c9:8402:3a61");
    }
}
