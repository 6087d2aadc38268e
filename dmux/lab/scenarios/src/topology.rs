//! Topology of the lab: gateways, hosts, addresses and link delays.
//!
//! ```text
//!   c1 ─┐                5 ms                ┌─ c2 (32 client addresses)
//!   r1 ─┤ gateway 1 ─────────────── gateway 2 ├─ r2
//!       └────┬──────                ──────┬──└─ r3
//!            │ 20 ms               12 ms  │
//!            └─────────── gateway 3 ──────┘
//!                             └─ r4 (registers later)
//! ```

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use dmux_host_base::link::LinkSpec;
use dmux_lab::{Cluster, Gateway, far_end, free_link};
use dmux_lab_hosts::loopback::free_address;
use dmux_wire::{MacAddr, ProtocolId, ProviderId};

use crate::programs::Program;

/// Protocol of the lab: IPv6, by its IP protocol number.
pub const PROTOCOL: ProtocolId = ProtocolId(41);
/// Ids of the two providers.
pub const PROVIDERS: [ProviderId; 2] = [ProviderId(7), ProviderId(8)];
/// Service address.
pub const SERVICE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
/// Number of client addresses of `c2`.
pub const C2_ADDRESSES: usize = 32;
/// The laptop's attachments to the first and the second gateway.
pub const LAPTOP: [&str; 2] = ["laptop", "laptop2"];
/// Other machines in the lab `hosts`.
pub const PHONE: &str = "phone";
pub const ROUTER: &str = "router";
/// Servers of the anycast group, at the second and the third gateway.
pub const SERVERS: [&str; 2] = ["server2", "server3"];
/// Client of the anycast group in `--dashboard`.
pub const GROUP_CLIENT: &str = "c3";
/// Gateway, name and switch port of the access link in `--dashboard`.
pub const ACCESS_GATEWAY: u16 = 1;
pub const ACCESS_LINK: &str = "lan";
const ACCESS_PORT: u16 = 5;
/// Timers are much shorter than the defaults, to keep the lab short.
const TIMERS: [(&str, i64); 4] =
    [("cluster.heartbeat_ms", 50), ("dmux.keepalive_ms", 200), ("dmux.expire_after_ms", 700), ("timers.probe_ms", 100)];

/// One-way delays between gateways: (a, b, delay).
pub const LINKS: [(u16, u16, Duration); 3] =
    [(1, 2, Duration::from_millis(5)), (1, 3, Duration::from_millis(20)), (2, 3, Duration::from_millis(12))];

/// Role of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Sends from this number of consecutive addresses.
    Client(usize),
    /// Registers with this provider's certificate, and answers at this IPv6 address.
    Router(ProviderId, Ipv6Addr),
}

/// A client or a router at a gateway.
#[derive(Debug, Clone)]
pub struct Host {
    /// Name: `c1`, `r1`, …
    pub name: &'static str,
    /// Id of its gateway.
    pub gateway: u16,
    /// Port of the gateway's switch.
    pub port: u16,
    /// First IPv4 address.
    pub address: Ipv4Addr,
    /// Client or router.
    pub role: Role,
    /// Connection to the switch.
    pub cable: Cable,
}

/// Connection of a host to its switch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cable {
    /// The host's end of a link that carries frames in UDP datagrams. The lab itself plays the host.
    Link(LinkSpec),
    /// Network interface at the switch. The host is a network namespace.
    Interface(&'static str),
}

impl Host {
    /// MAC address, derived from the IPv4 address.
    pub fn mac(&self) -> MacAddr {
        let [_, _, c, d] = self.address.octets();
        MacAddr([2, 0, 0, 1, c, d])
    }

    /// The frame link of a host that the lab plays.
    pub fn link(&self) -> anyhow::Result<LinkSpec> {
        match self.cable {
            Cable::Link(link) => Ok(link),
            Cable::Interface(name) => anyhow::bail!("{} is attached by the interface {name}", self.name),
        }
    }

    /// Prefix that the gateway routes to the host.
    pub fn prefix(&self) -> String {
        match self.role {
            Role::Client(n) if n > 1 => format!("{}/{}", self.address, 32 - n.ilog2()),
            _ => format!("{}/32", self.address),
        }
    }
}

/// The whole topology.
#[derive(Debug, Clone)]
pub struct Topology {
    /// The protocol of the routers.
    pub protocol: ProtocolId,
    /// Three, or those of two clusters.
    pub gateways: Vec<Gateway>,
    /// Clients and routers.
    pub hosts: Vec<Host>,
    /// Prometheus addresses of the controllers and the switches, if they serve metrics.
    pub metrics: Vec<SocketAddr>,
    /// The endpoint's end of the access link, if there is one.
    pub lan: Option<LinkSpec>,
}

impl Topology {
    /// The default topology, on free loopback ports. With `pcap`, each link is captured to a file in this directory.
    pub fn new(pcap: Option<&Path>) -> anyhow::Result<Self> {
        Self::build(default_hosts()?, &LINKS, pcap)
    }

    /// The topology of `--dashboard`: the default one with metrics, an access link, and servers and a client for a group.
    pub fn for_dashboard(pcap: Option<&Path>) -> anyhow::Result<Self> {
        let mut hosts = default_hosts()?;
        for (name, gateway, port, last) in [(GROUP_CLIENT, 1, 3, 13), (SERVERS[0], 2, 4, 74), (SERVERS[1], 3, 2, 203)] {
            let address = Ipv4Addr::new(203, 0, 113, last);
            hosts.push(Host { name, gateway, port, address, role: Role::Client(1), cable: Cable::Link(free_link()?) });
        }
        let mut topology = Self::build(hosts, &LINKS, pcap)?;
        let lan = free_link()?;
        topology.lan = Some(lan);
        for gateway in &mut topology.gateways {
            if gateway.id == ACCESS_GATEWAY {
                let device = format!("{}{}", far_end(lan), capture(pcap, &gateway.name, ACCESS_LINK));
                gateway.add_access_lan(ACCESS_LINK, &[(ACCESS_PORT, device)]);
            }
            let controller = free_address()?;
            let switch = free_address()?;
            gateway.set("metrics.listen", controller.to_string());
            gateway.switch.add_options(&["--metrics", &switch.to_string()]);
            topology.metrics.extend([controller, switch]);
        }
        Ok(topology)
    }

    /// The topology of the lab `hosts`: hosts with kernels of their own. The laptop can use two gateways.
    pub fn for_hosts() -> anyhow::Result<Self> {
        let host = |name, gateway, port, last, role| {
            let address = Ipv4Addr::new(203, 0, 113, last);
            Host { name, gateway, port, address, role, cable: Cable::Interface(name) }
        };
        let hosts = vec![
            host(LAPTOP[0], 1, 1, 12, Role::Client(1)),
            host(LAPTOP[1], 2, 1, 73, Role::Client(1)),
            host(PHONE, 3, 1, 202, Role::Client(1)),
            host(ROUTER, 2, 2, 72, Role::Router(PROVIDERS[0], Ipv6Addr::UNSPECIFIED)),
        ];
        Self::build(hosts, &LINKS, None)
    }

    /// The topology of the lab `groups`: a laptop at the first gateway, and a server at each of the others.
    pub fn for_anycast() -> anyhow::Result<Self> {
        let host = |name, gateway, last| {
            let address = Ipv4Addr::new(203, 0, 113, last);
            Host { name, gateway, port: 1, address, role: Role::Client(1), cable: Cable::Interface(name) }
        };
        let hosts = vec![host(LAPTOP[0], 1, 12), host(SERVERS[0], 2, 72), host(SERVERS[1], 3, 203)];
        Self::build(hosts, &LINKS, None)
    }

    /// The topology of the lab `protocols`: a host at each gateway, and routers at the first and the third.
    pub fn for_protocol(protocol: ProtocolId, pcap: Option<&Path>) -> anyhow::Result<Self> {
        let host = |name, gateway, port, last, role| {
            let address = Ipv4Addr::new(203, 0, 113, last);
            Host { name, gateway, port, address, role, cable: Cable::Interface(name) }
        };
        let router = |provider| Role::Router(provider, Ipv6Addr::UNSPECIFIED);
        let hosts = vec![
            host("alice", 1, 1, 12, Role::Client(1)),
            host("bob", 2, 1, 72, Role::Client(1)),
            host("carol", 3, 1, 202, Role::Client(1)),
            host("r1", 1, 2, 11, router(PROVIDERS[0])),
            host("r2", 3, 2, 201, router(PROVIDERS[1])),
        ];
        Ok(Self::build(hosts, &LINKS, pcap)?.for_programs(protocol))
    }

    /// The gateways of the lab `routing` alone, for a lab that adds its own machines.
    pub fn without_hosts(protocol: ProtocolId) -> anyhow::Result<Self> {
        Ok(Self::build(Vec::new(), &[], None)?.for_programs(protocol))
    }

    /// Gateways alone, for a lab that connects them itself.
    pub fn of_gateways(gateways: Vec<Gateway>) -> Self {
        Self { protocol: PROTOCOL, gateways, hosts: Vec::new(), metrics: Vec::new(), lan: None }
    }

    fn for_programs(mut self, protocol: ProtocolId) -> Self {
        for gateway in &mut self.gateways {
            // The user's programs restart often, and a compiler may stall the machine.
            gateway.set("dmux.dampening.suppress", 0);
            gateway.set("dmux.expire_after_ms", 3000);
        }
        Self { protocol, ..self }
    }

    /// The topology of the lab `routing`: a router at each gateway. The gateways reach each other through other networks.
    pub fn for_internet() -> anyhow::Result<Self> {
        let mut hosts = Vec::new();
        for (name, gateway) in [("r1", 1), ("r2", 2), ("r3", 3)] {
            let cable = Cable::Link(free_link()?);
            let role = Role::Router(PROVIDERS[0], Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, gateway));
            let address = Ipv4Addr::new(10, gateway as u8, 2, 1);
            hosts.push(Host { name, gateway, port: 2, address, role, cable });
        }
        Self::build(hosts, &[], None)
    }

    fn build(hosts: Vec<Host>, links: &[(u16, u16, Duration)], pcap: Option<&Path>) -> anyhow::Result<Self> {
        let mut cluster = Cluster::new(&["berlin", "paris", "oslo"], Program::Full.prefix())?;
        for (key, ms) in TIMERS {
            cluster.set(key, ms);
        }
        for host in &hosts {
            let gateway = cluster.gateway_mut(host.gateway);
            let device = match host.cable {
                Cable::Link(link) => far_end(link).to_string(),
                Cable::Interface(name) => name.to_owned(),
            };
            let device = device + &capture(pcap, &gateway.name, host.name);
            gateway.add_host(host.port, &device, host.name, host.mac(), &host.prefix());
        }
        for &(a, b, delay) in links {
            let link = free_link()?;
            let delay = format!("delay={}us", delay.as_micros());
            // One end captures both directions.
            let capture = capture(pcap, &cluster.gateway(a).name, &cluster.gateway(b).name);
            cluster.link((a, &format!("{link},{delay}{capture}")), (b, &format!("{},{delay}", far_end(link))));
        }
        Ok(Self { protocol: PROTOCOL, gateways: cluster.gateways, hosts, metrics: Vec::new(), lan: None })
    }

    /// A host by name.
    pub fn host(&self, name: &str) -> &Host {
        self.hosts.iter().find(|h| h.name == name).unwrap_or_else(|| panic!("the lab has no host {name}"))
    }

    /// A gateway by id.
    pub fn gateway(&self, id: u16) -> &Gateway {
        self.gateways.iter().find(|g| g.id == id).unwrap_or_else(|| panic!("the lab has no gateway {id}"))
    }
}

fn default_hosts() -> anyhow::Result<Vec<Host>> {
    let v6 = |n: u16| Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, n);
    let router = |n: u16, provider: usize| Role::Router(PROVIDERS[provider], v6(n));
    let mut hosts = Vec::new();
    for (name, gateway, port, last, role) in [
        ("r1", 1, 1, 11, router(0x11, 0)),
        ("c1", 1, 2, 12, Role::Client(1)),
        ("r2", 2, 1, 71, router(0x21, 1)),
        ("r3", 2, 2, 72, router(0x22, 0)),
        ("c2", 2, 3, 96, Role::Client(C2_ADDRESSES)),
        ("r4", 3, 1, 201, router(0x31, 1)),
    ] {
        let address = Ipv4Addr::new(203, 0, 113, last);
        hosts.push(Host { name, gateway, port, address, role, cable: Cable::Link(free_link()?) });
    }
    Ok(hosts)
}

/// The option of a port that captures its link, if there is a directory for captures.
fn capture(pcap: Option<&Path>, gateway: &str, peer: &str) -> String {
    pcap.map_or_else(String::new, |dir| format!(",pcap={}", dir.join(format!("{gateway}-{peer}.pcap")).display()))
}
