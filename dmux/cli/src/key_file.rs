//! Keys that give a host a lasting identity. They need no certificate.

use std::path::Path;

use anyhow::Context;
use ed25519_dalek::SigningKey;
use ed25519_dalek::pkcs8::spki::der::pem::LineEnding;
use ed25519_dalek::pkcs8::{DecodePrivateKey, EncodePrivateKey, KeypairBytes};

use crate::input::read_text;
use crate::set_up::ca_cmd::write_new;

/// The key in a PEM file. A missing file is created, with a new key.
pub fn load_or_create(path: &Path) -> anyhow::Result<SigningKey> {
    if path.symlink_metadata().is_err() {
        write_new(
            path,
            &KeypairBytes { secret_key: rand::random(), public_key: None }.to_pkcs8_pem(LineEnding::LF)?,
            0o600,
        )?;
    }
    let pem = read_text(path).with_context(|| format!("{} cannot be read", path.display()))?;
    SigningKey::from_pkcs8_pem(pem.trim()).with_context(|| {
        format!(
            "{} is no Ed25519 key in PKCS #8 PEM without a passphrase; give a new file, which is then created",
            path.display()
        )
    })
}
