//! Resizes the registers of the built-in program that hold the flows of anycast groups. `Pipeline::built_in_with` calls
//! it.
//!
//! Each flow takes one cell of each register, and each flow address of the gateway (a source address towards members)
//! needs its own cells. The sizes are numbers in the compiled program and in its P4Info, so no compiler is needed.

use dmux_p4rt::p4::config::v1;
use serde_json::Value;

/// The size of the register with this name; `None` if it keeps its size.
fn new_size(register: &str, cells: u32, has_ipv6: bool) -> Option<u32> {
    if register.contains("ipv6_") && !has_ipv6 {
        // The register is never used, but cannot be empty.
        Some(1)
    } else if register.starts_with("flow_") {
        Some(cells)
    } else {
        None
    }
}

/// Sets the number of cells in a program for BMv2.
pub(super) fn resize_program(json: &[u8], cells: u32, has_ipv6: bool) -> serde_json::Result<Vec<u8>> {
    let mut program: Value = serde_json::from_slice(json)?;
    let registers = program.get_mut("register_arrays").and_then(Value::as_array_mut);
    for register in registers.into_iter().flatten() {
        if let Some(cells) = register["name"].as_str().and_then(|name| new_size(name, cells, has_ipv6)) {
            register["size"] = cells.into();
        }
    }
    serde_json::to_vec(&program)
}

/// Sets the number of cells in the P4Info, because a switch refuses reads of cells beyond it.
pub(super) fn resize_p4info(p4info: &mut v1::P4Info, cells: u32, has_ipv6: bool) {
    for register in &mut p4info.registers {
        if let Some(cells) = register.preamble.as_ref().and_then(|preamble| new_size(&preamble.name, cells, has_ipv6)) {
            register.size = cells as i32;
        }
    }
}
