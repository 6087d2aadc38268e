//! Names of earlier releases, for programs that use this crate.

pub mod pipeline {
    pub use crate::pipeline::{IndirectAction as Via, PREFETCH_DISTANCE as AHEAD};
}

pub mod ports {
    pub use crate::ports::{RxErrors as Losses, TxReport as Sent};
}
