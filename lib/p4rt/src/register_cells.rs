//! The cells of a register that are not 0. P4Runtime has a message for each cell, also for the empty ones, which keeps
//! the switch busy. Like the [port state](crate::port_state), this is a read-only extern of the embedded switch:
//! `extern_id` is the register, `entry` a [`RegisterCells`]. Only registers of at most 64 bits can be read in this way.
//! The `entry` of a request may be a [`Window`], which switches of earlier releases ignore.

use prost::Message;

use crate::p4::v1::ExternEntry;

/// Metadata of a VERIFY_AND_COMMIT that stands for a reconciliation with a switch that has no program. The embedded switch
/// then restores the registers that its last process has saved, and other switches ignore it.
pub const KEEP_REGISTERS: &str = "dmux-keep-registers";
/// `extern_type_id` of the entries.
pub const REGISTER_CELLS: u32 = 0x83;
/// Maximum cells of one entry. An answer has at least one entry.
pub const MAX_CELLS_PER_ENTRY: usize = 4096;
const URL: &str = "type.googleapis.com/dmux.switch.v1.RegisterCells";
const WINDOW_URL: &str = "type.googleapis.com/dmux.switch.v1.Window";

/// Selects cells by a time that wraps around, in the cells with the same index of any register.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Window {
    #[prost(uint32, tag = "1")]
    pub register_id: u32,
    /// The low bits that hold the time.
    #[prost(uint64, tag = "2")]
    pub mask: u64,
    #[prost(uint64, tag = "3")]
    pub first: u64,
    #[prost(uint64, tag = "4")]
    pub length: u64,
}

impl Window {
    #[inline]
    pub fn contains(&self, value: u64) -> bool {
        value.wrapping_sub(self.first) & self.mask < self.length
    }

    /// The request for the selected cells of a register.
    pub fn request(&self, register_id: u32) -> ExternEntry {
        let entry = Some(prost_types::Any { type_url: WINDOW_URL.into(), value: self.encode_to_vec() });
        ExternEntry { extern_type_id: REGISTER_CELLS, extern_id: register_id, entry }
    }

    /// The window of a request, if it has one.
    pub fn of(request: &ExternEntry) -> Option<Self> {
        Self::decode(request.entry.as_ref().filter(|entry| entry.type_url == WINDOW_URL)?.value.as_slice()).ok()
    }
}

/// Some cells of a register.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RegisterCells {
    /// Number of all cells of the register.
    #[prost(uint64, tag = "1")]
    pub size: u64,
    #[prost(uint64, repeated, tag = "2")]
    pub indexes: Vec<u64>,
    /// One for each index.
    #[prost(uint64, repeated, tag = "3")]
    pub values: Vec<u64>,
}

/// Encodes cells of a register.
pub fn encode(register_id: u32, cells: &RegisterCells) -> ExternEntry {
    let entry = Some(prost_types::Any { type_url: URL.into(), value: cells.encode_to_vec() });
    ExternEntry { extern_type_id: REGISTER_CELLS, extern_id: register_id, entry }
}

/// Decodes the cells. `None`: an entry of another type.
pub fn decode(entry: &ExternEntry) -> Option<RegisterCells> {
    let cells = entry.entry.as_ref().filter(|cells| entry.extern_type_id == REGISTER_CELLS && cells.type_url == URL)?;
    RegisterCells::decode(cells.value.as_slice()).ok()
}
