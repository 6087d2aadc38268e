//! The XDP program of an interface. It redirects frames to the AF_XDP socket of their receive queue, except for those
//! that the kernel may need and those that no socket can take. These pass to the kernel and the port's AF_PACKET socket:
//!
//! - broadcast and multicast frames, and frames to the interface's own Ethernet address,
//! - frames longer than a socket's buffers, and frames of a queue without a socket.
//!
//! The program is detached when its descriptors are closed, so also when the switch is killed.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

/// Numbers of linux/bpf.h.
const MAP_CREATE: libc::c_int = 0;
const MAP_UPDATE: libc::c_int = 2;
const PROGRAM_LOAD: libc::c_int = 5;
const LINK_CREATE: libc::c_int = 28;
const MAP_OF_VALUES: u32 = 2;
const MAP_OF_SOCKETS: u32 = 17;
const PROGRAM_XDP: u32 = 6;
const ATTACH_XDP: u32 = 37;
const LOOKUP: i32 = 1;
const REDIRECT_MAP: i32 = 51;
const XDP_PASS: i32 = 2;

/// Operation codes of eBPF (RFC 9669). `_X` has a register as its second operand, `_K` a constant.
const LOAD_8: u8 = 0x71;
const LOAD_16: u8 = 0x69;
const LOAD_32: u8 = 0x61;
const STORE_32_K: u8 = 0x62;
const LOAD_MAP: u8 = 0x18;
const MOVE_X: u8 = 0xbf;
const MOVE_K: u8 = 0xb7;
const ADD_K: u8 = 0x07;
const OR_X: u8 = 0x4f;
const XOR_X: u8 = 0xaf;
const IF_EQUAL_K: u8 = 0x15;
const IF_GREATER_X: u8 = 0x2d;
const IF_AT_MOST_X: u8 = 0xbd;
const IF_ANY_BIT_K: u8 = 0x45;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;

/// Offsets in `struct xdp_md`.
const DATA: i16 = 0;
const DATA_END: i16 = 4;
const QUEUE: i16 = 16;
/// The offset of a jump to the instructions that pass the frame to the kernel.
const TO_PASS: i16 = i16::MAX;

/// `struct bpf_insn`
#[repr(C)]
#[derive(Clone, Copy)]
struct Instruction {
    code: u8,
    registers: u8,
    offset: i16,
    constant: i32,
}

const fn op(code: u8, destination: u8, source: u8, offset: i16, constant: i32) -> Instruction {
    let registers = if cfg!(target_endian = "little") { source << 4 | destination } else { destination << 4 | source };
    Instruction { code, registers, offset, constant }
}

fn instructions(own_address: RawFd, sockets: RawFd, max_frame: i32) -> Vec<Instruction> {
    let mut all = vec![
        // r6: the context; r7 and r8: start and end of the frame.
        op(MOVE_X, 6, 1, 0, 0),
        op(LOAD_32, 7, 6, DATA, 0),
        op(LOAD_32, 8, 6, DATA_END, 0),
        // Too short, or too long.
        op(MOVE_X, 2, 7, 0, 0),
        op(ADD_K, 2, 0, 0, 14),
        op(IF_GREATER_X, 2, 8, TO_PASS, 0),
        op(MOVE_X, 2, 7, 0, 0),
        op(ADD_K, 2, 0, 0, max_frame + 1),
        op(IF_AT_MOST_X, 2, 8, TO_PASS, 0),
        // The group bit of the destination.
        op(LOAD_8, 2, 7, 0, 0),
        op(IF_ANY_BIT_K, 2, 0, TO_PASS, 1),
        // r0: the interface's address, from key 0 of its map.
        op(STORE_32_K, 10, 0, -4, 0),
        op(MOVE_X, 2, 10, 0, 0),
        op(ADD_K, 2, 0, 0, -4),
        op(LOAD_MAP, 1, 1, 0, own_address),
        op(0, 0, 0, 0, 0),
        op(CALL, 0, 0, 0, LOOKUP),
        op(IF_EQUAL_K, 0, 0, TO_PASS, 0),
        // r1: the bits in which the destination differs from it.
        op(MOVE_K, 1, 0, 0, 0),
    ];
    for at in [0, 2, 4] {
        all.extend([op(LOAD_16, 2, 7, at, 0), op(LOAD_16, 3, 0, at, 0), op(XOR_X, 2, 3, 0, 0), op(OR_X, 1, 2, 0, 0)]);
    }
    all.extend([
        op(IF_EQUAL_K, 1, 0, TO_PASS, 0),
        // The third argument is the result for a queue without a socket.
        op(LOAD_MAP, 1, 1, 0, sockets),
        op(0, 0, 0, 0, 0),
        op(LOAD_32, 2, 6, QUEUE, 0),
        op(MOVE_K, 3, 0, 0, XDP_PASS),
        op(CALL, 0, 0, 0, REDIRECT_MAP),
        op(EXIT, 0, 0, 0, 0),
    ]);
    let pass = all.len();
    for (n, jump) in all.iter_mut().enumerate().filter(|(_, instruction)| instruction.offset == TO_PASS) {
        jump.offset = (pass - n - 1) as i16;
    }
    all.extend([op(MOVE_K, 0, 0, 0, XDP_PASS), op(EXIT, 0, 0, 0, 0)]);
    all
}

/// The attached program.
#[derive(Debug)]
pub(in crate::ports) struct Program {
    own_address: OwnedFd,
    _sockets: OwnedFd,
    _link: OwnedFd,
}

impl Program {
    /// Attaches the program to the interface with this index and Ethernet address. `sockets` are by queue.
    pub(super) fn attach(index: u32, address: [u8; 6], sockets: &[RawFd], max_frame: usize) -> io::Result<Self> {
        // The words of `union bpf_attr` for each command.
        let own_address = create(MAP_CREATE, &[MAP_OF_VALUES, 4, 6, 1])?;
        update(&own_address, 0, &address)?;
        let by_queue = create(MAP_CREATE, &[MAP_OF_SOCKETS, 4, 4, sockets.len() as u32])?;
        sockets.iter().zip(0..).try_for_each(|(socket, queue)| update(&by_queue, queue, socket))?;
        let code = instructions(own_address.as_raw_fd(), by_queue.as_raw_fd(), max_frame as i32);
        let ([code_0, code_1], [licence_0, licence_1]) = (pointer(code.as_ptr()), pointer(c"Apache-2.0".as_ptr()));
        let program = create(PROGRAM_LOAD, &[PROGRAM_XDP, code.len() as u32, code_0, code_1, licence_0, licence_1])?;
        let link = create(LINK_CREATE, &[program.as_raw_fd() as u32, index, ATTACH_XDP])?;
        Ok(Self { own_address, _sockets: by_queue, _link: link })
    }

    /// Sets the interface's Ethernet address, whose frames pass to the kernel.
    pub(in crate::ports) fn set_own_address(&self, address: [u8; 6]) -> io::Result<()> {
        update(&self.own_address, 0, &address)
    }
}

/// Writes an entry of a map with values of this type.
fn update<T>(map: &OwnedFd, key: u32, value: &T) -> io::Result<()> {
    let ([key_0, key_1], [value_0, value_1]) = (pointer(&raw const key), pointer(value));
    bpf(MAP_UPDATE, &[map.as_raw_fd() as u32, 0, key_0, key_1, value_0, value_1]).map(drop)
}

/// A pointer as the two words of a 64-bit field.
fn pointer<T>(to: *const T) -> [u32; 2] {
    let [a, b, c, d, e, f, g, h] = (to.expose_provenance() as u64).to_ne_bytes();
    [u32::from_ne_bytes([a, b, c, d]), u32::from_ne_bytes([e, f, g, h])]
}

/// Runs a command that returns a descriptor.
fn create(command: libc::c_int, attributes: &[u32]) -> io::Result<OwnedFd> {
    // SAFETY: the result of such a command is a new descriptor that nothing else owns.
    bpf(command, attributes).map(|fd| unsafe { OwnedFd::from_raw_fd(fd) })
}

fn bpf(command: libc::c_int, attributes: &[u32]) -> io::Result<RawFd> {
    // SAFETY: the attributes are live and their size is given. The commands above only read them and the memory that
    // they point to.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, attributes.as_ptr(), size_of_val(attributes)) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as RawFd) }
}
