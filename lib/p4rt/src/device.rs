//! Facts about a switch's chip. Like the [port state](crate::port_state), they are a read-only extern: `extern_id` is 0,
//! `entry` a [`Device`]. `dmux switch tofino` provides it, also before it has a program.

use prost::Message;

use crate::p4::v1::ExternEntry;

/// `extern_type_id` of the entry.
pub const DEVICE: u32 = 0x86;
const URL: &str = "type.googleapis.com/dmux.switch.v1.Device";

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Device {
    /// The port of packet-ins and packet-outs.
    #[prost(uint32, tag = "1")]
    pub cpu_port: u32,
}

/// Encodes the facts.
pub fn encode(device: &Device) -> ExternEntry {
    let entry = Some(prost_types::Any { type_url: URL.into(), value: device.encode_to_vec() });
    ExternEntry { extern_type_id: DEVICE, extern_id: 0, entry }
}

/// Decodes the entry's id and the facts. `None`: an entry of another type.
pub fn decode(entry: &ExternEntry) -> Option<(u32, Device)> {
    let any = entry.entry.as_ref().filter(|any| entry.extern_type_id == DEVICE && any.type_url == URL)?;
    Some((entry.extern_id, Device::decode(any.value.as_slice()).ok()?))
}
