//! Names of earlier releases, for programs that use this crate.

use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::ports::MemoryPort;
use crate::server::binding::Binding;
use crate::server::digest::DigestBinding;
use crate::server::packet_io::PacketHeader;

pub mod pipeline {
    pub use crate::pipeline::{IndirectAction as Via, PREFETCH_DISTANCE as AHEAD};
}

pub mod ports {
    pub use crate::ports::{RxErrors as Losses, TxReport as Sent};
}

// Locks of the standard library implied these traits in earlier releases, which ignored poisoning.
impl UnwindSafe for Binding {}
impl RefUnwindSafe for Binding {}
impl UnwindSafe for DigestBinding {}
impl RefUnwindSafe for DigestBinding {}
impl UnwindSafe for MemoryPort {}
impl RefUnwindSafe for MemoryPort {}
impl UnwindSafe for PacketHeader {}
impl RefUnwindSafe for PacketHeader {}
