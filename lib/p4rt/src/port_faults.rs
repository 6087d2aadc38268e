//! Faults of a switch's ports. Like the [port state](crate::port_state), they are a read-only extern of the embedded
//! switch: `extern_id` is the port, `entry` a [`PortFaults`].

use prost::Message;

use crate::p4::v1::ExternEntry;

/// `extern_type_id` of the entries.
pub const PORT_FAULTS: u32 = 0x84;
const URL: &str = "type.googleapis.com/dmux.switch.v1.PortFaults";

/// Faults of a port since the start of the switch.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct PortFaults {
    /// Times that the port was reopened, because it received nothing although frames arrived.
    #[prost(uint64, tag = "1")]
    pub stalls: u64,
    /// Time since the last stall.
    #[prost(uint64, optional, tag = "2")]
    pub last_stall_ms: Option<u64>,
    /// Received packets that were dropped, because their offloads could not be undone.
    #[prost(uint64, tag = "3")]
    pub unusable: u64,
    /// Time since the last unusable packet.
    #[prost(uint64, optional, tag = "4")]
    pub last_unusable_ms: Option<u64>,
    /// The switch has turned its kernel path off, for all ports, because packets no longer reach its tc filter.
    #[prost(bool, tag = "5")]
    pub has_lost_kernel_path: bool,
}

/// Encodes the faults of a port.
pub fn encode(port: u32, faults: &PortFaults) -> ExternEntry {
    let entry = Some(prost_types::Any { type_url: URL.into(), value: faults.encode_to_vec() });
    ExternEntry { extern_type_id: PORT_FAULTS, extern_id: port, entry }
}

/// Decodes a port and its faults. `None`: an entry of another type.
pub fn decode(entry: &ExternEntry) -> Option<(u32, PortFaults)> {
    let faults = entry.entry.as_ref().filter(|faults| entry.extern_type_id == PORT_FAULTS && faults.type_url == URL)?;
    Some((entry.extern_id, PortFaults::decode(faults.value.as_slice()).ok()?))
}
