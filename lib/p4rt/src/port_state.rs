//! Link state of a switch's ports. P4Runtime has no such entity, so it is an extern (§9.9, target-specific entries):
//! `extern_id` is the port, `entry` a `google.protobuf.BoolValue`. The embedded switch provides it, read-only.

use prost::Message;

use crate::p4::v1::ExternEntry;

/// `extern_type_id` of the entries. P4Runtime leaves the values from 0x81 on to targets.
pub const PORT_STATE: u32 = 0x81;
const BOOL: &str = "type.googleapis.com/google.protobuf.BoolValue";

/// Encodes the state of a port.
pub fn encode(port: u32, up: bool) -> ExternEntry {
    let entry = Some(prost_types::Any { type_url: BOOL.into(), value: up.encode_to_vec() });
    ExternEntry { extern_type_id: PORT_STATE, extern_id: port, entry }
}

/// Decodes a port and whether it is up. `None`: an entry of another type.
pub fn decode(entry: &ExternEntry) -> Option<(u32, bool)> {
    let state = entry.entry.as_ref().filter(|state| entry.extern_type_id == PORT_STATE && state.type_url == BOOL)?;
    Some((entry.extern_id, bool::decode(state.value.as_slice()).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_states_survive_encoding() {
        for up in [true, false] {
            assert_eq!(decode(&encode(7, up)), Some((7, up)));
        }
        assert_eq!(decode(&ExternEntry { extern_type_id: 0x82, ..encode(7, true) }), None);
        assert_eq!(decode(&ExternEntry { entry: None, ..encode(7, true) }), None);
    }
}
