//! The hosts of labs and tests. They are apart from `dmux-lab`, because `dmux-host` offers them to programs.
//!
//! This crate is not for direct use: depend on `dmux-host`.

pub mod loopback;
pub mod namespace;
pub mod sockets;
