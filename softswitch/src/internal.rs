//! The parts of the P4Runtime server that the adapter for Tofino shares. Not for direct use.

pub use crate::server::controllers::{Controllers, StreamHandler};
pub use crate::server::listener::Listener;
pub use crate::server::transport::serve_p4runtime;
