//! Three sites, each with a switch, a controller and possibly a router, as processes connected by one
//! [`internet`](super::internet).
//!
//! ```text
//!   client ─ site 1 (no router) ──5 ms── site 2: r2 (provider 7)
//!                     └────────15 ms──── site 3: r3 (provider 8)          2 ↔ 3: 12 ms
//! ```

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use dmux_host::client::{ClientConfig, ClientLink};
use dmux_host::link::LinkSpec;
use dmux_lab::{Cluster, Processes, Router, Testbed, free_link};
use dmux_wire::{DMUX_PORT, MacAddr, ProtocolId, ProviderId};

use super::internet::{self, Attachment, Withdrawn};
use crate::process::testbed;

/// The sites, by distance from the client's.
pub const SITES: [u8; 3] = [1, 2, 3];
/// Protocol of the routers.
pub const PROTOCOL: ProtocolId = ProtocolId(41);
const SERVICE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

/// The provider of the router at a site.
pub fn provider(site: u8) -> ProviderId {
    ProviderId(5 + u32::from(site))
}

/// Source address of the answers from a site's router.
pub fn router_ipv6(site: u8) -> Ipv6Addr {
    Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, site.into())
}

fn delay(a: u8, b: u8) -> Duration {
    let ms = match (a.min(b), a.max(b)) {
        (1, 2) => 5,
        (1, 3) => 15,
        (2, 3) => 12,
        _ => 0,
    };
    Duration::from_millis(ms)
}

fn anycast(address: Ipv4Addr) -> bool {
    address.octets()[..3] == SERVICE.octets()[..3]
}

fn host_address(site: u8) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, site)
}

fn host_mac(site: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, site])
}

/// The running sites.
pub struct World {
    testbed: Testbed,
    cluster: Cluster,
    /// The hosts' links to the Internet, from site 1 on. The host is the client at site 1, a router elsewhere.
    hosts: Vec<LinkSpec>,
    /// By name: `switch2`, `controller2`, `r2`.
    pub processes: Processes,
    /// Sites whose anycast route is withdrawn.
    pub withdrawn: Withdrawn,
}

impl World {
    /// Creates certificates and configurations in `dir`, and starts everything with the default timers.
    pub fn start(pipeline: &Path, dir: &Path) -> Result<Self> {
        let mut cluster = Cluster::new(&["site1", "site2", "site3"], &std::path::absolute(pipeline)?)?;
        // Without flap dampening, because the same routers are killed repeatedly.
        cluster.set("dmux.dampening.suppress", 0);
        let mut hosts = Vec::new();
        let mut attachments = Vec::new();
        for (site, gateway) in SITES.into_iter().zip(&mut cluster.gateways) {
            let uplink = free_link()?;
            let host = free_link()?;
            gateway.add_host(1, &uplink, "internet", internet::MAC, "0.0.0.0/0");
            hosts.push(host);
            for (address, mac, is_gateway, link) in
                [(gateway.address, gateway.mac, true, uplink), (host_address(site), host_mac(site), false, host)]
            {
                attachments.push(Attachment { address, mac, site, is_gateway, near: link.remote, far: link.local });
            }
        }
        let withdrawn = Withdrawn::default();
        let lost = withdrawn.clone();
        std::thread::Builder::new().name("internet".into()).spawn(move || {
            if let Err(error) = internet::run(attachments, anycast, delay, lost) {
                eprintln!("the simulated Internet has stopped: {error:#}");
            }
        })?;
        let mut world = Self { testbed: testbed(dir)?, cluster, hosts, processes: Processes::default(), withdrawn };
        world.testbed.create_authority()?;
        for site in SITES {
            world.start_gateway(site)?;
        }
        for site in [2, 3] {
            world.testbed.issue_provider(provider(site), &[PROTOCOL])?;
            world.testbed.issue_router(&format!("r{site}"), provider(site), host_address(site))?;
            world.start_router(site)?;
        }
        Ok(world)
    }

    /// Starts the switch and the controller of a site.
    pub fn start_gateway(&mut self, site: u8) -> Result<()> {
        self.processes.add_all(self.testbed.start_gateway(self.cluster.gateway(site.into()))?);
        Ok(())
    }

    /// Starts the router of a site.
    pub fn start_router(&mut self, site: u8) -> Result<()> {
        let router = Router {
            name: &format!("r{site}"),
            address: host_address(site),
            protocol: PROTOCOL,
            provider: provider(site),
            link: self.hosts[usize::from(site) - 1],
            mac: host_mac(site),
            gateway_mac: internet::MAC,
        };
        let options = ["--echo", "--echo-address", &router_ipv6(site).to_string()];
        self.processes.add(self.testbed.start_router(&router, &options)?);
        Ok(())
    }

    /// The client, at site 1. Call it within a runtime.
    pub fn client(&self) -> Result<ClientLink> {
        Ok(ClientLink::open(&ClientConfig {
            link: self.hosts[0],
            mac: host_mac(1),
            gateway_mac: internet::MAC,
            address: host_address(1),
            addresses: 1,
            service: SocketAddrV4::new(SERVICE, DMUX_PORT),
        })?)
    }

    /// Address of the operator API of a site's controller.
    pub fn api(&self, site: u8) -> SocketAddr {
        self.cluster.gateway(site.into()).api
    }
}
