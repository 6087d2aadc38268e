//! What the relay reports to the rest of the agent: every second, and when the nearest site changes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use dmux_wire::internal::PortRange;

use super::drops::{DropCause, DropCount};
use super::port_test_results::TestNews;

/// The state of a machine's tunnels.
#[derive(Debug, Clone, Default)]
pub struct RelayStatus {
    /// The inner address of the site that this machine uses, while that site answers.
    pub nearest: Option<Ipv4Addr>,
    /// A site has another list of sites than this machine's map.
    pub is_map_disputed: bool,
    /// Faults of devices and ports, for `dmux status`.
    pub problems: Vec<String>,
    /// Why the machine's other interfaces are not kept from speaking as the network.
    pub guard_error: Option<String>,
    /// At a site with one address and IPv6: that address, and the ports that are open there.
    pub ipv6_ports: Option<(Ipv6Addr, Vec<PortRange>)>,
    pub tunnels: Vec<TunnelStatus>,
    pub drops: Vec<DropCount<DropCause>>,
    pub tests: TestNews,
}

/// The tunnel to another machine.
#[derive(Debug, Clone, Copy)]
pub struct TunnelStatus {
    /// The machine's inner address.
    pub machine: Ipv4Addr,
    /// Where its datagrams come from. `None` without a session.
    pub outer: Option<SocketAddr>,
    /// The address of this machine at which they arrive.
    pub local: Option<IpAddr>,
    /// Where a second machine with the same key is kept out.
    pub rival: Option<SocketAddr>,
    /// `None` before the first measurement, and for an agent of 0.1.1.
    pub mtu: Option<u16>,
    pub bytes_from: u64,
    pub bytes_to: u64,
}
