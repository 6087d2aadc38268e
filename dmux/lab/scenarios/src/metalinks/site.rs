//! Processes of the experiment: a switch with its controller, two routers, and the endpoint.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use dmux_api::states::SwitchState;
use dmux_api::v1::access_client::AccessClient;
use dmux_api::v1::{AccessLink, AccessLinkName, ListMetalinksRequest, Metanet, MetanetName};
use dmux_host_base::link::LinkSpec;
use dmux_lab::wait::until_async;
use dmux_lab::{DEVICE_ID, Gateway, Processes, ROUTER_PORT, Router, SwitchKind, Testbed, free_link};
use dmux_p4rt::P4Info;
use dmux_p4rt::client::{Session, Target};
use dmux_tables::P4INFO_TEXT;
use dmux_wire::{GatewayId, MacAddr, ProtocolId, ProviderId};
use serde_json::Value;
use tokio::task::JoinSet;
use tonic::transport::{self, Endpoint};

use super::channel::Channel;
use super::relay::{Ends, Relay};
use super::{Setup, bmv2};
use crate::operator::{LOAD_PATIENCE, Operator};
use crate::programs::Program;
use crate::setup::testbed;

/// Id and address of the gateway.
pub const GATEWAY: (GatewayId, Ipv4Addr) = (GatewayId(1), Ipv4Addr::new(192, 0, 2, 1));
/// MAC address of all the gateway's ports.
pub const GATEWAY_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
/// MAC address of the endpoint.
pub const ENDPOINT: MacAddr = MacAddr([2, 0, 0, 0, 3, 2]);
/// Switch ports of the legacy senders.
pub const SENDER_PORTS: [u16; 2] = [3, 4];
pub const ENDPOINT_PORT: u16 = 2;
pub const PORTS: u16 = 5;
/// Rate of the access link with the embedded switch, bit/s.
const LINK: u64 = 100_000_000;
const PROVIDER: ProviderId = ProviderId(7);
const PATIENCE: Duration = Duration::from_secs(30);

/// A metanet, its router, and the endpoint's rate.
#[derive(Debug, Clone, Copy)]
pub struct Net {
    /// Protocol of the metanet.
    pub protocol: ProtocolId,
    /// Address of the router.
    pub router: SocketAddrV4,
    /// Switch port of the router.
    pub port: u16,
    /// Rate of the endpoint's metalink, in percent of the link's.
    percent: u64,
    /// The names of its step with the embedded switch, and with BMv2.
    pub names: [&'static str; 2],
}

/// The metanets of the paper's experiment.
pub const NETS: [Net; 2] = [
    Net {
        protocol: ProtocolId(41),
        router: router(1),
        port: 1,
        percent: 15,
        names: ["metanet of 15 Mbit/s", "metanet of 1.5 Mbit/s"],
    },
    Net {
        protocol: ProtocolId(42),
        router: router(2),
        port: 5,
        percent: 30,
        names: ["metanet of 30 Mbit/s", "metanet of 3 Mbit/s"],
    },
];

const fn router(last: u8) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, last), ROUTER_PORT)
}

impl Net {
    /// Rate of the endpoint's metalink on a link of this rate, bit/s.
    pub fn rate(&self, link: u64) -> u64 {
        link / 100 * self.percent
    }

    /// MAC address of the router.
    pub fn router_mac(&self) -> MacAddr {
        MacAddr([2, 0, 0, 0, 2, self.port as u8])
    }
}

/// MAC address of a legacy sender.
pub fn sender_mac(port: u16) -> MacAddr {
    MacAddr([2, 0, 0, 0, 3, port as u8])
}

/// Running processes and the relays between them.
pub struct Site {
    pub setup: Setup,
    /// Rate of the access link, bit/s.
    pub link: u64,
    pub testbed: Testbed,
    pub gateway: Gateway,
    pub processes: Processes,
    /// The applications' sockets, in the order of [`NETS`].
    pub channels: [Channel; 2],
    /// Relays by switch port, from 1.
    relays: Vec<Relay>,
    /// The link from each process to its relay.
    links: Vec<LinkSpec>,
    /// With BMv2: the tasks between the relays and its interfaces.
    _patches: JoinSet<()>,
}

impl Site {
    /// Starts the switch, the controller and the routers. `measures`: rates will be measured.
    pub fn start(dir: &Path, setup: Setup, measures: bool) -> anyhow::Result<Self> {
        let mut gateway = Gateway::new(GATEWAY.0.0, "gateway")?;
        gateway.set_only_member();
        let program = if setup.is_bmv2 { Program::Core } else { Program::Full };
        gateway.set_pipeline(program.prefix());
        gateway.set("cluster.heartbeat_ms", 50);
        let mut relays = Vec::new();
        let mut links = Vec::new();
        let mut lan = Vec::new();
        for number in 1..=PORTS {
            let port = free_link()?;
            let link = free_link()?;
            relays.push(Relay::start(Ends { switch: (port.local, port.remote), device: (link.local, link.remote) })?);
            links.push(link);
            match NETS.iter().find(|net| net.port == number) {
                Some(net) => {
                    let prefix = format!("{}/32", net.router.ip());
                    gateway.add_host(number, &port, &format!("r{number}"), net.router_mac(), &prefix);
                }
                None => lan.push((number, port.to_string())),
            }
        }
        gateway.add_access_lan("lan", &lan);
        gateway.set_port_rate(ENDPOINT_PORT, LINK);

        let testbed = testbed(dir)?;
        let mut patches = JoinSet::new();
        if setup.is_bmv2 {
            gateway.switch.kind = SwitchKind::Bmv2;
            patches = bmv2::set_up(&testbed, &mut gateway)?;
        }

        let processes = Processes::default();
        let channels = [Channel::new()?, Channel::new()?];
        let mut site =
            Self { setup, link: LINK, testbed, gateway, processes, channels, relays, links, _patches: patches };
        // A compilation during the experiment would disturb its rates.
        site.testbed.compiles_at_load = measures;
        site.processes.add_all(site.testbed.start_gateway(&site.gateway)?);
        site.testbed.issue_provider(PROVIDER, &NETS.map(|net| net.protocol))?;
        for (index, net) in NETS.iter().enumerate() {
            site.start_router(net, site.channels[index].server.local_addr()?)?;
        }
        Ok(site)
    }

    /// The relay of a port.
    pub fn relay(&self, port: u16) -> anyhow::Result<&Relay> {
        self.relays.get(usize::from(port).wrapping_sub(1)).context("no such port")
    }

    fn link_of(&self, port: u16) -> anyhow::Result<LinkSpec> {
        self.links.get(usize::from(port).wrapping_sub(1)).copied().context("no such port")
    }

    fn start_router(&mut self, net: &Net, application: SocketAddr) -> anyhow::Result<()> {
        let router = Router {
            name: &format!("router{}", net.protocol),
            address: *net.router.ip(),
            protocol: net.protocol,
            provider: PROVIDER,
            link: self.link_of(net.port)?,
            mac: net.router_mac(),
            gateway_mac: GATEWAY_MAC,
        };
        self.testbed.issue_router(router.name, PROVIDER, router.address)?;
        self.processes.add(self.testbed.start_router(&router, &["--socket", &application.to_string()])?);
        Ok(())
    }

    async fn access(&self) -> anyhow::Result<AccessClient<transport::Channel>> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.gateway.api))?.timeout(PATIENCE);
        Ok(AccessClient::new(endpoint.connect_lazy()))
    }

    /// Makes half of the link assignable, as the paper does. Both metanets admit the endpoint automatically.
    pub(crate) async fn offer_metanets(&self) -> anyhow::Result<()> {
        let capacity = self.link / 2;
        let wanted = AccessLink {
            id: Some(AccessLinkName { gateway: GATEWAY.0.0.into(), name: "lan".into() }),
            capacity,
            endpoint_maximum: capacity,
            ..AccessLink::default()
        };
        let put = async || {
            let mut client = self.access().await?;
            Ok(client.put_access_link(wanted.clone()).await.ok())
        };
        until_async(PATIENCE, "the controller takes commands", put).await?;
        for net in &NETS {
            let metanet = Metanet {
                id: Some(MetanetName { protocol: net.protocol.0.into(), provider: 0 }),
                name: format!("metanet {}", net.protocol),
                admit_up_to: Some(net.rate(self.link)),
                ..Metanet::default()
            };
            self.access().await?.put_metanet(metanet).await?;
        }
        Ok(())
    }

    /// Waits until the routers are registered, and the switch is programmed.
    pub(crate) async fn until_programmed(&self) -> anyhow::Result<()> {
        let operator = Operator::new(self.gateway.api)?;
        let look = async || {
            let registered = operator.routers().await?.len() == NETS.len();
            let switch = operator.own_switch().await?;
            Ok((registered && switch.state() == SwitchState::Synced).then_some(()))
        };
        until_async(LOAD_PATIENCE, "both routers are registered", look).await
    }

    /// Starts the endpoint. Returns its MLIs, in the order of [`NETS`].
    pub(crate) async fn connect(&mut self) -> anyhow::Result<Vec<u32>> {
        let link = self.link_of(ENDPOINT_PORT)?.to_string();
        let mac = ENDPOINT.to_string();
        let mut options = Vec::new();
        for (net, channel) in NETS.iter().zip(&self.channels) {
            options.push(format!("--connect={}@{}:long", net.protocol, net.rate(self.link)));
            options.push(format!("--carry={}={}", net.protocol, channel.endpoint_link()?));
        }
        let mut arguments = vec!["endpoint", "--output", "json", "--link", &link, "--mac", &mac];
        arguments.extend(options.iter().map(String::as_str));
        self.processes.add(self.testbed.start("endpoint", &arguments)?);

        let endpoint = self.processes.get("endpoint")?;
        until_async(PATIENCE, "the endpoint is connected", async || Ok(mlis(&endpoint.log()).transpose())).await?
    }

    /// Frames that the metalinks' meters marked red, in the order of their MLIs.
    pub(crate) async fn out_of_profile(&self) -> anyhow::Result<Vec<i64>> {
        let metalinks = self.access().await?.list_metalinks(ListMetalinksRequest::default()).await?.into_inner();
        let (session, _events) =
            Session::connect(Target::new(format!("http://{}", self.gateway.switch.p4runtime), DEVICE_ID), None).await?;
        let info = P4Info::from_text(P4INFO_TEXT)?;
        let counter = if self.setup.from_hosts { "metalink_rx_red" } else { "metalink_tx_red" };
        let id = info.counter_named(counter).with_context(|| format!("the program has no counter {counter}"))?.id;
        let mut counts = Vec::new();
        for metalink in metalinks.metalinks {
            let cells = session.read_counter(id, Some(metalink.cell)).await?;
            counts.push(cells.first().and_then(|c| c.data.as_ref()).map_or(0, |d| d.packet_count));
        }
        Ok(counts)
    }
}

/// The MLIs in the endpoint's log, once it has all metalinks. Fails if one is refused.
fn mlis(log: &str) -> anyhow::Result<Option<Vec<u32>>> {
    let events: Vec<Value> = log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    if let Some(refused) = events.iter().find(|e| e["event"] == "refused") {
        bail!("the endpoint is refused: {refused}");
    }
    let mli = |net: &Net| {
        let connected = |e: &&Value| e["event"] == "connected" && e["metanet"] == net.protocol.to_string();
        let event = events.iter().find(connected)?;
        event["mli"].as_u64().and_then(|mli| u32::try_from(mli).ok())
    };
    Ok(NETS.iter().map(mli).collect())
}
