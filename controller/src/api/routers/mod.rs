//! Calls about routers, and the paths to them. A router here is a protocol router: a daemon that registers at a gateway
//! to get the clients of one protocol.
//!
//! `registry` is a gRPC service. The other modules are calls of the `Dmux` service in `operator.rs`.

pub(crate) mod explain;
pub(crate) mod list;
pub(crate) mod probe;
pub(crate) mod registry;
