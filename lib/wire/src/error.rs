//! Errors of parsing and emitting headers.

use thiserror::Error;

/// An invalid header, or a value that a header cannot encode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum WireError {
    /// Fewer bytes than the header or its length field requires.
    #[error("{what} needs {need} bytes, there are {have}")]
    Truncated {
        what: &'static str,
        /// Required bytes.
        need: usize,
        /// Available bytes.
        have: usize,
    },
    /// An unsupported version.
    #[error("{what} has version {version}")]
    BadVersion {
        what: &'static str,
        /// The version in the header.
        version: u8,
    },
    /// A length field that is inconsistent with its header.
    #[error("{what} has an invalid length field {length}")]
    BadLength {
        what: &'static str,
        /// The length in the header.
        length: usize,
    },
    /// The checksum does not match.
    #[error("{what} has a bad checksum")]
    BadChecksum { what: &'static str },
    /// An undefined value of a field.
    #[error("{what} is {value}, which is not supported here")]
    Unknown { what: &'static str, value: u32 },
    /// A payload that is too long for the length field.
    #[error("{what} cannot carry {length} bytes")]
    TooLong {
        what: &'static str,
        /// The payload's length.
        length: usize,
    },
}

/// Splits off the first `N` bytes.
pub(crate) fn split<'a, const N: usize>(
    what: &'static str,
    bytes: &'a [u8],
) -> Result<(&'a [u8; N], &'a [u8]), WireError> {
    bytes.split_first_chunk::<N>().ok_or(WireError::Truncated { what, need: N, have: bytes.len() })
}
