//! Frame and byte counters of a switch's ports. Like the [port state](crate::port_state), they are a read-only extern
//! of the embedded switch: `extern_id` is the port, `entry` a [`PortCounts`].

use prost::Message;

use crate::p4::v1::ExternEntry;

/// `extern_type_id` of the entries.
pub const PORT_COUNTS: u32 = 0x82;
const URL: &str = "type.googleapis.com/dmux.switch.v1.PortCounts";

/// Counters of a port since the start of the switch.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct PortCounts {
    #[prost(uint64, tag = "1")]
    pub received_frames: u64,
    #[prost(uint64, tag = "2")]
    pub received_bytes: u64,
    /// Received frames that were lost before the P4 program.
    #[prost(uint64, tag = "3")]
    pub receive_errors: u64,
    #[prost(uint64, tag = "4")]
    pub sent_frames: u64,
    #[prost(uint64, tag = "5")]
    pub sent_bytes: u64,
    /// Frames from the P4 program that the port did not send.
    #[prost(uint64, tag = "6")]
    pub send_errors: u64,
}

/// Encodes the counters of a port.
pub fn encode(port: u32, counts: &PortCounts) -> ExternEntry {
    let entry = Some(prost_types::Any { type_url: URL.into(), value: counts.encode_to_vec() });
    ExternEntry { extern_type_id: PORT_COUNTS, extern_id: port, entry }
}

/// Decodes a port and its counters. `None`: an entry of another type.
pub fn decode(entry: &ExternEntry) -> Option<(u32, PortCounts)> {
    let counts = entry.entry.as_ref().filter(|counts| entry.extern_type_id == PORT_COUNTS && counts.type_url == URL)?;
    Some((entry.extern_id, PortCounts::decode(counts.value.as_slice()).ok()?))
}
