//! The integration tests of this crate: one program, since linking each file by itself takes minutes.
#![allow(clippy::unwrap_used, reason = "tests and their helpers may panic")]

mod common;
mod crashes;
mod elections;
mod entropy;
mod releases;
mod scenarios;
mod seeds;
