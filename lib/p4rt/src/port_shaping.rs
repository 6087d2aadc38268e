//! Shaping of a switch's ports: a port sends no faster than its line, highest priority first. Like the
//! [port state](crate::port_state), it is an extern of the embedded switch: `extern_id` is the port, `entry` a
//! [`PortShaping`]. MODIFY sets its `rate`.

use prost::Message;

use crate::p4::v1::ExternEntry;

/// `extern_type_id` of the entries.
pub const PORT_SHAPING: u32 = 0x85;
/// The rate of a port that only the speed of its interface limits.
pub const INTERFACE_SPEED: u64 = u64::MAX;
const URL: &str = "type.googleapis.com/dmux.switch.v1.PortShaping";

/// The shaper of a port.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct PortShaping {
    /// The requested rate in bit/s, with Ethernet's preamble, check sequence and gap. 0: no shaping.
    #[prost(uint64, tag = "1")]
    pub rate: u64,
    /// The rate in effect, which is at most the interface's speed. 0: none.
    #[prost(uint64, tag = "2")]
    pub effective_rate: u64,
    /// The port is on a card that reports no speed.
    #[prost(bool, tag = "3")]
    pub lacks_speed: bool,
    /// Time since the interface's own queue has dropped frames at the present rate, whatever their priority.
    #[prost(uint64, optional, tag = "4")]
    pub last_overflow_ms: Option<u64>,
}

/// Encodes the shaper of a port.
pub fn encode(port: u32, shaping: &PortShaping) -> ExternEntry {
    let entry = Some(prost_types::Any { type_url: URL.into(), value: shaping.encode_to_vec() });
    ExternEntry { extern_type_id: PORT_SHAPING, extern_id: port, entry }
}

/// The entry that sets the rate of a port.
pub fn with_rate(port: u32, rate: u64) -> ExternEntry {
    encode(port, &PortShaping { rate, ..PortShaping::default() })
}

/// Decodes a port and its shaper. `None`: an entry of another type.
pub fn decode(entry: &ExternEntry) -> Option<(u32, PortShaping)> {
    let any = entry.entry.as_ref().filter(|any| entry.extern_type_id == PORT_SHAPING && any.type_url == URL)?;
    Some((entry.extern_id, PortShaping::decode(any.value.as_slice()).ok()?))
}
