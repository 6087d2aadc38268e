//! The XDP program of an interface. It redirects frames to the AF_XDP socket of their receive queue, except for those
//! that the kernel may need and those that no socket can take. These pass to the kernel and the port's AF_PACKET socket:
//!
//! - broadcast and multicast frames, and frames to the interface's own Ethernet address,
//! - frames longer than a socket's buffers, and frames of a queue without a socket,
//! - [control frames](crate::ports::control_frames), which have rings of their own there.
//!
//! The program is detached when its descriptors are closed, so also when the switch is killed.

use std::io;
use std::os::fd::RawFd;

use dmux_kernel::bpf::assembler::Register::{self, R0, R1, R2, R3, R6, R7, R8, R10};
use dmux_kernel::bpf::assembler::{Assembler, Instruction, Label, Size};
use dmux_kernel::bpf::uapi::*;
use dmux_kernel::bpf::{Hook, Link, Map};

use crate::ports::control_frames::{CLASSES, Field, Test};

/// Registers that calls preserve: the context, and the start and end of the frame.
const CONTEXT: Register = R6;
const START: Register = R7;
const END: Register = R8;
/// The place of a map's key on the stack.
const KEY: i16 = -4;
/// The bit in the first byte of broadcast and multicast addresses.
const GROUP_BIT: i32 = 1;

fn instructions(own_address: RawFd, sockets: RawFd, max_frame: i32) -> Vec<Instruction> {
    let mut code = Assembler::default();
    let pass = code.label();
    code.alu64(BPF_MOV, CONTEXT, R1);
    code.load(Size::U32, START, (CONTEXT, xdp_md::DATA));
    code.load(Size::U32, END, (CONTEXT, xdp_md::DATA_END));

    // Frames that are too short or too long.
    code.alu64(BPF_MOV, R2, START);
    code.alu64(BPF_ADD, R2, libc::ETH_HLEN);
    code.jump64(BPF_JGT, R2, END, pass);
    code.alu64(BPF_MOV, R2, START);
    code.alu64(BPF_ADD, R2, max_frame + 1);
    code.jump64(BPF_JLE, R2, END, pass);

    code.load(Size::U8, R2, (START, 0));
    code.jump64(BPF_JSET, R2, GROUP_BIT, pass);

    for rule in CLASSES.iter().flat_map(|class| class.rules) {
        let next_rule = code.label();
        rule.iter().for_each(|test| jump_unless(&mut code, test, next_rule));
        code.jump(pass);
        code.place(next_rule);
    }

    // R0: the interface's address.
    code.store(Size::U32, (R10, KEY), 0);
    code.stack_address(R2, KEY);
    code.map(R1, own_address);
    code.call(Helper::MapLookupElem);
    code.jump64(BPF_JEQ, R0, 0, pass);

    // R1: the bits in which the destination differs from it.
    code.alu64(BPF_MOV, R1, 0);
    for at in (0..libc::ETH_ALEN as i16).step_by(2) {
        code.load(Size::U16, R2, (START, at));
        code.load(Size::U16, R3, (R0, at));
        code.alu64(BPF_XOR, R2, R3);
        code.alu64(BPF_OR, R1, R2);
    }
    code.jump64(BPF_JEQ, R1, 0, pass);

    code.map(R1, sockets);
    code.load(Size::U32, R2, (CONTEXT, xdp_md::RX_QUEUE_INDEX));
    // The result for a queue without a socket.
    code.alu64(BPF_MOV, R3, XDP_PASS);
    code.call(Helper::RedirectMap);
    code.exit();

    code.place(pass);
    code.alu64(BPF_MOV, R0, XDP_PASS);
    code.exit();
    code.finish()
}

/// Jumps if the frame fails the test, or is too short for it.
fn jump_unless(code: &mut Assembler, test: &Test, to: Label) {
    let after_header = |at: u32| libc::ETH_HLEN + at.cast_signed();
    let (size, bytes, at) = match test.field {
        Field::EtherType => (Size::U16, 2, libc::ETH_HLEN - 2),
        Field::Byte(at) => (Size::U8, 1, after_header(at)),
        Field::Half(at) => (Size::U16, 2, after_header(at)),
        Field::Word(at) => (Size::U32, 4, after_header(at)),
    };
    code.alu64(BPF_MOV, R2, START);
    code.alu64(BPF_ADD, R2, at + bytes);
    code.jump64(BPF_JGT, R2, END, to);

    code.load(size, R2, (START, at as i16));
    if bytes > 1 {
        code.network_order(R2, 8 * bytes);
    }
    code.alu32(BPF_AND, R2, test.mask.cast_signed());
    code.jump32(BPF_JNE, R2, test.value.cast_signed(), to);
}

/// The attached program.
#[derive(Debug)]
pub(in crate::ports) struct Program {
    own_address: Map<4, 6>,
    _sockets: Map<4, 4>,
    _link: Link,
}

impl Program {
    /// Attaches the program to the interface with this index and Ethernet address. `sockets` are by queue.
    pub(super) fn attach(
        index: u32,
        hook: Hook,
        address: [u8; 6],
        sockets: &[RawFd],
        max_frame: usize,
    ) -> io::Result<Self> {
        let own_address = Map::single()?;
        own_address.insert(&[0; 4], &address)?;
        let by_queue = Map::xdp_sockets(sockets.len() as u32)?;
        for (queue, socket) in (0_u32..).zip(sockets) {
            by_queue.insert(&queue.to_ne_bytes(), &socket.to_ne_bytes())?;
        }
        let code = instructions(own_address.descriptor(), by_queue.descriptor(), max_frame as i32);
        let link = Link::attach(&code, index.cast_signed(), hook)?;
        Ok(Self { own_address, _sockets: by_queue, _link: link })
    }

    /// Sets the interface's Ethernet address, whose frames pass to the kernel.
    pub(in crate::ports) fn set_own_address(&self, address: [u8; 6]) -> io::Result<()> {
        self.own_address.insert(&[0; 4], &address)
    }
}
