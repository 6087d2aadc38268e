//! Interfaces of the Linux kernel that several crates of dmux share. All calls block, and need no async runtime.
//!
//! All messages of rtnetlink are built here, from the plain values in [`address`], [`htb`], [`link`], [`route`] and [`rule`].
//!
//! This crate is not for direct use: its items may change in any release.

pub mod address;
pub mod bpf;
pub mod file;
pub mod file_limit;
pub mod htb;
pub mod link;
pub mod local_user;
pub mod netlink;
pub mod prefix;
pub mod privileges;
pub mod process;
pub mod qdisc;
pub mod route;
pub mod rule;
pub mod sock_diag;
pub mod socket;
pub mod tap;
#[cfg(test)]
mod testing;
pub mod udp_table;
