//! Shaping of a switch's ports: a port sends no faster than its line, highest priority first. Like the
//! [port state](crate::port_state), it is an extern of the embedded switch: `extern_id` is the port, `entry` a
//! [`PortShaping`]. MODIFY sets its `rate`, `reserves` and `idle_percent`.

use std::collections::BTreeMap;

use prost::Message;

use crate::p4::v1::ExternEntry;

/// `extern_type_id` of the entries.
pub const PORT_SHAPING: u32 = 0x85;
/// The rate of a port that only the speed of its interface limits.
pub const INTERFACE_SPEED: u64 = u64::MAX;
/// Queues of a port.
const QUEUES: u32 = 8;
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
    /// The speed of the port in bit/s, whether it is shaped or not. 0: unknown or unlimited.
    #[prost(uint64, tag = "5")]
    pub speed: u64,
    /// By queue: the percentage of the rate in which the queue precedes all priorities. Beyond its reserve, a queue has
    /// its usual place. Other queues use what a reserve leaves.
    #[prost(btree_map = "uint32, uint32", tag = "6")]
    pub reserves: BTreeMap<u32, u32>,
    /// The percentage of the rate that the port leaves to the kernel of its machine, if that can send on the same line.
    #[prost(uint32, tag = "7")]
    pub idle_percent: u32,
}

impl PortShaping {
    /// Checks the reserves and the idle part of a write. The error is a message for the client.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.reserves.keys().any(|queue| *queue >= QUEUES) {
            return Err("only the queues 0 to 7 can have a reserve");
        }
        if self.reserves.values().copied().fold(self.idle_percent, u32::saturating_add) >= 100 {
            return Err("the reserves and the idle part of a port must add up to less than 100 %");
        }
        Ok(())
    }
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
