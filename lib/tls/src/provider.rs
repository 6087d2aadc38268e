//! The cryptography of every TLS and QUIC connection of dmux.

use rustls::crypto::{CryptoProvider, ring};

/// The algorithms of the crate `ring`, which the handshakes of peers and the certificates also use.
#[expect(deprecated, reason = "rustls deprecates it only because it has no post-quantum key exchange")]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}
