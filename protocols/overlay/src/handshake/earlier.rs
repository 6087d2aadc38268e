//! The handshake of release 4118787, which has no forward secrecy.
//!
//! ```text
//!  hello    0 │ own nonce (8) │ the neighbour's nonce, or 0 (8) │ HMAC-SHA256 (32)
//! ```
//!
//! The secret is the Diffie-Hellman value of the keys in both routers' certificates.

use std::net::Ipv4Addr;

use ring::aead::{CHACHA20_POLY1305, LessSafeKey};
use ring::{hkdf, hmac};

use super::{HELLO, Keys};

const HELLO_LEN: usize = 1 + 8 + 8;
/// The bits that routers with Noise set in their nonces, and refuse in those of others. The HMAC covers them, so nobody can
/// force this handshake on two such routers (as in RFC 8446 §4.1.3).
const HAS_NOISE: u64 = 0xfff << 52;

#[derive(Debug)]
pub struct Earlier {
    own: Ipv4Addr,
    neighbour: Ipv4Addr,
    secret: hkdf::Prk,
    nonce: u64,
}

impl Earlier {
    pub fn new(context: &str, shared: &[u8], own: Ipv4Addr, neighbour: Ipv4Addr, nonce: u64) -> Self {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, context.as_bytes()).extract(shared);
        Self { own, neighbour, secret, nonce: nonce | HAS_NOISE }
    }

    /// The answer to a hello, and the keys if it has this router's nonce. `None` if it is forged.
    pub fn receive(&self, datagram: &[u8]) -> Option<(Option<Vec<u8>>, Option<Keys>)> {
        let (hello, tag) = datagram.split_first_chunk::<HELLO_LEN>()?;
        hmac::verify(&self.key(hmac::HMAC_SHA256, self.neighbour, [0; 2])?, hello, tag).ok()?;
        let nonce = u64::from_be_bytes(*hello[1..].first_chunk()?);
        if nonce & self.nonce & HAS_NOISE == HAS_NOISE {
            return Some((None, None));
        }

        let key = |sender, nonces| self.key(&CHACHA20_POLY1305, sender, nonces).map(LessSafeKey::new).map(Box::new);
        let keys = Keys::Earlier {
            sealing: key(self.own, [self.nonce, nonce])?,
            opening: key(self.neighbour, [nonce, self.nonce])?,
        };
        Some((self.hello(nonce), hello.ends_with(&self.nonce.to_be_bytes()).then_some(keys)))
    }

    pub fn hello(&self, echoed: u64) -> Option<Vec<u8>> {
        let hello = [&[HELLO][..], &self.nonce.to_be_bytes(), &echoed.to_be_bytes()].concat();
        let tag = hmac::sign(&self.key(hmac::HMAC_SHA256, self.own, [0; 2])?, &hello);
        Some([&hello, tag.as_ref()].concat())
    }

    /// The key of one direction, with the sender's nonce first.
    fn key<A: hkdf::KeyType, K: for<'a> From<hkdf::Okm<'a, A>>>(
        &self,
        algorithm: A,
        sender: Ipv4Addr,
        nonces: [u64; 2],
    ) -> Option<K> {
        let nonces = nonces.map(u64::to_be_bytes);
        self.secret.expand(&[&sender.octets(), nonces.as_flattened()], algorithm).ok().map(K::from)
    }

    #[cfg(test)]
    pub fn forget_noise(&mut self) {
        self.nonce &= !HAS_NOISE;
    }
}
