//! Test networks for the labs, the system tests and the benchmarks of dmux.
//!
//! This crate is internal and not for direct use: any release may change it.
//!
//! A [`Cluster`] describes gateways with their hosts and links. A [`Testbed`] issues certificates, writes
//! configurations and starts each daemon as a [`Process`]. Both need the feature `topology`.

pub mod bgp_routers;
#[doc(hidden)]
pub mod cloud;
mod error;
mod icmp;
pub mod namespace;
pub mod network;
mod process;
#[cfg(feature = "topology")]
mod site;
#[cfg(feature = "topology")]
mod switch;
#[cfg(feature = "topology")]
mod testbed;
pub mod testing;
#[cfg(feature = "topology")]
mod topology;
pub mod wait;

pub use error::{Error, Result};
pub use icmp::icmp_socket;
pub use process::{Process, Processes, ending_with_parent, on_path, run};
#[cfg(feature = "topology")]
pub use {
    switch::{BMV2, CPU_PORT, DEVICE_ID, Switch, SwitchKind},
    testbed::{ROUTER_PORT, Router, Testbed},
    topology::{Cluster, Gateway, far_end, free_link},
};
