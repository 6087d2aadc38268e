//! The form of all messages of the multicast protocol (FRM) and of i3: a header in the encoding of the crate postcard,
//! then a payload or padding. The header carries no length, because decoding it shows where it ends.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Room for the header of most messages.
const HEADER_ROOM: usize = 128;

/// The bytes are truncated, or no header of the expected type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Malformed;

/// A message with this header and this payload.
pub fn encode(header: &impl Serialize, payload: &[u8]) -> Vec<u8> {
    // Encoding into a vector never fails.
    let mut bytes = postcard::to_extend(header, Vec::with_capacity(HEADER_ROOM + payload.len())).unwrap_or_default();
    bytes.extend_from_slice(payload);
    bytes
}

/// A header, with zeros up to this length. Hosts pad short requests, because a router sends no answer that is longer
/// than its request.
pub fn padded(header: &impl Serialize, length: usize) -> Vec<u8> {
    let mut bytes = encode(header, &[]);
    bytes.resize(length.max(bytes.len()), 0);
    bytes
}

/// The header and the bytes after it.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), Malformed> {
    postcard::take_from_bytes(bytes).map_err(|_| Malformed)
}
