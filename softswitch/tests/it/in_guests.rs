//! The tests of `main.rs` that depend on the kernel, as a binary for `make test-machines`.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

#[allow(dead_code, unused_imports, reason = "the other tests of main.rs use the rest")]
mod p4runtime_support;
mod ports_errors;
mod ports_hosts;
mod ports_kernel;
mod ports_packet;
mod ports_recreated;
mod ports_stalls;
mod ports_udp;
mod ports_workers;
mod ports_xdp;
mod veth;
