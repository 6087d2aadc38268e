//! Distribution of an interface's frames over the sockets of several workers (PACKET_FANOUT), by IP addresses.
//!
//! The worker is a function of the two IP addresses alone, so every frame of a flow, including fragments and the
//! opposite direction, goes to the same worker. Frames without an IP header go to the first worker.
//!
//! The last sockets get the [control frames](super::control_frames), so that they never wait behind clients' packets.

use std::mem;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};

use dmux_kernel::socket::{set_option, set_raw_option};

use super::PortError;
use super::control_frames::{CLASSES, Class, Field, Test};

// From linux/if_packet.h, linux/filter.h and linux/if_ether.h. The libc crate does not have all of them.
const PACKET_FANOUT: libc::c_int = 18;
const PACKET_FANOUT_DATA: libc::c_int = 22;
const PACKET_FANOUT_CBPF: u32 = 6;
const PACKET_FANOUT_FLAG_UNIQUEID: u32 = 0x2000;
/// Supported from Linux 6.8. Older kernels ignore it, and the socket filter drops outgoing frames.
const PACKET_FANOUT_FLAG_IGNORE_OUTGOING: u32 = 0x4000;
const AD_PROTOCOL: u32 = 0xffff_f000;
const AD_PACKET_TYPE: u32 = AD_PROTOCOL + 4;
const AD_VLAN_TAG_PRESENT: u32 = AD_PROTOCOL + 48;
const NETWORK_HEADER: u32 = 0xfff0_0000;
const ETHERTYPE_IPV4: u32 = 0x0800;
const ETHERTYPE_IPV6: u32 = 0x86dd;
/// Offset of the destination address in an IPv4 header.
const IPV4_DESTINATION: u32 = 16;

const LOAD: u16 = 0x20;
const LOAD_HALF: u16 = 0x28;
const LOAD_BYTE: u16 = 0x30;
const AND: u16 = 0x54;
const MODULO: u16 = 0x94;
const ADD_X: u16 = 0x0c;
const MULTIPLY: u16 = 0x24;
const SHIFT_RIGHT: u16 = 0x74;
const TO_X: u16 = 0x07;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN_A: u16 = 0x16;
const RETURN: u16 = 0x06;

/// Drops all frames until the socket joins its fanout group; otherwise it would receive every frame. Must be called
/// before the socket is bound.
pub(super) fn close(socket: &OwnedFd) -> Result<(), std::io::Error> {
    attach(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &mut [op(RETURN, 0, 0, 0)])
}

/// Accepts incoming frames, except for packets to these addresses, which the kernel receives. Outgoing frames are
/// filtered here because a fanout group gets them even if its sockets ignore them.
pub(super) fn accept_incoming(socket: &OwnedFd, kernel: &[Ipv4Addr]) -> Result<(), std::io::Error> {
    let mut incoming = vec![
        op(LOAD, 0, 0, AD_PACKET_TYPE),
        op(JUMP_IF_EQUAL, 0, 1, libc::PACKET_OUTGOING.into()),
        op(RETURN, 0, 0, 0),
    ];
    if !kernel.is_empty() {
        incoming.extend([
            // Only frames to the interface's own Ethernet address, because the kernel ignores all others.
            op(JUMP_IF_EQUAL, 1, 0, libc::PACKET_HOST.into()),
            op(RETURN, 0, 0, u32::MAX),
            // Not VLAN frames, because their addresses are on another interface.
            op(LOAD, 0, 0, AD_VLAN_TAG_PRESENT),
            op(JUMP_IF_EQUAL, 1, 0, 0),
            op(RETURN, 0, 0, u32::MAX),
            op(LOAD, 0, 0, AD_PROTOCOL),
            op(JUMP_IF_EQUAL, 1, 0, ETHERTYPE_IPV4),
            op(RETURN, 0, 0, u32::MAX),
            op(LOAD, 0, 0, NETWORK_HEADER + IPV4_DESTINATION),
        ]);
        incoming.extend(kernel.iter().flat_map(|to| [op(JUMP_IF_EQUAL, 0, 1, to.to_bits()), op(RETURN, 0, 0, 0)]));
    }
    incoming.push(op(RETURN, 0, 0, u32::MAX));
    attach(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &mut incoming)
}

fn op(code: u16, jt: u8, jf: u8, k: u32) -> libc::sock_filter {
    libc::sock_filter { code, jt, jf, k }
}

fn attach(
    socket: &OwnedFd,
    level: libc::c_int,
    option: libc::c_int,
    code: &mut [libc::sock_filter],
) -> Result<(), std::io::Error> {
    // No overflow: there are a few hundred instructions at most.
    let program = libc::sock_fprog { len: code.len() as u16, filter: code.as_mut_ptr() };
    // SAFETY: `program` points to at least as many instructions as its length.
    unsafe { set_raw_option(socket, level, option, &program) }
}

/// A part of a BPF program, which returns `socket` for a control frame of this class.
fn control_frame_program(class: &Class, socket: u32) -> Vec<libc::sock_filter> {
    const STEPS_OF_TEST: usize = 3;

    let mut code = Vec::new();
    for rule in class.rules {
        for (n, &Test { field, mask, value }) in rule.iter().enumerate() {
            let load = match field {
                Field::EtherType => op(LOAD, 0, 0, AD_PROTOCOL),
                Field::Byte(at) => op(LOAD_BYTE, 0, 0, NETWORK_HEADER + at),
                Field::Half(at) => op(LOAD_HALF, 0, 0, NETWORK_HEADER + at),
                Field::Word(at) => op(LOAD, 0, 0, NETWORK_HEADER + at),
            };
            // A mismatch skips the rule's other tests and its return.
            let rest_of_rule = (rule.len() - n - 1) * STEPS_OF_TEST + 1;
            code.extend([load, op(AND, 0, 0, mask), op(JUMP_IF_EQUAL, 0, rest_of_rule as u8, value)]);
        }
        code.push(op(RETURN, 0, 0, socket));
    }
    code
}

/// The end of a BPF program, which returns the number of a worker by a hash of the sum of the addresses.
fn address_hash_program(workers: u32) -> Vec<libc::sock_filter> {
    let add = |words: std::ops::Range<u32>| {
        let mut code = Vec::new();
        for (n, at) in words.step_by(4).enumerate() {
            code.push(op(LOAD, 0, 0, NETWORK_HEADER + at));
            if n > 0 {
                code.push(op(ADD_X, 0, 0, 0));
            }
            code.push(op(TO_X, 0, 0, 0));
        }
        // Fibonacci hashing (Knuth): multiplies by 2³² divided by the golden ratio, and uses the well-mixed upper half.
        code.extend([op(MULTIPLY, 0, 0, 0x9e37_79b1), op(SHIFT_RIGHT, 0, 0, 16)]);
        code.extend([op(MODULO, 0, 0, workers), op(RETURN_A, 0, 0, 0)]);
        code
    };
    let (four, six) = (add(12..20), add(8..40));
    // The jumps skip the two parts, which are shorter than the maximum jump of 255.
    let mut code = vec![
        op(LOAD, 0, 0, AD_PROTOCOL),
        op(JUMP_IF_EQUAL, 2, 0, ETHERTYPE_IPV4),
        op(JUMP_IF_EQUAL, 1 + four.len() as u8, 0, ETHERTYPE_IPV6),
        op(RETURN, 0, 0, 0),
    ];
    code.extend(four);
    code.extend(six);
    code
}

/// Makes one fanout group of bound sockets, then lets them accept frames: one for each worker, and then one for each
/// class of control frames.
pub(super) fn join(interface: &str, sockets: &[OwnedFd]) -> Result<(), PortError> {
    let fail = |source| {
        PortError::io(format!("interface {interface}: its frames cannot be distributed over its sockets"), source)
    };
    let workers = (sockets.len() - CLASSES.len()) as u32;
    let mut program = Vec::new();
    for (class, socket) in CLASSES.iter().zip(workers..) {
        program.extend(control_frame_program(class, socket));
    }
    program.extend(address_hash_program(workers));

    let kind = PACKET_FANOUT_CBPF | PACKET_FANOUT_FLAG_IGNORE_OUTGOING;
    let mut group = (kind | PACKET_FANOUT_FLAG_UNIQUEID) << 16;
    for (n, socket) in sockets.iter().enumerate() {
        set_option(socket, libc::SOL_PACKET, PACKET_FANOUT, &group).map_err(fail)?;
        if n == 0 {
            group = (kind << 16) | (group_of(socket).map_err(fail)? & 0xffff);
            attach(socket, libc::SOL_PACKET, PACKET_FANOUT_DATA, &mut program).map_err(fail)?;
        }
    }
    sockets.iter().try_for_each(|socket| accept_incoming(socket, &[])).map_err(fail)
}

fn group_of(socket: &OwnedFd) -> Result<u32, std::io::Error> {
    let mut group = 0u32;
    let mut length = mem::size_of::<u32>() as libc::socklen_t;
    // SAFETY: both point at live integers of the lengths given.
    let result = unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_PACKET, PACKET_FANOUT, (&raw mut group).cast(), &raw mut length)
    };
    if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(group) }
}
