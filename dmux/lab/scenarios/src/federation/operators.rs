//! The two operators of the lab: their gateways, authorities, routers and clients.
//!
//! ```text
//!   ms:    0 ────────────── 15 ── 19 ─────── 27
//!   north: oslo (rn)     berlin (c1)
//!   south:                      paris (rs1, c2)   rome (rs2)
//! ```

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use dmux_host_client::frame_client::ClientConfig;
use dmux_lab::{Gateway, Router, Testbed};
use dmux_lab_hosts::loopback::free_address;
use dmux_wire::{MacAddr, ProviderId};
use tokio::sync::watch;

use super::network::{Internet, NEXT_HOP, relay};
use crate::client::{Client, SERVICE_SOCKET};
use crate::setup::Lab;
use crate::topology::{PROTOCOL, PROVIDERS};

/// The operators' names. Each has two gateways and the provider of the same position.
pub const OPERATORS: [&str; 2] = ["north", "south"];

/// The gateways, by the lab's numbers. In their clusters they have the ids 1 and 2.
pub const BERLIN: u16 = 1;
pub const OSLO: u16 = 2;
pub const PARIS: u16 = 3;
pub const ROME: u16 = 4;

/// The number of gateways of each operator.
pub const GATEWAYS_OF_CLUSTER: usize = 2;

/// Name and place of each gateway, in ms.
const GATEWAYS: [(&str, u64); 4] = [("berlin", 15), ("oslo", 0), ("paris", 19), ("rome", 27)];

/// One-way delay of the connections between the clusters.
pub const PEERING_DELAY: Duration = Duration::from_millis(5);

/// A host beside a gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Host {
    pub name: &'static str,
    pub gateway: u16,
    last: u8,
}

pub const NORTH_ROUTER: Host = Host { name: "rn", gateway: OSLO, last: 21 };
pub const PARIS_ROUTER: Host = Host { name: "rs1", gateway: PARIS, last: 31 };
pub const ROME_ROUTER: Host = Host { name: "rs2", gateway: ROME, last: 41 };
pub const NORTH_CLIENT: Host = Host { name: "c1", gateway: BERLIN, last: 12 };
pub const SOUTH_CLIENT: Host = Host { name: "c2", gateway: PARIS, last: 32 };

impl Host {
    pub fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(203, 0, 113, self.last)
    }

    /// The address from which a router answers.
    pub fn ipv6(self) -> Ipv6Addr {
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, self.last.into())
    }

    fn mac(self) -> MacAddr {
        MacAddr([2, 0, 0, 1, 0, self.last])
    }

    pub fn provider(self) -> ProviderId {
        PROVIDERS[operator_of(self.gateway)]
    }
}

fn operator_of(gateway: u16) -> usize {
    usize::from(gateway - 1) / GATEWAYS_OF_CLUSTER
}

fn place(gateway: u16) -> Duration {
    Duration::from_millis(GATEWAYS[usize::from(gateway - 1)].1)
}

/// The gateways of both clusters, without ports. Probes have their default timers.
pub fn gateways() -> anyhow::Result<Vec<Gateway>> {
    let mut gateways =
        (1..).zip(GATEWAYS).map(|(id, (name, _))| Gateway::new(id, name)).collect::<Result<Vec<_>, _>>()?;
    for cluster in gateways.chunks_mut(GATEWAYS_OF_CLUSTER) {
        let members: Vec<_> = cluster.iter().map(|gateway| (gateway.id, gateway.raft)).collect();
        for (id, gateway) in (1..).zip(cluster) {
            gateway.configure(|config| config.members(members.clone()));
            gateway.set("gateway.id", id);
            gateway.set("cluster.heartbeat_ms", 100);
            gateway.set("dmux.keepalive_ms", 300);
        }
    }
    Ok(gateways)
}

/// The running operators.
pub struct Operators {
    pub internet: Internet,
    /// Whether the clusters' controllers can reach each other.
    pub is_peering_open: watch::Sender<bool>,
    /// Each operator's folder.
    testbeds: Vec<Testbed>,
}

impl Operators {
    /// Creates the authorities, and starts the gateways.
    pub(crate) async fn start(lab: &mut Lab) -> anyhow::Result<Self> {
        let mut testbeds = Vec::new();
        for (name, provider) in OPERATORS.into_iter().zip(PROVIDERS) {
            let mut testbed = Testbed::new(&std::env::current_exe()?, &lab.testbed.dir.join(name))?;
            testbed.logs.clone_from(&lab.testbed.logs);
            testbed.create_authority()?;
            testbed.issue_provider(provider, &[PROTOCOL])?;
            testbed.issue_peering_certificate()?;
            testbeds.push(testbed);
        }
        let operators = Self { internet: Internet::default(), is_peering_open: watch::Sender::new(true), testbeds };
        for gateway in &mut lab.topology.gateways {
            let uplink =
                operators.internet.attach(gateway.address, gateway.mac, place(gateway.id), gateway.address).await?;
            gateway.add_host(1, &uplink, "internet", NEXT_HOP, "0.0.0.0/0");
            let listen = free_address()?;
            let operator = operator_of(gateway.id);
            gateway.listen_for_peers(OPERATORS[operator], listen);
            let advertise = relay(listen, PEERING_DELAY, operators.is_peering_open.subscribe()).await?;
            gateway.set("peering.advertise", advertise.to_string());
            lab.processes.add_all(operators.testbeds[operator].start_gateway(gateway)?);
        }
        Ok(operators)
    }

    async fn attach(&self, lab: &Lab, host: Host) -> anyhow::Result<dmux_host_base::link::LinkSpec> {
        self.internet
            .attach(host.address(), host.mac(), place(host.gateway), lab.topology.gateway(host.gateway).address)
            .await
    }

    /// Starts a router with a certificate of its operator.
    pub(crate) async fn start_router(&self, lab: &mut Lab, host: Host) -> anyhow::Result<()> {
        let testbed = &self.testbeds[operator_of(host.gateway)];
        testbed.issue_router(host.name, host.provider(), host.address())?;
        let router = Router {
            name: host.name,
            address: host.address(),
            protocol: PROTOCOL,
            provider: host.provider(),
            link: self.attach(lab, host).await?,
            mac: host.mac(),
            gateway_mac: NEXT_HOP,
        };
        lab.processes.add(testbed.start_router(&router, &["--echo", "--echo-address", &host.ipv6().to_string()])?);
        Ok(())
    }

    pub(crate) async fn client(&self, lab: &Lab, host: Host) -> anyhow::Result<Client> {
        Client::open(&ClientConfig {
            link: self.attach(lab, host).await?,
            mac: host.mac(),
            gateway_mac: NEXT_HOP,
            address: host.address(),
            addresses: 1,
            service: SERVICE_SOCKET,
        })
    }
}
