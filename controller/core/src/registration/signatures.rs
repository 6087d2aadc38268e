//! Verification of the Ed25519 signatures on the requests of routers, members and endpoints.
//!
//! A signature covers the body of a request and its [`Domain`], the kind of the request. So a signed keepalive cannot
//! be passed off as a deregistration.

use dmux_wire::control::Domain;
use ed25519_dalek::{Signature, VerifyingKey};

/// Whether the body is signed with this public key for this domain. Strict verification (RFC 8032 §5.1.7 without
/// cofactor, no small-order keys), so that all controllers agree.
pub(crate) fn is_signed(public_key: &[u8; 32], domain: Domain, body: &[u8], signature: &[u8]) -> bool {
    verifies(public_key, &domain.signed_bytes(body), signature)
}

/// As [`is_signed`], for bytes that include their domain.
pub(super) fn verifies(public_key: &[u8; 32], signed: &[u8], signature: &[u8]) -> bool {
    let Ok(key) = VerifyingKey::from_bytes(public_key) else { return false };
    let Ok(signature) = Signature::from_slice(signature) else { return false };
    key.verify_strict(signed, &signature).is_ok()
}
