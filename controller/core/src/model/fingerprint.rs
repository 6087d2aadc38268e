//! Fingerprints of public keys, by which keys are revoked.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// SHA-256 of a certificate's SubjectPublicKeyInfo in DER (RFC 7469 §2.4's pin). It identifies the key, so it also
/// covers renewed certificates with the same key. Written as 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    /// The first eight bytes. They tell a few known keys apart, but are too short to prove a key's identity.
    pub(crate) fn short(&self) -> u64 {
        self.0.first_chunk().copied().map_or(0, u64::from_be_bytes)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

const DIGITS: usize = 64;
/// Maximum characters of an invalid text that its error repeats.
const MAX_QUOTED: usize = 80;

/// The text is not a fingerprint.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "{0:?} is not a fingerprint: give the 64 hexadecimal digits that `dmux get revocations` or `dmux revoke` prints"
)]
pub struct FingerprintError(String);

impl FromStr for Fingerprint {
    type Err = FingerprintError;

    /// Accepts 64 hexadecimal digits, with optional colons as in OpenSSL's output.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let error = || FingerprintError(text.chars().take(MAX_QUOTED).collect());

        // One digit more than needed shows that the text is too long, however long it is.
        let digits = text.chars().filter(|c| *c != ':').take(DIGITS + 1);
        let digits: Vec<u32> = digits.map(|c| c.to_digit(16)).collect::<Option<_>>().ok_or_else(error)?;
        if digits.len() != DIGITS {
            return Err(error());
        }

        let mut bytes = [0; 32];
        for (byte, pair) in bytes.iter_mut().zip(digits.chunks(2)) {
            *byte = (pair[0] << 4 | pair[1]) as u8;
        }
        Ok(Self(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprints_round_trip() {
        let mut bytes = [0; 32];
        for (n, byte) in bytes.iter_mut().enumerate() {
            *byte = (n * 9) as u8;
        }
        let fingerprint = Fingerprint(bytes);
        assert_eq!(fingerprint.to_string().parse(), Ok(fingerprint));
        assert_eq!(fingerprint.to_string().to_uppercase().parse(), Ok(fingerprint));
        for bad in ["", "00", &"0".repeat(63), &"0".repeat(65), &"0".repeat(9000), &"g".repeat(64)] {
            assert!(bad.parse::<Fingerprint>().is_err(), "{bad}");
        }
    }
}
