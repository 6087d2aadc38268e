//! A test network: three gateways as processes, each a `dmux switch` and a `dmux controller`, with a link for a router
//! at each.
//!
//! ```text
//!   host 1 ── gateway 1 ── gateway 2 ── host 2          every link a pair of UDP sockets on loopback, without delay
//!                  └── gateway 3 ──┘
//!                          └── host 3
//! ```
//!
//! Gateway 1 may also have an access LAN, with such a pair of sockets for each port.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::Result;
use dmux_host::link::LinkSpec;
use dmux_host::loopback::free_address;
use dmux_lab::{Cluster, Processes, Testbed, far_end, free_link};
use dmux_wire::{MacAddr, ProtocolId, ProviderId};

use crate::process::testbed;

/// Gateways, numbered from 1.
pub const GATEWAYS: u16 = 3;
/// Protocol of the routers.
pub const PROTOCOL: ProtocolId = ProtocolId(41);
/// Provider of the routers.
pub const PROVIDER: ProviderId = ProviderId(7);
/// Registration address.
pub const REGISTRATION: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);

/// The gateway with the access LAN.
pub const LAN_GATEWAY: u16 = 1;
/// The access link's name.
pub const LAN: &str = "lan";

const HOST_PORT: u16 = 1;
/// First port of the access LAN.
const LAN_PORT: u16 = 101;
/// Rate limit of punted frames from the access LAN, per second and kind: far above what the endpoints send.
const LAN_PUNTS: i64 = 10_000;

/// MAC address of the host at a gateway.
pub const fn host_mac(gateway: u16) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, gateway as u8])
}

/// IPv4 address of the host at a gateway.
pub const fn host_address(gateway: u16) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, gateway as u8)
}

/// The gateways and their links.
pub struct Topology {
    pub cluster: Cluster,
    /// The hosts' ends of their links, from gateway 1 on.
    pub hosts: Vec<LinkSpec>,
    /// The endpoints' ends of the access LAN's ports.
    pub lan: Vec<LinkSpec>,
}

impl Topology {
    fn new(pipeline: &Path, lan_ports: u16) -> Result<Self> {
        let mut cluster = Cluster::new(&["gateway1", "gateway2", "gateway3"], &std::path::absolute(pipeline)?)?;
        let mut hosts = Vec::new();
        for id in 1..=GATEWAYS {
            let link = free_link()?;
            let prefix = format!("{}/32", host_address(id));
            cluster.gateway_mut(id).add_host(HOST_PORT, &far_end(link), &format!("host{id}"), host_mac(id), &prefix);
            hosts.push(link);
        }
        for (a, b) in [(1, 2), (1, 3), (2, 3)] {
            let link = free_link()?;
            cluster.link((a, &link), (b, &far_end(link)));
        }
        let lan = (0..lan_ports).map(|_| free_link()).collect::<Result<Vec<_>, _>>()?;
        if !lan.is_empty() {
            let gateway = cluster.gateway_mut(LAN_GATEWAY);
            let ports: Vec<_> = (LAN_PORT..).zip(lan.iter().map(|&link| far_end(link).to_string())).collect();
            gateway.add_access_lan(LAN, &ports);
            for reason in ["discovery", "metalink_control"] {
                for key in ["per_second", "burst"] {
                    gateway.set(&format!("site.punt_rates.{reason}.{key}"), LAN_PUNTS);
                }
            }
        }
        Ok(Self { cluster, hosts, lan })
    }
}

/// The running network. Its processes end when it is dropped.
pub struct TestNetwork {
    pub topology: Topology,
    /// Its folder has the credentials of the host at each gateway (`router1`, …).
    pub testbed: Testbed,
    pub processes: Processes,
}

impl TestNetwork {
    /// Creates certificates and configurations in `dir` and starts everything, with `lan_ports` ports of an access LAN.
    pub fn start(pipeline: &Path, dir: &Path, lan_ports: u16) -> Result<Self> {
        Self::start_as(Topology::new(pipeline, lan_ports)?, testbed(dir)?)
    }

    /// Starts a network without an access LAN, whose controllers listen for peers as the cluster `name`.
    pub fn start_listening(pipeline: &Path, dir: &Path, name: &str) -> Result<Self> {
        let mut topology = Topology::new(pipeline, 0)?;
        for gateway in &mut topology.cluster.gateways {
            gateway.listen_for_peers(name, free_address()?);
        }
        let testbed = testbed(dir)?;
        testbed.issue_peering_certificate()?;
        Self::start_as(topology, testbed)
    }

    fn start_as(topology: Topology, testbed: Testbed) -> Result<Self> {
        testbed.create_authority()?;
        testbed.issue_provider(PROVIDER, &[PROTOCOL])?;
        let mut processes = Processes::default();
        for gateway in &topology.cluster.gateways {
            testbed.issue_router(&format!("router{}", gateway.id), PROVIDER, host_address(gateway.id))?;
            processes.add_all(testbed.start_gateway(gateway)?);
        }
        Ok(Self { topology, testbed, processes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_link_has_two_ends_and_no_socket_is_used_twice() {
        let Topology { cluster, hosts, lan } = Topology::new(Path::new("gateway"), 2).unwrap();
        let ports = cluster.gateways.iter().flat_map(|gateway| &gateway.switch.ports);
        let ends: Vec<LinkSpec> = ports.map(|port| port.split_once('@').unwrap().1.parse().unwrap()).collect();
        assert_eq!(ends.len(), 9 + 2);
        for &end in &ends {
            assert_eq!(ends.iter().filter(|other| other.local == end.local).count(), 1);
            assert!([&ends, &hosts, &lan].iter().any(|ends| ends.contains(&far_end(end))), "{end}");
        }
    }

    #[test]
    fn the_configuration_names_all_members_and_neighbours() {
        let cluster = Topology::new(Path::new("gateway"), 2).unwrap().cluster;
        let text = cluster.gateway(2).config.to_string();
        for other in &cluster.gateways {
            assert!(text.contains(&other.raft.to_string()));
        }
        assert!(text.contains("[site.next_hops.gateway1]") && text.contains("[site.next_hops.gateway3]"));
        assert!(!text.contains("[site.next_hops.gateway2]") && !text.contains("access_links"));
        assert!(cluster.gateway(LAN_GATEWAY).config.to_string().contains("ports = [101, 102]"));
    }
}
