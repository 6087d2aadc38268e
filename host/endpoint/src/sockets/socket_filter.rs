//! Builds the classic BPF filter that `datapath` locks on a socket when the socket is bound. No IO.
//!
//! Packets reach a socket as UDP datagrams to its port, and ports are reused. The filter compares the destination
//! address in each packet with the socket's, so that a packet that was meant for an earlier socket with the same port
//! is dropped.
//!
//! ```text
//!  if the datagram is empty: accept        (it signals the socket's end)
//!  for each part of the address:
//!      load the part; if it differs: reject
//!  accept
//! ```

use dmux_kernel::bpf::uapi::*;
use dmux_metanet::Field;
use dmux_wire::udp::UDP_LEN;
use socket2::SockFilter;

/// The filter sees a datagram from its UDP header on.
const UDP_HEADER: u32 = UDP_LEN as u32;
/// A load and a jump.
const INSTRUCTIONS_PER_PART: usize = 2;

/// A part of the address that one instruction can load.
struct Part {
    /// `BPF_W`, `BPF_H` or `BPF_B`.
    size: u8,
    /// Offset in the datagram.
    offset: u32,
    expected: u32,
}

/// The filter for a socket with the address `local`. `destination` has the places of that address in a packet.
pub(super) fn socket_filter(destination: &[Field], local: &[u8]) -> Vec<SockFilter> {
    let parts = split_address(destination, local);

    let distance_to_accept = INSTRUCTIONS_PER_PART * parts.len();
    let mut filter = vec![statement(BPF_LD | BPF_LEN, 0), jump_if_equal(UDP_HEADER, distance_to_accept, 0)];

    for (index, part) in parts.iter().enumerate() {
        let later_parts = parts.len() - index - 1;
        let distance_to_reject = INSTRUCTIONS_PER_PART * later_parts + 1;
        filter.push(statement(BPF_LD | BPF_ABS | part.size, part.offset));
        filter.push(jump_if_equal(part.expected, 0, distance_to_reject));
    }

    let accept = statement(BPF_RET, u32::MAX);
    let reject = statement(BPF_RET, 0);
    filter.extend([accept, reject]);
    filter
}

/// Splits each field of an address into parts of 4, 2 and 1 bytes.
fn split_address(fields: &[Field], address: &[u8]) -> Vec<Part> {
    let mut rest = address;
    let mut parts = Vec::new();
    for field in fields {
        let mut offset = u32::from(field.offset);
        let end = offset + u32::from(field.length);
        while offset < end {
            let (width, size) = match end - offset {
                4.. => (4, BPF_W),
                2.. => (2, BPF_H),
                _ => (1, BPF_B),
            };
            let bytes = rest.split_off(..width as usize).unwrap_or_default();
            let expected = bytes.iter().fold(0, |number, &byte| number << 8 | u32::from(byte));
            parts.push(Part { size, offset: UDP_HEADER + offset, expected });
            offset += width;
        }
    }
    parts
}

/// An instruction that does not jump.
fn statement(code: u8, operand: u32) -> SockFilter {
    SockFilter::new(code.into(), 0, 0, operand)
}

/// Skips `if_equal` instructions if the loaded number is `value`, and `otherwise` instructions if it is not.
fn jump_if_equal(value: u32, if_equal: usize, otherwise: usize) -> SockFilter {
    SockFilter::new((BPF_JMP | BPF_JEQ).into(), if_equal as u8, otherwise as u8, value)
}
