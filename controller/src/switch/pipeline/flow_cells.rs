//! Sizes of the registers that hold the flows of anycast groups: each flow address of the gateway needs its own cells.

use dmux_p4rt::p4::config::v1;
use serde_json::Value;

/// `None` if the register keeps its size.
fn size_of(register: &str, cells: u32, has_ipv6: bool) -> Option<u32> {
    if register.contains("ipv6_") && !has_ipv6 { Some(1) } else { register.starts_with("flow_").then_some(cells) }
}

/// Sets the number of cells in a program for BMv2.
pub(super) fn resize_program(json: &[u8], cells: u32, has_ipv6: bool) -> serde_json::Result<Vec<u8>> {
    let mut program: Value = serde_json::from_slice(json)?;
    let registers = program.get_mut("register_arrays").and_then(Value::as_array_mut);
    for register in registers.into_iter().flatten() {
        if let Some(cells) = register["name"].as_str().and_then(|name| size_of(name, cells, has_ipv6)) {
            register["size"] = cells.into();
        }
    }
    serde_json::to_vec(&program)
}

/// Sets the number of cells in the P4Info, because a switch refuses reads of cells beyond it.
pub(super) fn resize_p4info(p4info: &mut v1::P4Info, cells: u32, has_ipv6: bool) {
    for register in &mut p4info.registers {
        if let Some(cells) = register.preamble.as_ref().and_then(|preamble| size_of(&preamble.name, cells, has_ipv6)) {
            register.size = cells as i32;
        }
    }
}
