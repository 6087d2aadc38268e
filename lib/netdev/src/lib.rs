//! The network of a Linux host, as the daemons of dmux use it. `dmux-kernel` has the netlink messages below it.
//!
//! This crate is not for direct use: its items may change in any release.

pub mod ipv6_state;
pub mod kernel;
pub mod rtnetlink;
pub mod source_rule;
pub mod tun;
