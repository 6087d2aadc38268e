//! Test networks for the labs, the system tests and the benchmarks of dmux.
//!
//! This crate is internal and not for direct use: any release may change it.
//!
//! A [`Cluster`] describes gateways with their hosts and links. A [`Testbed`] issues certificates, writes
//! configurations and starts each daemon as a [`Process`]. Networks with real interfaces are made of the parts in
//! [`network`], and [`machine`] configures their kernels.

pub mod bgp_routers;
#[doc(hidden)]
pub mod cloud;
mod error;
pub mod hardship;
mod icmp;
pub mod machine;
pub mod namespace;
pub mod network;
mod process;
pub mod simulated_gateway;
mod site;
mod switch;
mod testbed;
pub mod testing;
mod topology;
pub mod wait;

pub use dmux_kernel::process::ending_with_parent;
pub use error::{Error, Result};
pub use icmp::icmp_socket;
pub use process::{Outcome, Process, Processes, on_path, outcome, run};
pub use switch::{BMV2, CPU_PORT, DEVICE_ID, Switch, SwitchKind};
pub use testbed::{ROUTER_PORT, Router, Testbed};
pub use topology::{Cluster, Gateway, far_end, free_link};
