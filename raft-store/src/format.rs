//! On-disk format of keys, records and files. FORMAT.md specifies every byte.

use openraft::type_config::alias::SnapshotMetaOf;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::engine::EngineError;
use crate::types::{LogId, TypeConfig, Vote};

/// Format of a directory with all records in sled. The files have had the same format since.
pub(crate) const FORMAT_WITHOUT_JOURNAL: u32 = 1;
/// Format of a directory with a journal. A directory with a higher format is refused.
pub(crate) const FORMAT_WITH_JOURNAL: u32 = 2;
/// The file with the second copy of the vote.
pub(crate) const VOTE_FILE: &str = "vote";
pub(crate) const SNAPSHOT_FILE: &str = "snapshot";

pub(crate) const KEY_IDENTITY: &[u8] = b"i";
pub(crate) const KEY_VOTE: &[u8] = b"v";
pub(crate) const KEY_COMMITTED: &[u8] = b"c";
pub(crate) const KEY_PURGED: &[u8] = b"p";
pub(crate) const KEY_MEMBER: &[u8] = b"m";
/// A node of the new cluster that has replaced this node's.
pub(crate) const KEY_REPLACED: &[u8] = b"r";
/// Present from the time that this node has learned of its rollback until it has caught up.
pub(crate) const KEY_FORGOT: &[u8] = b"f";
/// The last committed entry that each voter is known to have had.
pub(crate) const KEY_CONFIRMATIONS: &[u8] = b"h";
/// The recorded incarnation of a node that may never take part again. Real ones are odd.
pub(crate) const RETIRED: u64 = 2;
const PREFIX_LOG: u8 = b'l';
const PREFIX_PEER: u8 = b'k';

/// Magic bytes at the start of the two files.
const VOTE_MAGIC: &[u8; 8] = b"DMUXVOTE";
const SNAPSHOT_MAGIC: &[u8; 8] = b"DMUXSNAP";
/// Length of magic, format and CRC before a file's payload.
const FILE_HEADER: usize = 16;
const CRC_BYTES: usize = 4;

/// The node that owns a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) node_id: u64,
    /// Random number, drawn when the directory was created. It distinguishes a node from a later node with the same id
    /// and an empty directory.
    pub(crate) incarnation: u64,
}

/// The key of log entry `index`. Big-endian, so that keys sort by index.
pub(crate) fn log_key(index: u64) -> Vec<u8> {
    prefixed(PREFIX_LOG, index)
}

/// The exclusive upper bound of all log keys.
pub(crate) fn log_end() -> Vec<u8> {
    vec![PREFIX_LOG + 1]
}

/// The key of the record about peer `id`.
pub(crate) fn peer_key(id: u64) -> Vec<u8> {
    prefixed(PREFIX_PEER, id)
}

/// The exclusive upper bound of all peer keys.
pub(crate) fn peer_end() -> Vec<u8> {
    vec![PREFIX_PEER + 1]
}

fn prefixed(prefix: u8, n: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(9);
    key.push(prefix);
    key.extend_from_slice(&n.to_be_bytes());
    key
}

/// The number in a log or peer key.
pub(crate) fn key_number(key: &[u8]) -> Result<u64, EngineError> {
    let digits: [u8; 8] =
        key.get(1..).and_then(|d| d.try_into().ok()).ok_or_else(|| EngineError::Corrupt(format!("key {key:02x?}")))?;
    Ok(u64::from_be_bytes(digits))
}

fn crc(parts: &[&[u8]]) -> [u8; CRC_BYTES] {
    let mut hasher = crc32fast::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize().to_le_bytes()
}

/// A record: CRC over key and payload, then the payload.
pub(crate) fn encode<T: Serialize>(key: &[u8], value: &T) -> Result<Vec<u8>, EngineError> {
    let mut out = vec![0; CRC_BYTES];
    out = postcard::to_extend(value, out).map_err(|e| EngineError::Io(format!("cannot encode a record: {e}")))?;
    let sum = crc(&[key, &out[CRC_BYTES..]]);
    out[..CRC_BYTES].copy_from_slice(&sum);
    Ok(out)
}

/// The CRC at the start of a record, which stands for its content.
pub(crate) fn crc_of(record: &[u8]) -> Option<u32> {
    record.first_chunk::<CRC_BYTES>().copied().map(u32::from_le_bytes)
}

/// The inverse of [`encode`]. The CRC includes the key, so a record under a wrong key is detected.
pub(crate) fn decode<T: DeserializeOwned>(key: &[u8], record: &[u8]) -> Result<T, EngineError> {
    match decode_start(key, record)? {
        (value, []) => Ok(value),
        _ => Err(corrupt(key, "it has trailing bytes")),
    }
}

/// Decodes the value at the start of a record. Returns the remaining bytes too.
fn decode_start<'r, T: DeserializeOwned>(key: &[u8], record: &'r [u8]) -> Result<(T, &'r [u8]), EngineError> {
    let (sum, payload) = record.split_at_checked(CRC_BYTES).ok_or_else(|| corrupt(key, "too short"))?;
    if sum != crc(&[key, payload]) {
        return Err(corrupt(key, "its CRC is wrong"));
    }
    postcard::take_from_bytes(payload).map_err(|e| corrupt(key, &format!("does not decode: {e}")))
}

fn corrupt(key: &[u8], what: &str) -> EngineError {
    EngineError::Corrupt(format!("record {}: {what}", key_name(key)))
}

fn key_name(key: &[u8]) -> String {
    match (key.first(), key_number(key)) {
        (Some(&PREFIX_LOG), Ok(index)) => format!("log entry {index}"),
        (Some(&PREFIX_PEER), Ok(id)) => format!("peer {id}"),
        _ => String::from_utf8_lossy(key).into_owned(),
    }
}

/// The identity record. Its first field is the format, which every version can read.
pub(crate) fn encode_identity(identity: Identity, format: u32) -> Result<Vec<u8>, EngineError> {
    encode(KEY_IDENTITY, &(format, identity.node_id, identity.incarnation))
}

/// Decodes the format only, because the rest of a newer record is unknown.
pub(crate) fn decode_format(record: &[u8]) -> Result<u32, EngineError> {
    decode_start(KEY_IDENTITY, record).map(|(format, _)| format)
}

pub(crate) fn decode_identity(record: &[u8]) -> Result<Identity, EngineError> {
    let (_, node_id, incarnation): (u32, _, _) = decode(KEY_IDENTITY, record)?;
    Ok(Identity { node_id, incarnation })
}

fn file(magic: &[u8; 8], payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(FILE_HEADER + payload.len());
    out.extend_from_slice(magic);
    out.extend_from_slice(&FORMAT_WITHOUT_JOURNAL.to_le_bytes());
    out.extend_from_slice(&crc(&[payload]));
    out.extend_from_slice(payload);
    out
}

fn open_file<'a>(name: &str, magic: &[u8; 8], bytes: &'a [u8]) -> Result<&'a [u8], EngineError> {
    let corrupt = |what: &str| EngineError::Corrupt(format!("file {name}: {what}"));
    let (header, payload) = bytes.split_at_checked(FILE_HEADER).ok_or_else(|| corrupt("too short"))?;
    if &header[..8] != magic {
        return Err(corrupt("its first bytes are wrong"));
    }
    if header[8..12] != FORMAT_WITHOUT_JOURNAL.to_le_bytes() {
        return Err(corrupt("its format is unknown"));
    }
    if header[12..] != crc(&[payload]) {
        return Err(corrupt("its CRC is wrong"));
    }
    Ok(payload)
}

/// The second copy of the vote.
pub(crate) fn encode_vote_file(vote: &Vote) -> Result<Vec<u8>, EngineError> {
    let payload = postcard::to_stdvec(vote).map_err(|e| EngineError::Io(format!("cannot encode the vote: {e}")))?;
    Ok(file(VOTE_MAGIC, &payload))
}

/// The inverse of [`encode_vote_file`].
pub(crate) fn decode_vote_file(bytes: &[u8]) -> Result<Vote, EngineError> {
    let payload = open_file(VOTE_FILE, VOTE_MAGIC, bytes)?;
    postcard::from_bytes(payload).map_err(|e| EngineError::Corrupt(format!("file {VOTE_FILE}: {e}")))
}

/// openraft's snapshot metadata.
pub(crate) type Meta = SnapshotMetaOf<TypeConfig>;

/// A snapshot file: metadata, then the application's versioned bytes.
pub(crate) fn encode_snapshot_file(meta: &Meta, data: &[u8]) -> Result<Vec<u8>, EngineError> {
    let mut payload =
        postcard::to_stdvec(meta).map_err(|e| EngineError::Io(format!("cannot encode a snapshot: {e}")))?;
    payload.extend_from_slice(data);
    Ok(file(SNAPSHOT_MAGIC, &payload))
}

/// The inverse of [`encode_snapshot_file`].
pub(crate) fn decode_snapshot_file(bytes: &[u8]) -> Result<(Meta, Vec<u8>), EngineError> {
    let payload = open_file(SNAPSHOT_FILE, SNAPSHOT_MAGIC, bytes)?;
    let (meta, data) =
        postcard::take_from_bytes(payload).map_err(|e| EngineError::Corrupt(format!("file {SNAPSHOT_FILE}: {e}")))?;
    Ok((meta, data.to_vec()))
}

/// A log id for messages.
pub(crate) fn log_id_text(id: Option<&LogId>) -> String {
    id.map_or_else(|| "nothing".to_owned(), |id| format!("{}.{}", id.leader_id.term, id.index))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_record_reads_back_and_no_flipped_bit_goes_unseen(payload in proptest::collection::vec(any::<u8>(), 0..64),
                                                              index: u64, bit: proptest::sample::Index) {
            let key = log_key(index);
            let mut record = encode(&key, &payload).unwrap();
            prop_assert_eq!(&decode::<Vec<u8>>(&key, &record).unwrap(), &payload);
            prop_assert!(decode::<Vec<u8>>(&log_key(index.wrapping_add(1)), &record).is_err());
            let bit = bit.index(record.len() * 8);
            record[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(decode::<Vec<u8>>(&key, &record).is_err());
        }

        #[test]
        fn keys_sort_as_indices_do(a: u64, b: u64) {
            prop_assert_eq!(log_key(a).cmp(&log_key(b)), a.cmp(&b));
            prop_assert_eq!(key_number(&log_key(a)).unwrap(), a);
            prop_assert!(log_key(a) < log_end());
        }

        #[test]
        fn files_of_any_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            prop_assert!(decode_vote_file(&bytes).is_err());
            prop_assert!(decode_snapshot_file(&bytes).is_err());
        }
    }

    #[test]
    fn the_vote_file_equals_the_example_in_format_md() {
        let bytes = encode_vote_file(&Vote::new(3, 7)).unwrap();
        assert_eq!(&bytes[..8], b"DMUXVOTE");
        assert_eq!(&bytes[8..12], [1, 0, 0, 0]);
        assert_eq!(&bytes[16..], [3, 7, 0], "term, node, not committed");
        assert_eq!(decode_vote_file(&bytes).unwrap(), Vote::new(3, 7));
    }
}
