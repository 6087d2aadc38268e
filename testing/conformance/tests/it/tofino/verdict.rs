//! Lookups in the full profile's compiled table `verdict` (p4src/arch/tna/verdict.p4), without a model of the chip.

use serde_json::Value;

use super::context::{list, number, text};
use super::memory::CONTEXT;

const TABLE: &str = "TnaIngress.verdict.verdict";

/// Values of `Path` in p4src/include/headers.p4.
const TRANSIT: u128 = 0;
const WITHOUT_NEXT_HOP: [(&str, u128); 5] = [("PACKET_OUT", 5), ("LAN", 7), ("ARP", 8), ("ECHO", 9), ("METAFRAME", 10)];

/// Values of `room`, which is the MTU minus the packet's length, in 16 bits.
const FITS: u128 = 0;
const ONE_BYTE_TOO_LONG: u128 = 0xffff;

/// The action for a frame whose other keys are 0, which means that no earlier table has dropped or punted it.
fn action_for(path: u128, room: u128) -> &'static str {
    let is_matched = |key: &Value| {
        let of_the_frame = match text(&key["field_name"]) {
            "meta.path" => path,
            "meta.hop.room" => room,
            _ => 0,
        };
        (of_the_frame ^ number(&key["value"])) & number(&key["mask"]) == 0
    };

    let table = list(&CONTEXT["tables"]).iter().find(|table| table["name"] == TABLE).unwrap();
    let entries = list(&table["static_entries"]).iter();
    let matching = entries.filter(|entry| list(&entry["match_key_fields_values"]).iter().all(is_matched));
    let first = matching.min_by_key(|entry| entry["priority"].as_u64()).unwrap();

    let action = list(&table["actions"]).iter().find(|action| action["handle"] == first["action_handle"]).unwrap();
    text(&action["name"]).trim_start_matches("TnaIngress.verdict.")
}

#[test]
fn a_routed_packet_is_refused_above_the_mtu() {
    assert_eq!(action_for(TRANSIT, FITS), "send");
    assert_eq!(action_for(TRANSIT, ONE_BYTE_TOO_LONG), "refuse");
}

/// These frames do not write `room`, so the chip matches them with the value of an earlier frame.
#[test]
fn a_frame_without_a_next_hop_is_sent_whatever_room_holds() {
    for (name, path) in WITHOUT_NEXT_HOP {
        assert_eq!(action_for(path, FITS), "send", "{name}");
        assert_eq!(action_for(path, ONE_BYTE_TOO_LONG), "send", "{name} after a packet above the MTU");
    }
}
