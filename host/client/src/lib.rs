//! A client for the programs of this machine: packets that the kernel routes to a TUN device are tunnelled to the
//! service address, and packets that a gateway delivers come out of the device.
//!
//! ```text
//!  programs ── kernel ── TUN device ──▶ shim, UDP ──▶ service address ──▶ router
//!                             ▲                                             │
//!                             └──────── from the service address only ◀─────┘
//! ```
//!
//! With IPv6, the client configures the device from router advertisements. Programs with a protocol that the kernel does
//! not support use a socket in place of the device.
//!
//! On an access LAN that offers the metanet, packets use a metalink while there is one. The client receives on both
//! paths all the time, so a change loses no packets in flight.

mod autoconf;
mod control_packets;
mod encryption;
mod families;
pub mod frame_client;
mod handshakes;
mod inbound;
mod ipv6;
mod kernel_config;
mod lan;
mod local_end;
mod metalink;
mod network_monitor;
mod paths;
mod port_changes;
mod program;
mod reachability;
mod receive;
mod router_advertisements;
mod routes;
mod run_loop;
mod shared_socket;
mod stable_address;
pub mod status;
mod tunnel;

use dmux_wire::ProtocolId;

pub use dmux_netdev::tun::DeviceConfig;
pub use encryption::ClientEncryption;
#[doc(hidden)]
pub use inbound::{MAX_OPEN_PORTS, OpenPorts};
pub use local_end::Programs;
pub use routes::IpPrefix;
pub use tunnel::{PacketCounters, Tunnel, TunnelConfig};

/// Largest packet that reaches a router unfragmented over Ethernet: 1500 bytes without IPv4, UDP, the shim and the
/// gateway's origin header.
pub const DEFAULT_MTU: u16 = 1500 - 20 - 8 - 8 - 8;
/// IPv6, by its IP protocol number: the protocol whose addresses are configured automatically.
pub const IPV6: ProtocolId = ProtocolId(41);

#[cfg(test)]
mod tests;
