//! The handshake between two routers as the release before 0.1.1 has it. Unlike the Noise handshake that has replaced
//! it, it has no forward secrecy. A router begins both handshakes at once, so that it also gets a session with a
//! neighbour of that release. This one has a single kind of message:
//!
//! ```text
//!  hello    0 │ own nonce (8) │ the neighbour's nonce, or 0 (8) │ HMAC-SHA256 (32)
//! ```
//!
//! Each hello is answered with a hello that echoes its nonce. A router that gets its own nonce back derives the
//! session's keys from both nonces and the secret, which is the Diffie-Hellman value of the keys in both routers'
//! certificates. A router with a session answers no more hellos, which ends the exchange.

use std::net::Ipv4Addr;

use ring::aead::{CHACHA20_POLY1305, LessSafeKey};
use ring::{hkdf, hmac};

use super::{HELLO, Keys, Progress};

/// Length of a hello without its HMAC.
const HELLO_LEN: usize = 1 + 8 + 8;
/// What a hello echoes while the neighbour's nonce is unknown.
pub const UNKNOWN_NONCE: u64 = 0;
/// The bits that routers with Noise set in their nonces, and refuse in those of others. The HMAC covers them, so
/// nobody can force this handshake on two such routers (as in RFC 8446 §4.1.3).
const HAS_NOISE: u64 = 0xfff << 52;

/// This router's side of the handshake with one neighbour.
#[derive(Debug)]
pub struct Earlier {
    own: Ipv4Addr,
    neighbour: Ipv4Addr,
    secret: hkdf::Prk,
    nonce: u64,
}

impl Earlier {
    /// `shared` is the Diffie-Hellman value, and `context` names the protocol. `nonce` must be random.
    pub fn new(context: &str, shared: &[u8], own: Ipv4Addr, neighbour: Ipv4Addr, nonce: u64) -> Self {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, context.as_bytes()).extract(shared);
        Self { own, neighbour, secret, nonce: nonce | HAS_NOISE }
    }

    /// Handles a neighbour's hello. Returns the answer, and the session's keys if the hello echoes this router's nonce.
    /// The hello of a neighbour that has Noise is ignored. `None` if the hello is forged.
    pub fn receive(&self, datagram: &[u8]) -> Option<Progress> {
        let (hello, tag) = datagram.split_first_chunk::<HELLO_LEN>()?;
        hmac::verify(&self.hello_key(self.neighbour)?, hello, tag).ok()?;

        let neighbours_nonce = u64::from_be_bytes(*hello[1..].first_chunk()?);
        let echoed_nonce = u64::from_be_bytes(*hello.last_chunk()?);
        let both_have_noise = neighbours_nonce & self.nonce & HAS_NOISE == HAS_NOISE;
        if both_have_noise {
            return Some(Progress { answer: None, keys: None });
        }

        let answer = self.hello(neighbours_nonce);
        if echoed_nonce != self.nonce {
            return Some(Progress { answer, keys: None });
        }
        let keys = Keys::Earlier {
            sealing: self.session_key(self.own, [self.nonce, neighbours_nonce])?,
            opening: self.session_key(self.neighbour, [neighbours_nonce, self.nonce])?,
        };
        Some(Progress { answer, keys: Some(keys) })
    }

    /// A hello that echoes the neighbour's nonce, or [`UNKNOWN_NONCE`].
    pub fn hello(&self, echoed: u64) -> Option<Vec<u8>> {
        let hello = [&[HELLO][..], &self.nonce.to_be_bytes(), &echoed.to_be_bytes()].concat();
        let tag = hmac::sign(&self.hello_key(self.own)?, &hello);
        Some([&hello, tag.as_ref()].concat())
    }

    /// The key of the HMAC in a router's hellos.
    fn hello_key(&self, sender: Ipv4Addr) -> Option<hmac::Key> {
        self.derive_key(hmac::HMAC_SHA256, sender, [0; 2])
    }

    /// The key of one direction of the session. The sender's nonce comes first.
    fn session_key(&self, sender: Ipv4Addr, nonces: [u64; 2]) -> Option<Box<LessSafeKey>> {
        let key = self.derive_key(&CHACHA20_POLY1305, sender, nonces)?;
        Some(Box::new(LessSafeKey::new(key)))
    }

    /// Derives a key from the secret, by HKDF.
    fn derive_key<A: hkdf::KeyType, K: for<'a> From<hkdf::Okm<'a, A>>>(
        &self,
        algorithm: A,
        sender: Ipv4Addr,
        nonces: [u64; 2],
    ) -> Option<K> {
        let nonces = nonces.map(u64::to_be_bytes);
        self.secret.expand(&[&sender.octets(), nonces.as_flattened()], algorithm).ok().map(K::from)
    }

    /// Makes this router look like one of the release before 0.1.1.
    #[cfg(test)]
    pub fn forget_noise(&mut self) {
        self.nonce &= !HAS_NOISE;
    }
}
