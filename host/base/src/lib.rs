//! What several daemons of hosts share. The crates of client, router, endpoint, member and agent stand on it.
//!
//! | subject | modules |
//! | --- | --- |
//! | sending and receiving | [`udp`], the trait in [`transport`], and for labs without interfaces [`link`] and [`station`] |
//! | what client and router agree on | [`advertisement`], [`ecn`], [`narrow`], [`tickets`] |
//! | measuring a path | [`nearest`], [`path_mtu`], [`ping`] |
//! | when no gateway answers | [`retry_policy`], [`gateway_check`], [`silence_reports`] |
//! | the daemon's machine | [`credentials`], [`status`], [`agent_devices`] |
//!
//! This crate is not for direct use: depend on `dmux-host`.

pub mod advertisement;
pub mod agent_devices;
pub mod credentials;
pub mod ecn;
pub mod gateway_check;
pub mod link;
pub mod narrow;
pub mod nearest;
pub mod path_mtu;
pub mod ping;
pub mod retry_policy;
pub mod silence_reports;
pub mod station;
pub mod status;
pub mod tickets;
pub mod transport;
pub mod udp;
