//! Constants and offsets of the kernel's headers, under the names that they have there: linux/bpf.h, bpf_common.h,
//! filter.h and pkt_cls.h. `libc` lacks those of eBPF, and has those of classic BPF in a wider type.

// Commands of bpf(2): `enum bpf_cmd`.
pub(super) const BPF_MAP_CREATE: i32 = 0;
pub(super) const BPF_MAP_LOOKUP_ELEM: i32 = 1;
pub(super) const BPF_MAP_UPDATE_ELEM: i32 = 2;
pub(super) const BPF_MAP_DELETE_ELEM: i32 = 3;
pub(super) const BPF_PROG_LOAD: i32 = 5;
pub(super) const BPF_PROG_TEST_RUN: i32 = 10;
pub(super) const BPF_LINK_CREATE: i32 = 28;
pub(super) const BPF_LINK_DETACH: i32 = 34;

pub(super) const BPF_MAP_TYPE_HASH: u32 = 1;
pub(super) const BPF_MAP_TYPE_ARRAY: u32 = 2;
pub(super) const BPF_MAP_TYPE_PROG_ARRAY: u32 = 3;
pub(super) const BPF_MAP_TYPE_PERCPU_ARRAY: u32 = 6;
pub(super) const BPF_MAP_TYPE_XSKMAP: u32 = 17;
pub(super) const BPF_F_MMAPABLE: u32 = 1 << 10;
/// The flag of a map whose memory grows with its entries.
pub(super) const BPF_F_NO_PREALLOC: u32 = 1;

pub(super) const BPF_PROG_TYPE_SOCKET_FILTER: u32 = 1;
pub(super) const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;
pub(super) const BPF_PROG_TYPE_XDP: u32 = 6;

// Hooks: `enum bpf_attach_type`.
pub(super) const BPF_XDP: u32 = 37;
pub(super) const BPF_TCX_INGRESS: u32 = 46;
pub(super) const BPF_TCX_EGRESS: u32 = 47;

// Classes of instructions (RFC 9669 §3.3). The last two exist only in classic BPF.
pub const BPF_LD: u8 = 0x00;
pub const BPF_LDX: u8 = 0x01;
pub const BPF_ST: u8 = 0x02;
pub const BPF_STX: u8 = 0x03;
pub const BPF_ALU: u8 = 0x04;
pub const BPF_JMP: u8 = 0x05;
pub const BPF_JMP32: u8 = 0x06;
pub const BPF_ALU64: u8 = 0x07;
pub const BPF_RET: u8 = 0x06;
pub const BPF_MISC: u8 = 0x07;

// Sizes and modes of loads and stores (§5).
pub const BPF_W: u8 = 0x00;
pub const BPF_H: u8 = 0x08;
pub const BPF_B: u8 = 0x10;
pub const BPF_DW: u8 = 0x18;
pub const BPF_IMM: u8 = 0x00;
pub const BPF_ABS: u8 = 0x20;
pub const BPF_IND: u8 = 0x40;
pub const BPF_MEM: u8 = 0x60;
pub const BPF_LEN: u8 = 0x80;
pub const BPF_MSH: u8 = 0xa0;
pub const BPF_ATOMIC: u8 = 0xc0;

// Operands: the immediate, a register, and classic BPF's accumulator.
pub const BPF_K: u8 = 0x00;
pub const BPF_X: u8 = 0x08;
pub const BPF_A: u8 = 0x10;

// Arithmetic (§4.1) and byte swaps (§4.2).
pub const BPF_ADD: u8 = 0x00;
pub const BPF_SUB: u8 = 0x10;
pub const BPF_MUL: u8 = 0x20;
pub const BPF_DIV: u8 = 0x30;
pub const BPF_OR: u8 = 0x40;
pub const BPF_AND: u8 = 0x50;
pub const BPF_LSH: u8 = 0x60;
pub const BPF_RSH: u8 = 0x70;
pub const BPF_NEG: u8 = 0x80;
pub const BPF_MOD: u8 = 0x90;
pub const BPF_XOR: u8 = 0xa0;
pub const BPF_MOV: u8 = 0xb0;
pub const BPF_END: u8 = 0xd0;
pub const BPF_TO_BE: u8 = 0x08;

// Jumps (§4.3).
pub const BPF_JA: u8 = 0x00;
pub const BPF_JEQ: u8 = 0x10;
pub const BPF_JGT: u8 = 0x20;
pub const BPF_JGE: u8 = 0x30;
pub const BPF_JSET: u8 = 0x40;
pub const BPF_JNE: u8 = 0x50;
pub const BPF_JSGT: u8 = 0x60;
pub const BPF_JSGE: u8 = 0x70;
pub const BPF_CALL: u8 = 0x80;
pub const BPF_EXIT: u8 = 0x90;
pub const BPF_JLT: u8 = 0xa0;
pub const BPF_JLE: u8 = 0xb0;
pub const BPF_JSLT: u8 = 0xc0;
pub const BPF_JSLE: u8 = 0xd0;

// Atomic operations (§5.3).
pub const BPF_FETCH: u8 = 0x01;
pub const BPF_CMPXCHG: u8 = 0xf0 | BPF_FETCH;

// Moves between the registers of classic BPF.
pub const BPF_TAX: u8 = 0x00;
pub const BPF_TXA: u8 = 0x80;
/// Words of scratch memory in classic BPF.
pub const BPF_MEMWORDS: u32 = 16;

// Source registers of a 64-bit load that make the kernel resolve a map's descriptor.
pub(super) const BPF_PSEUDO_MAP_FD: u8 = 1;
pub(super) const BPF_PSEUDO_MAP_VALUE: u8 = 2;

/// The mode of [`Helper::SkbAdjustRoom`] that adds or removes bytes after the Ethernet header.
pub const BPF_ADJ_ROOM_MAC: i32 = 1;

// Flags of `SkbStoreBytes` and `L4CsumReplace`.
pub const BPF_F_RECOMPUTE_CSUM: i32 = 1;
pub const BPF_F_PSEUDO_HDR: i32 = 1 << 4;
pub const BPF_F_MARK_MANGLED_0: i32 = 1 << 5;

// Results of programs.
pub const TCX_NEXT: i32 = -1;
pub const TCX_PASS: i32 = 0;
pub const TCX_DROP: i32 = 2;
pub const TCX_REDIRECT: i32 = 7;
pub const XDP_PASS: i32 = 2;
pub const XDP_FLAGS_SKB_MODE: u32 = 1 << 1;

/// `BPF_CLASS`: the class in an instruction's code.
pub const fn bpf_class(code: u8) -> u8 {
    code & 0x07
}

/// `BPF_SIZE`: the size in the code of a load or store.
pub const fn bpf_size(code: u8) -> u8 {
    code & 0x18
}

/// `BPF_MODE`: the mode in the code of a load or store.
pub const fn bpf_mode(code: u8) -> u8 {
    code & 0xe0
}

/// `BPF_OP`: the operation in the code of arithmetic or a jump.
pub const fn bpf_op(code: u8) -> u8 {
    code & 0xf0
}

/// `BPF_SRC`: the operand in the code of arithmetic or a jump.
pub const fn bpf_src(code: u8) -> u8 {
    code & 0x08
}

/// A helper function (bpf-helpers(7)): `enum bpf_func_id`, in which `MapLookupElem` is `BPF_FUNC_map_lookup_elem`.
#[derive(Debug, Clone, Copy)]
pub enum Helper {
    MapLookupElem = 1,
    KtimeGetNs = 5,
    SkbStoreBytes = 9,
    L4CsumReplace = 11,
    TailCall = 12,
    SkbVlanPush = 18,
    SkbVlanPop = 19,
    Redirect = 23,
    SkbLoadBytes = 26,
    SkbChangeTail = 38,
    SkbChangeHead = 43,
    GetSocketCookie = 46,
    SkbAdjustRoom = 50,
    RedirectMap = 51,
}

/// Offsets in `struct __sk_buff`, the context of a tcx program.
pub mod sk_buff {
    pub const LEN: i16 = 0;
    pub const PKT_TYPE: i16 = 4;
    pub const PROTOCOL: i16 = 16;
    pub const VLAN_PRESENT: i16 = 20;
    pub const VLAN_TCI: i16 = 24;
    pub const PRIORITY: i16 = 32;
    pub const GSO_SIZE: i16 = 176;
}

/// Offsets in `struct xdp_md`, the context of an XDP program.
pub mod xdp_md {
    pub const DATA: i16 = 0;
    pub const DATA_END: i16 = 4;
    pub const RX_QUEUE_INDEX: i16 = 16;
}
