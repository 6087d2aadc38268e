//! The release of dmux that a switch runs. Like the [port state](crate::port_state), it is a read-only extern: `extern_id`
//! is 0, `entry` a message with the version. `dmux switch` provides it.

use prost::Message;

use crate::p4::v1::ExternEntry;

/// `extern_type_id` of the entry.
pub const RELEASE: u32 = 0x87;
const URL: &str = "type.googleapis.com/dmux.switch.v1.Release";

#[derive(Clone, PartialEq, Eq, Message)]
struct Release {
    #[prost(string, tag = "1")]
    version: String,
}

/// The entry with the version of this program. All crates of dmux have the same.
pub fn own() -> ExternEntry {
    let release = Release { version: env!("CARGO_PKG_VERSION").to_owned() };
    let entry = Some(prost_types::Any { type_url: URL.into(), value: release.encode_to_vec() });
    ExternEntry { extern_type_id: RELEASE, extern_id: 0, entry }
}

/// Decodes the entry's id and the version. `None`: an entry of another type.
pub(crate) fn decode(entry: &ExternEntry) -> Option<(u32, String)> {
    let any = entry.entry.as_ref().filter(|any| entry.extern_type_id == RELEASE && any.type_url == URL)?;
    Some((entry.extern_id, Release::decode(any.value.as_slice()).ok()?.version))
}
