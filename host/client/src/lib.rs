//! The client, `dmux client`. It tunnels the packets of this machine's applications to the *service address* of a dmux
//! network. There the nearest gateway passes them to a *protocol router*, the daemon that serves their protocol.
//!
//! ```text
//!  applications ── kernel ── TUN device ──▶ shim, UDP ──▶ service address ──▶ router
//!                                 ▲                                             │
//!                                 └──────── from the service address only ◀─────┘
//! ```
//!
//! The *shim* is the header that names a packet's protocol and provider. With IPv6, the client configures the device
//! from router advertisements. Applications with a protocol that the kernel does not support use a socket in place of
//! the device.
//!
//! On an access LAN, packets use a *metalink* while there is one: a link with a reserved rate to the LAN's gateway. The
//! client receives on both paths all the time, so a change loses no packets in flight. A *downstream LAN* is something
//! else: a LAN behind this host, with which the client shares its IPv6 prefix.
//!
//! | subject | modules |
//! | --- | --- |
//! | the state of a [`Tunnel`], and its task | `tunnel`, `run_loop` |
//! | the way of a packet | `send`, `receive`, `datagrams`, `encryption`, `control_packets` |
//! | the applications' side | `local_end`, `routes`, `inbound` |
//! | the choice of a path | `paths`, `metalink`, `families`, `port_changes`, `network_monitor` |
//! | IPv6: the router | `ipv6`, `router_advertisements`, `reachability`, `handshakes` |
//! | IPv6: addresses and routes | `autoconf`, `stable_address`, `kernel_config`, `lan` |
//! | `dmux client status` | [`status`] |
//! | a simple client for labs | [`frame_client`] |
//!
//! This crate is not for direct use: depend on `dmux-host`.

mod autoconf;
mod control_packets;
mod datagrams;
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
mod reachability;
mod receive;
mod router_advertisements;
mod routes;
mod run_loop;
mod send;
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
