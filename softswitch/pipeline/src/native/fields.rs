//! Byte offsets of the fields of Rust structures that a program's machine code reads and writes. The generated code
//! gets the address of the [`Machine`], the state of one packet's run that it shares with the interpreter, and reaches
//! all other state from there. The offsets are relative to `Machine`, unless a comment names another structure.

use std::mem::offset_of;

use crate::exec::Packet;
use crate::exec::flow_cache::FlowCache;
use crate::exec::interpreter::Machine;
use crate::tables::Counter;

/// The offset of a field of `Machine`.
macro_rules! machine {
    ($field:ident) => {
        offset_of!(Machine<'static, 'static>, $field) as i32
    };
}

/// The offset in `Machine` of a field of its `Packet`.
macro_rules! packet {
    ($field:ident) => {
        machine!(packet) + offset_of!(Packet<'static>, $field) as i32
    };
}

/// The number of bytes that the parser has consumed.
pub(super) const PARSED: i32 = packet!(parsed);
/// The packet's length in bytes, which changes when a header is added or removed.
pub(super) const LENGTH: i32 = packet!(length);
/// The time of the packet's arrival, in microseconds.
pub(super) const NOW_US: i32 = packet!(now_us);
/// Not 0 if the packet needs the interpreter when it enters or leaves egress.
pub(super) const FLAGS: i32 = packet!(flags);
/// Whether the packet is sent or dropped.
pub(super) const VERDICT: i32 = packet!(verdict);
/// The egress port.
pub(super) const PORT: i32 = packet!(port);
/// The priority, which selects the egress queue.
pub(super) const PRIORITY: i32 = packet!(priority);
/// The port that has received the packet.
pub(super) const INGRESS_PORT: i32 = packet!(ingress_port);

/// The address of an array with each table's stamp: a version number, by which the code knows whether a cached result
/// of a lookup is still right.
pub(super) const STAMPS: i32 = machine!(stamps);
/// The address of an array with the address of each register's cells.
pub(super) const REGISTERS: i32 = machine!(registers);
/// The address of the worker's counts of each table's misses and hits.
pub(super) const TALLIES: i32 = machine!(tallies);
/// Whether the packet holds the lock of the registers that packets both read and write.
pub(super) const HAS_REGISTER_LOCK: i32 = machine!(holds_register_lock);
/// The address of a report in which the code lists its counts instead of performing them, if the packet stands for
/// several TCP segments (a [train](crate::exec::train)). It is null for a single packet.
pub(super) const TRAIN: i32 = machine!(train);
/// The address of the worker's `FlowCache`, which has the results of each flow's last lookups and hashes.
pub(super) const CACHE: i32 = machine!(cache);

/// In `FlowCache`: the key of the lookup or hash that has missed in the cache.
pub(super) const CACHE_KEY: i32 = offset_of!(FlowCache, key) as i32;

/// In `Counter`: the number of packets.
pub(super) const COUNTED_PACKETS: i64 = offset_of!(Counter, packets) as i64;
/// In `Counter`: the number of bytes.
pub(super) const COUNTED_BYTES: i64 = offset_of!(Counter, bytes) as i64;
