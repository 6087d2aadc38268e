//! Sockets of metanets in the real kernel, with MDP as their protocol. `dmux/tests/it/sockets.rs` adds a gateway.
#![allow(clippy::unwrap_used, reason = "tests and their helpers may panic")]

mod calls;
mod daemons;
mod filters;
mod languages;
mod queues;
mod support;
