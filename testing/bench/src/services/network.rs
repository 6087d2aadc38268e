//! A client and two servers, connected by gateways, by a kernel with nftables, by forwarders, and directly.
//!
//! ```text
//!            ┌─ gateway 1 ──────── near server
//!            │      └─ gateway 2 ─ far server
//!   client ──┼─ nftables ───────── near server, far server
//!            ├─ forwarder ──────── near server
//!            ├─ two forwarders ─── far server
//!            └──────────────────── near server
//! ```
//!
//! Each line is a veth pair with default offloads. The gateways run in this process's namespace.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use dmux_lab::namespace::{self, NetNamespace};
use dmux_lab::network::{self, End, cable};
use dmux_lab::wait::until;
use dmux_lab::{Cluster, Process, Processes, Testbed, on_path, run};
use dmux_wire::MacAddr;

use super::forwarder;
use crate::process::{cpu_time, testbed};

/// Addresses of the client. Each is a client of the measured services.
pub const CLIENTS: u8 = 20;
const PATIENCE: Duration = Duration::from_secs(30);

/// A path from the client to a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Via {
    /// An anycast group, of which the server is the only member.
    Group,
    /// DNAT and masquerading in the kernel.
    Kernel,
    /// A forwarder without a program in the place of each switch.
    Forwarders,
    /// HAProxy in TCP mode, on the machine of nftables. It has only the near server.
    Haproxy,
    /// A cable.
    Direct,
}

/// A server, by the gateway that it is a member at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    /// At the client's gateway.
    Near,
    /// At the other gateway. It has no direct path.
    Far,
}

/// A host at a gateway. Its name is also that of the switch's interface.
struct Host {
    name: &'static str,
    gateway: u16,
    port: u8,
    address: Ipv4Addr,
    prefix: &'static str,
}

const CLIENT: Host =
    Host { name: "client", gateway: 1, port: 1, address: Ipv4Addr::new(203, 0, 113, 32), prefix: "203.0.113.32/27" };
const NEAR: Host =
    Host { name: "near", gateway: 1, port: 2, address: Ipv4Addr::new(203, 0, 113, 2), prefix: "203.0.113.2/32" };
const FAR: Host =
    Host { name: "far", gateway: 2, port: 3, address: Ipv4Addr::new(203, 0, 113, 3), prefix: "203.0.113.3/32" };
const HOSTS: [Host; 3] = [CLIENT, NEAR, FAR];

impl Server {
    const fn host(self) -> Host {
        match self {
            Self::Near => NEAR,
            Self::Far => FAR,
        }
    }

    /// The address at which clients reach the server. Its ports are the same on all paths.
    pub const fn address(self, via: Via) -> Ipv4Addr {
        match via {
            Via::Group => Ipv4Addr::new(198, 51, 100, 20 + self.host().port),
            Via::Kernel => Ipv4Addr::new(198, 18, 0, self.host().port),
            Via::Haproxy => Ipv4Addr::new(10, 0, CLIENT.port, 1),
            Via::Forwarders => Ipv4Addr::new(10, 1, self.host().port, 2),
            Via::Direct => Ipv4Addr::new(10, 0, 4, self.host().port),
        }
    }
}

/// HAProxy's own address, because the server would confuse its connections with earlier ones of nftables.
const PROXY_SOURCE: Ipv4Addr = Ipv4Addr::new(10, 0, NEAR.port, 3);

/// The machines and processes. All end when this is dropped.
pub struct Network {
    processes: Processes,
    pub client: NetNamespace,
    near: NetNamespace,
    far: NetNamespace,
    kernel: NetNamespace,
    /// Reason why nftables is missing from the comparison.
    no_nftables: Option<String>,
    switches: Vec<u32>,
    cluster: Cluster,
    pub testbed: Testbed,
}

impl Network {
    /// Starts the gateways. This process must be in a separate network namespace.
    pub fn start(pipeline: &Path, dir: &Path) -> Result<Self> {
        namespace::ip("link set lo up")?;
        let mut network = Self {
            processes: Processes::default(),
            client: NetNamespace::new()?,
            near: NetNamespace::new()?,
            far: NetNamespace::new()?,
            kernel: NetNamespace::new()?,
            no_nftables: None,
            switches: Vec::new(),
            cluster: cluster(pipeline)?,
            testbed: testbed(dir)?,
        };
        network.connect_gateways()?;
        network.connect_kernel()?;
        network.connect_forwarders()?;
        let direct = End::of(&network.near, "direct").address(Server::Near.address(Via::Direct), 24);
        cable(End::of(&network.client, "direct"), direct)?;
        for via in [Via::Group, Via::Kernel, Via::Direct] {
            network.add_client_addresses(via)?;
        }
        network.no_nftables = network.translate_in_kernel().err().map(|why| format!("{why:#}"));
        network.testbed.create_authority()?;
        for gateway in &network.cluster.gateways {
            let [switch, controller] = network.testbed.start_gateway(gateway)?;
            network.switches.push(switch.pid());
            network.processes.add_all([switch, controller]);
        }
        Ok(network)
    }

    /// The machine of a server.
    pub fn machine(&self, server: Server) -> &NetNamespace {
        match server {
            Server::Near => &self.near,
            Server::Far => &self.far,
        }
    }

    /// An address of the client on a path.
    pub fn client_address(via: Via, number: u8) -> Ipv4Addr {
        let first = match via {
            Via::Group => CLIENT.address,
            Via::Kernel | Via::Haproxy => Ipv4Addr::new(10, 0, CLIENT.port, 32),
            Via::Forwarders => Ipv4Addr::new(10, 1, NEAR.port, 32),
            Via::Direct => Ipv4Addr::new(10, 0, 4, 32),
        };
        Ipv4Addr::from_bits(first.to_bits() + u32::from(number))
    }

    /// Fails if the path cannot be measured.
    pub fn check(&mut self, via: Via) -> Result<()> {
        match &self.no_nftables {
            Some(why) if via == Via::Kernel => bail!("{why}"),
            _ if via == Via::Haproxy && on_path("haproxy").is_none() => bail!("no `haproxy` on PATH"),
            _ => Ok(self.processes.check()?),
        }
    }

    /// CPU time of both switches so far.
    pub fn switch_time(&self) -> Result<Duration> {
        self.switches.iter().map(|&pid| cpu_time(pid)).sum()
    }

    /// Starts the program of a service on a server's machine.
    pub fn serve(&mut self, server: Server, program: &str, arguments: &[&str]) -> Result<()> {
        let mut command = self.machine(server).command(program);
        let name = format!("{program}-{}", server.host().name);
        self.processes.add(Process::spawn(&self.testbed.logs, &name, command.args(arguments))?.graceful());
        Ok(())
    }

    /// Makes a server the member of a group with the same port, such as `80/tcp`, and waits until `answers`.
    pub fn join(&mut self, server: Server, port: &str, answers: impl Fn(&Self) -> bool) -> Result<()> {
        let Host { name, address, .. } = server.host();
        let name = format!("{name}-{}", port.replace('/', "-"));
        let group = format!("{}:{port}", server.address(Via::Group));
        let create = ["group", "create", &group, "--name", &name, "--api", &self.cluster.gateway(1).api.to_string()];
        until(PATIENCE, &format!("group {group} is created"), || self.testbed.run(&create).ok())?;
        let credentials = self.testbed.issue_member(&name, std::slice::from_ref(&group), address)?;
        let served = format!("{address}:{}", port.split('/').next().unwrap_or(port));
        let member = ["member", "--group", &group, "--server", &served, "--credentials", &credentials];
        self.processes.add(self.testbed.on(self.machine(server)).start(&format!("member-{name}"), &member)?);
        Ok(until(PATIENCE, &format!("group {group} answers"), || answers(self).then_some(()))?)
    }

    /// Starts HAProxy for a port of the near server, if it is installed. It splices, which saves both copies.
    pub fn proxy(&mut self, port: u16) -> Result<()> {
        if on_path("haproxy").is_none() {
            return Ok(());
        }

        // Ports in TIME_WAIT would otherwise limit its connections.
        for (name, value) in [("tcp_tw_reuse", "1"), ("ip_local_port_range", "6000 65535")] {
            self.kernel.run(move || fs::write(format!("/proc/sys/net/ipv4/{name}"), value))??;
        }

        let name = format!("haproxy-{port}");
        let file = self.testbed.path(&name);
        self.kernel.ip(&format!("address replace {PROXY_SOURCE}/24 dev {}", NEAR.name))?;
        let server = format!("server near 10.0.{}.2:{port} source {PROXY_SOURCE}", NEAR.port);
        let lines = [
            "global",
            "maxconn 1000",
            "tune.pipesize 1048576",
            "listen service",
            "mode tcp",
            "option splice-response",
            "option tcp-smart-connect",
            &format!("bind :{port}"),
            &server,
        ];
        fs::write(&file, lines.join("\n") + "\n")?;
        self.processes.add(Process::spawn(
            &self.testbed.logs,
            &name,
            self.kernel.command("haproxy").args(["-db", "-f", &file]),
        )?);
        Ok(())
    }

    fn hosts(&self) -> [(&NetNamespace, Host); 3] {
        [(&self.client, CLIENT), (&self.near, NEAR), (&self.far, FAR)]
    }

    fn connect_gateways(&self) -> Result<()> {
        for (machine, host) in self.hosts() {
            network::plug(machine, host.name, "wan", host_mac(&host))?;
            network::attach(machine, "wan", host.address, self.cluster.gateway(host.gateway).address)?;
        }
        Ok(cable(End::here("link1"), End::here("link2"))?)
    }

    fn connect_kernel(&self) -> Result<()> {
        for (machine, Host { name, port, .. }) in self.hosts() {
            cable(End::of(machine, "kernel"), End::of(&self.kernel, name).address(format!("10.0.{port}.1"), 24))?;
            if name != CLIENT.name {
                machine.ip(&format!("address add 10.0.{port}.2/24 dev kernel"))?;
            }
        }
        Ok(())
    }

    fn connect_forwarders(&self) -> Result<()> {
        for server in [Server::Near, Server::Far] {
            let Host { name, port, .. } = server.host();
            let client = End::of(&self.client, name).address(format!("10.1.{port}.32"), 24);
            let server = End::of(self.machine(server), "forwarder").address(server.address(Via::Forwarders), 24);
            cable(End::here(format!("client-{name}")), client)?;
            cable(End::here(format!("server-{name}")), server)?;
        }
        cable(End::here("hop1"), End::here("hop2"))?;
        forwarder::start("client-near", "server-near")?;
        forwarder::start("client-far", "hop1")?;
        forwarder::start("hop2", "server-far")
    }

    fn add_client_addresses(&self, via: Via) -> Result<()> {
        let (device, length) = match via {
            Via::Group => ("wan", 32),
            Via::Kernel | Via::Haproxy => ("kernel", 24),
            Via::Forwarders => (NEAR.name, 24),
            Via::Direct => ("direct", 24),
        };
        for number in 0..CLIENTS {
            let address = Self::client_address(via, number);
            self.client.ip(&format!("address replace {address}/{length} dev {device}"))?;
        }
        if via == Via::Kernel {
            self.client.ip(&format!("route add 198.18.0.0/24 via 10.0.{}.1", CLIENT.port))?;
        }
        Ok(())
    }

    fn translate_in_kernel(&self) -> Result<()> {
        ensure!(on_path("nft").is_some(), "no `nft` (nftables) on PATH");
        self.kernel.run(|| fs::write("/proc/sys/net/ipv4/ip_forward", "1"))?.context("net.ipv4.ip_forward")?;
        let mut rules = "table ip bench {\n chain to { type nat hook prerouting priority -100;\n".to_owned();
        for server in [Server::Near, Server::Far] {
            rules += &format!("  ip daddr {} dnat to 10.0.{}.2\n", server.address(Via::Kernel), server.host().port);
        }
        rules += " }\n chain from { type nat hook postrouting priority 100; ct status dnat masquerade; }\n}\n";
        let file = self.testbed.path("nftables.conf");
        fs::write(&file, rules)?;
        run(self.kernel.command("nft").args(["-f", &file]))?;
        Ok(())
    }
}

fn host_mac(host: &Host) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, host.port])
}

fn cluster(pipeline: &Path) -> Result<Cluster> {
    let mut cluster = Cluster::new(&["gateway1", "gateway2"], &std::path::absolute(pipeline)?)?;
    for host in &HOSTS {
        cluster.gateway_mut(host.gateway).add_host(
            host.port.into(),
            &host.name,
            host.name,
            host_mac(host),
            host.prefix,
        );
    }
    cluster.link((1, &"link1"), (2, &"link2"));
    Ok(cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gateway_routes_to_all_hosts() {
        let cluster = cluster(Path::new("gateway")).unwrap();
        for gateway in [1, 2] {
            let text = cluster.gateway(gateway).config.to_string();
            for host in &HOSTS {
                assert!(text.contains(host.prefix), "{text}");
            }
            assert!(text.contains(&format!("{}/32", cluster.gateway(3 - gateway).address)), "{text}");
        }
    }

    #[test]
    fn client_addresses_are_in_the_routed_prefix() {
        assert_eq!(Network::client_address(Via::Group, 0), Ipv4Addr::new(203, 0, 113, 32));
        assert!(Network::client_address(Via::Group, CLIENTS - 1) < Ipv4Addr::new(203, 0, 113, 64));
    }
}
