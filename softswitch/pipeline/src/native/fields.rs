//! Offsets of the fields of `Machine` that machine code reads and writes.

use super::super::exec::Packet;
use super::super::exec::flow_cache::FlowCache;
use super::super::exec::interpreter::Machine;
use super::super::tables::Counter;
use std::mem::offset_of;

macro_rules! machine {
    ($field:ident) => {
        offset_of!(Machine<'static, 'static>, $field) as i32
    };
}

macro_rules! packet {
    ($field:ident) => {
        machine!(pkt) + offset_of!(Packet<'static>, $field) as i32
    };
}

pub(super) const PARSED: i32 = packet!(parsed);
pub(super) const LENGTH: i32 = packet!(length);
pub(super) const NOW_US: i32 = packet!(now_us);
pub(super) const FLAGS: i32 = packet!(flags);
pub(super) const VERDICT: i32 = packet!(verdict);
pub(super) const PORT: i32 = packet!(port);
pub(super) const PRIORITY: i32 = packet!(priority);
pub(super) const INGRESS_PORT: i32 = packet!(ingress_port);
pub(super) const STAMPS: i32 = machine!(stamps);
pub(super) const REGISTERS: i32 = machine!(registers);
pub(super) const TALLIES: i32 = machine!(tallies);
pub(super) const HAS_TURN: i32 = machine!(has_turn);
pub(super) const TRAIN: i32 = machine!(train);
pub(super) const CACHE: i32 = machine!(cache);
/// Offset in `FlowCache`.
pub(super) const CACHE_KEY: i32 = offset_of!(FlowCache, key) as i32;
/// Offsets in `Counter`.
pub(super) const COUNTED_PACKETS: i64 = offset_of!(Counter, packets) as i64;
pub(super) const COUNTED_BYTES: i64 = offset_of!(Counter, bytes) as i64;
