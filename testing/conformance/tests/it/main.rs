//! The integration tests of this crate: one program, since linking each file by itself takes minutes.
#![allow(clippy::unwrap_used, reason = "tests and their helpers may panic")]

mod commands;
mod diff;
mod fuzz;
mod lock;
mod planned;
mod programs;
mod runtime_json;
mod sample_entries;
mod tofino;
