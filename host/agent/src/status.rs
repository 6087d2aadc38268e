//! What the *relay*, the agent's packet loop, reports to the rest of the agent: every second, and at once when the
//! nearest site changes.
//!
//! A *site* is a gateway's machine, and the *map* is this machine's list of the network's machines. A machine has an
//! *inner* address inside the tunnels, and an *outer* one from which its encrypted datagrams come.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use dmux_wire::internal::PortRange;

use super::drops::{DropCause, DropCount};
use super::port_test_results::TestNews;

/// The state of a machine's tunnels.
#[derive(Debug, Clone, Default)]
pub struct RelayStatus {
    /// The inner address of the site that this machine uses, while that site answers.
    pub nearest: Option<Ipv4Addr>,
    /// A site has another list of sites than this machine's map, so one of the two is outdated.
    pub is_map_disputed: bool,
    /// The inner addresses of the other sites that do not answer their probes.
    pub silent_sites: Vec<Ipv4Addr>,
    /// Faults of devices and ports, for `dmux status`.
    pub problems: Vec<String>,
    /// Why the firewall rules against forged source addresses (`guard.rs`) could not be set.
    pub guard_error: Option<String>,
    /// At a site that takes the clients of servers at its machine's own address: that of IPv6, and the ports that are
    /// open there.
    pub ipv6_ports: Option<(Ipv6Addr, Vec<PortRange>)>,
    pub tunnels: Vec<TunnelStatus>,
    pub drops: Vec<DropCount<DropCause>>,
    /// The requests and results of the tests by which servers check the sites' ports.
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
    /// The outer address of a second machine with the same key, which is kept out.
    pub rival: Option<SocketAddr>,
    /// `None` before the first measurement, and for an agent of 0.1.1.
    pub mtu: Option<u16>,
    pub bytes_from: u64,
    pub bytes_to: u64,
}
