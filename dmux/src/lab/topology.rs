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
use std::time::Duration;

use dmux_host::link::LinkSpec;
use dmux_host::loopback::free_address;
use dmux_wire::{MacAddr, ProtocolId, ProviderId};

/// Protocol of the lab: IPv6, by its IP protocol number.
pub const PROTOCOL: ProtocolId = ProtocolId(41);
/// Ids of the two providers.
pub const PROVIDERS: [ProviderId; 2] = [ProviderId(7), ProviderId(8)];
/// Service address.
pub const SERVICE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
/// Registration address.
pub const REGISTRATION: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);
/// Number of client addresses of `c2`.
pub const C2_ADDRESSES: usize = 32;
/// The laptop's attachments to the first and the second gateway.
pub const LAPTOP: [&str; 2] = ["laptop", "laptop2"];
/// Other machines in `--hosts`.
pub const PHONE: &str = "phone";
pub const ROUTER: &str = "router";
/// Servers of the anycast group, at the second and the third gateway.
pub const SERVERS: [&str; 2] = ["server2", "server3"];
/// Client of the anycast group in `--dashboard`.
pub const GROUP_CLIENT: &str = "c3";
/// Gateway, name and switch port of the access link in `--dashboard`.
pub const ACCESS_GATEWAY: u16 = 1;
pub const ACCESS_LINK: &str = "lan";
pub const ACCESS_PORT: u16 = 5;

/// One-way delays between gateways: (a, b, delay).
pub const LINKS: [(u16, u16, Duration); 3] =
    [(1, 2, Duration::from_millis(5)), (1, 3, Duration::from_millis(20)), (2, 3, Duration::from_millis(12))];

/// A gateway.
#[derive(Debug, Clone)]
pub struct Gateway {
    /// Gateway id: 1, 2 or 3.
    pub id: u16,
    /// Display name.
    pub name: &'static str,
    /// Raft address of the controller.
    pub raft: SocketAddr,
    /// Operator API address of the controller.
    pub api: SocketAddr,
    /// P4Runtime address of the switch.
    pub p4runtime: SocketAddr,
    /// Prometheus addresses of the controller and of the switch, if they serve metrics.
    pub metrics: Option<[SocketAddr; 2]>,
}

impl Gateway {
    /// Unicast address.
    pub fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, self.id as u8)
    }

    /// MAC address of all ports.
    pub fn mac(&self) -> MacAddr {
        MacAddr([2, 0, 0, 0, 0, self.id as u8])
    }
}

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

/// A link between two gateways. At each end the port number is 10 + the other gateway's id.
#[derive(Debug, Clone)]
pub struct Link {
    /// Gateway id and socket address of one end.
    pub a: (u16, SocketAddr),
    /// Gateway id and socket address of the other end.
    pub b: (u16, SocketAddr),
    /// One-way delay.
    pub delay: Duration,
}

/// The whole topology.
#[derive(Debug, Clone)]
pub struct Topology {
    /// The three gateways.
    pub gateways: Vec<Gateway>,
    /// Clients and routers.
    pub hosts: Vec<Host>,
    /// Links between gateways.
    pub links: Vec<Link>,
    /// The endpoint's end of the access link, if there is one.
    pub lan: Option<LinkSpec>,
}

impl Topology {
    /// The default topology, on free loopback ports.
    pub fn new() -> anyhow::Result<Self> {
        let gateways = gateways()?;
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
            let cable = Cable::Link(LinkSpec { local: free_address()?, remote: free_address()? });
            hosts.push(Host { name, gateway, port, address, role, cable });
        }
        Self::between(gateways, hosts)
    }

    /// The topology of `--dashboard`: the default one with metrics, an access link, and servers and a client for a group.
    pub fn for_dashboard() -> anyhow::Result<Self> {
        let link = || Ok::<_, anyhow::Error>(LinkSpec { local: free_address()?, remote: free_address()? });
        let mut topology = Self { lan: Some(link()?), ..Self::new()? };
        for (name, gateway, port, last) in [(GROUP_CLIENT, 1, 3, 13), (SERVERS[0], 2, 4, 74), (SERVERS[1], 3, 2, 203)] {
            let (address, cable) = (Ipv4Addr::new(203, 0, 113, last), Cable::Link(link()?));
            topology.hosts.push(Host { name, gateway, port, address, role: Role::Client(1), cable });
        }
        for gateway in &mut topology.gateways {
            gateway.metrics = Some([free_address()?, free_address()?]);
        }
        Ok(topology)
    }

    /// The topology of `--hosts`: hosts with kernels of their own. The laptop can use two gateways.
    pub fn for_hosts() -> anyhow::Result<Self> {
        let gateways = gateways()?;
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
        Self::between(gateways, hosts)
    }

    /// The topology of `--anycast`: a laptop at the first gateway, and a server at each of the others.
    pub fn for_anycast() -> anyhow::Result<Self> {
        let host = |name, gateway, last| {
            let address = Ipv4Addr::new(203, 0, 113, last);
            Host { name, gateway, port: 1, address, role: Role::Client(1), cable: Cable::Interface(name) }
        };
        let hosts = vec![host(LAPTOP[0], 1, 12), host(SERVERS[0], 2, 72), host(SERVERS[1], 3, 203)];
        Self::between(gateways()?, hosts)
    }

    /// The topology of `--internet`: a router at each gateway. The gateways reach each other through other networks.
    pub fn for_internet() -> anyhow::Result<Self> {
        let mut hosts = Vec::new();
        for (name, gateway) in [("r1", 1), ("r2", 2), ("r3", 3)] {
            let cable = Cable::Link(LinkSpec { local: free_address()?, remote: free_address()? });
            let role = Role::Router(PROVIDERS[0], Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, gateway));
            let address = Ipv4Addr::new(10, gateway as u8, 2, 1);
            hosts.push(Host { name, gateway, port: 2, address, role, cable });
        }
        Ok(Self { gateways: gateways()?, hosts, links: Vec::new(), lan: None })
    }

    fn between(gateways: Vec<Gateway>, hosts: Vec<Host>) -> anyhow::Result<Self> {
        let mut links = Vec::new();
        for (a, b, delay) in LINKS {
            links.push(Link { a: (a, free_address()?), b: (b, free_address()?), delay });
        }
        Ok(Self { gateways, hosts, links, lan: None })
    }

    /// A host by name.
    pub fn host(&self, name: &str) -> &Host {
        self.hosts.iter().find(|h| h.name == name).unwrap_or_else(|| panic!("the lab has no host {name}"))
    }

    /// A gateway by id.
    pub fn gateway(&self, id: u16) -> &Gateway {
        self.gateways.iter().find(|g| g.id == id).unwrap_or_else(|| panic!("the lab has no gateway {id}"))
    }

    /// `--port` arguments of a gateway's switch. With `pcap`, a link between gateways is captured at its first end
    /// only.
    pub fn ports(&self, gateway: u16, pcap: Option<&std::path::Path>) -> Vec<String> {
        let capture = |name: String| pcap.map_or_else(String::new, |d| format!(",pcap={}", d.join(name).display()));
        let mut ports = Vec::new();
        for h in self.hosts.iter().filter(|h| h.gateway == gateway) {
            let file = capture(format!("{}-{}.pcap", self.gateway(gateway).name, h.name));
            let device = match &h.cable {
                Cable::Link(LinkSpec { local, remote }) => format!("udp:{remote}>{local}"),
                Cable::Interface(name) => (*name).to_owned(),
            };
            ports.push(format!("{}@{device}{file}", h.port));
        }
        if let Some(LinkSpec { local, remote }) = self.lan.filter(|_| gateway == ACCESS_GATEWAY) {
            let file = capture(format!("{}-{ACCESS_LINK}.pcap", self.gateway(gateway).name));
            ports.push(format!("{ACCESS_PORT}@udp:{remote}>{local}{file}"));
        }
        for l in &self.links {
            let delay = format!("delay={}us", l.delay.as_micros());
            if l.a.0 == gateway {
                let file = capture(format!("{}-{}.pcap", self.gateway(l.a.0).name, self.gateway(l.b.0).name));
                ports.push(format!("{}@udp:{}>{},{delay}{file}", 10 + l.b.0, l.a.1, l.b.1));
            } else if l.b.0 == gateway {
                ports.push(format!("{}@udp:{}>{},{delay}", 10 + l.a.0, l.b.1, l.a.1));
            }
        }
        ports
    }
}

fn gateways() -> anyhow::Result<Vec<Gateway>> {
    let names = [(1, "berlin"), (2, "paris"), (3, "oslo")];
    let gateway = |(id, name)| {
        Ok(Gateway { id, name, raft: free_address()?, api: free_address()?, p4runtime: free_address()?, metrics: None })
    };
    names.into_iter().map(gateway).collect()
}
