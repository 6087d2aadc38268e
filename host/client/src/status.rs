//! The status of a client, as `dmux client status` shows it. The daemon sends it to that command as JSON.
//!
//! The private module `monitor` collects it from the run loop.

mod monitor;

use std::net::{Ipv6Addr, SocketAddr, SocketAddrV4};

use dmux_host_base::status::{PathReport, Status};
use dmux_host_encryption::EncryptionStatus;
use serde::{Deserialize, Serialize};

pub(crate) use self::monitor::ClientMonitor;

/// The status of a client.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClientStatus {
    /// Name of the TUN device; `None` with `--socket`.
    pub device: Option<String>,
    /// Number of the protocol.
    pub protocol: u16,
    /// Number of the requested provider; 1 means any.
    pub provider: u32,
    /// The service address and port, at which the nearest gateway receives the packets.
    pub service: SocketAddrV4,
    /// The same while the tunnel runs over IPv6. `service` is unspecified then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipv6_service: Option<SocketAddr>,
    /// Whether packets use a metalink instead of the tunnel.
    pub metalink: bool,
    /// Reason why a client on an access LAN has no working metalink. The tunnel may work nevertheless.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metalink_problem: Option<String>,
    /// Global IPv6 address of the device.
    pub address: Option<Ipv6Addr>,
    /// The router's own address, if it advertises it.
    pub router: Option<Ipv6Addr>,
    /// IPv6 MTU of the device.
    pub mtu: Option<u32>,
    /// Encryption between the client and its router; `None` if it is off.
    pub encryption: Option<EncryptionStatus>,
    /// Which connections from outside are accepted; `None` with `--socket`.
    pub inbound: Option<InboundStatus>,
    /// Quality of the path to the router and back. Only IPv6 and programs with events have probes.
    #[serde(flatten)]
    pub path: PathReport,
    /// Reason why the client does not work.
    pub problem: Option<String>,
    /// Whether a measurement is under way, so that a later request gets a better answer.
    #[serde(skip)]
    is_measuring: bool,
}

impl Status for ClientStatus {
    fn is_measuring(&self) -> bool {
        self.is_measuring
    }
}

/// The filter of packets from outside.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct InboundStatus {
    /// Whether only answers, and connections to the open ports, are accepted.
    pub filtered: bool,
    /// The open ports, as `--open` takes them.
    pub open: Vec<String>,
}
