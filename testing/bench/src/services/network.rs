//! A client and two servers, connected by gateways, by a kernel with nftables, and directly.
//!
//! ```text
//!            ┌─ gateway 1 ──────── near server
//!            │      └─ gateway 2 ─ far server
//!   client ──┼─ nftables ───────── near server, far server
//!            └──────────────────── near server
//! ```
//!
//! Each line is a veth pair with default offloads. The gateways run in this process's namespace.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use dmux_controller::config::ConfigBuilder;
use dmux_host::loopback::free_address;
use dmux_host::namespace::{self, NetNamespace};
use dmux_wire::MacAddr;

use crate::process::{Daemon, cpu_time, on_path, run};

/// Addresses of the client. Each is a client of the measured services.
pub const CLIENTS: u8 = 20;
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(50);
/// The port of each switch that leads to the other gateway.
const LINK_PORT: u16 = 9;

/// A path from the client to a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Via {
    /// An anycast group, of which the server is the only member.
    Group,
    /// DNAT and masquerading in the kernel.
    Kernel,
    /// A cable.
    Direct,
}

impl Via {
    /// The part of a long run that this path gets. The server itself has no table of flows that could fill up.
    pub fn share_of(self, amount: u64) -> u64 {
        if self == Self::Direct { amount.div_ceil(10) } else { amount }
    }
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
    gateway: u8,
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
            Via::Direct => Ipv4Addr::new(10, 0, 4, self.host().port),
        }
    }
}

/// The machines and processes. All end when this is dropped.
pub struct Network {
    daemons: Vec<Daemon>,
    pub client: NetNamespace,
    near: NetNamespace,
    far: NetNamespace,
    kernel: NetNamespace,
    /// Reason why nftables is missing from the comparison.
    no_nftables: Option<String>,
    switches: Vec<u32>,
    dmux: PathBuf,
    /// Operator API of the client's gateway.
    api: SocketAddr,
    /// Folder of the configurations, logs and credentials.
    pub dir: PathBuf,
}

impl Network {
    /// Starts the gateways. This process must be in a separate network namespace.
    pub fn start(dmux: &Path, pipeline: &Path, dir: &Path) -> Result<Self> {
        namespace::ip("link set lo up")?;
        let sockets = [free_sockets()?, free_sockets()?];
        let mut network = Self {
            daemons: Vec::new(),
            client: NetNamespace::new()?,
            near: NetNamespace::new()?,
            far: NetNamespace::new()?,
            kernel: NetNamespace::new()?,
            no_nftables: None,
            switches: Vec::new(),
            dmux: dmux.to_owned(),
            api: sockets[0].api,
            dir: dir.to_owned(),
        };
        network.connect_gateways()?;
        network.connect_kernel()?;
        network.client.cable_to("direct", &network.near, "direct")?;
        network.near.ip(&format!("address add {}/24 dev direct", Server::Near.address(Via::Direct)))?;
        for via in [Via::Group, Via::Kernel, Via::Direct] {
            network.add_client_addresses(via)?;
        }
        network.no_nftables = network.translate_in_kernel().err().map(|why| format!("{why:#}"));
        run(network.program()?, &["ca", "init", "--out", &network.path("authority")])?;
        for gateway in [1, 2] {
            network.start_gateway(gateway, &sockets, pipeline)?;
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
            Via::Kernel => Ipv4Addr::new(10, 0, CLIENT.port, 32),
            Via::Direct => Ipv4Addr::new(10, 0, 4, 32),
        };
        Ipv4Addr::from_bits(first.to_bits() + u32::from(number))
    }

    /// Fails if the path cannot be measured.
    pub fn check(&mut self, via: Via) -> Result<()> {
        match &self.no_nftables {
            Some(why) if via == Via::Kernel => bail!("{why}"),
            _ => self.daemons.iter_mut().try_for_each(Daemon::check),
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
        self.daemons.push(Daemon::spawn(&name, command.args(arguments), &self.dir)?);
        Ok(())
    }

    /// Makes a server the member of a group with the same port, such as `80/tcp`, and waits until `answers`.
    pub fn join(&mut self, server: Server, port: &str, answers: impl Fn(&Self) -> bool) -> Result<()> {
        let Host { name, address, .. } = server.host();
        let name = format!("{name}-{}", port.replace('/', "-"));
        let group = format!("{}:{port}", server.address(Via::Group));
        let (api, credentials, program) = (self.api.to_string(), self.path(&name), self.program()?);
        let create = ["group", "create", &group, "--name", &name, "--api", &api];
        until(&format!("group {group} is created"), || run(program, &create).is_ok())?;
        let member = ["--group", &group, "--address", &address.to_string(), "--name", &name, "--out", &credentials];
        run(program, &[&["ca", "member", "--ca", &self.path("authority")], &member[..]].concat())?;
        let served = format!("{address}:{}", port.split('/').next().unwrap_or(port));
        let mut command = self.machine(server).command(&self.dmux);
        command.args(["member", "--group", &group, "--server", &served, "--credentials", &credentials]);
        self.daemons.push(Daemon::spawn(&format!("member-{name}"), &mut command, &self.dir)?);
        until(&format!("group {group} answers"), || answers(self))
    }

    fn program(&self) -> Result<&str> {
        self.dmux.to_str().context("the path of dmux is not UTF-8")
    }

    fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    fn hosts(&self) -> [(&NetNamespace, Host); 3] {
        [(&self.client, CLIENT), (&self.near, NEAR), (&self.far, FAR)]
    }

    fn connect_gateways(&self) -> Result<()> {
        for (machine, host) in self.hosts() {
            machine.cable(host.name, "wan")?;
            machine.ip(&format!("link set wan address {}", host_mac(&host)))?;
            if host.name != CLIENT.name {
                machine.ip(&format!("address add {}/32 dev wan", host.address))?;
            }
            machine.ip(&format!("route add {} dev wan", gateway_address(host.gateway)))?;
            machine.ip(&format!("route add default via {}", gateway_address(host.gateway)))?;
        }
        namespace::ip("link add link1 type veth peer name link2")?;
        namespace::ip("link set link1 up")?;
        namespace::ip("link set link2 up")?;
        Ok(())
    }

    fn connect_kernel(&self) -> Result<()> {
        for (machine, Host { name, port, .. }) in self.hosts() {
            machine.cable_to("kernel", &self.kernel, name)?;
            self.kernel.ip(&format!("address add 10.0.{port}.1/24 dev {name}"))?;
            if name != CLIENT.name {
                machine.ip(&format!("address add 10.0.{port}.2/24 dev kernel"))?;
            }
        }
        Ok(())
    }

    fn add_client_addresses(&self, via: Via) -> Result<()> {
        let (device, length) = match via {
            Via::Group => ("wan", 32),
            Via::Kernel => ("kernel", 24),
            Via::Direct => ("direct", 24),
        };
        for number in 0..CLIENTS {
            let address = Self::client_address(via, number);
            self.client.ip(&format!("address add {address}/{length} dev {device}"))?;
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
        rules += " }\n chain from { type nat hook postrouting priority 100; oifname != \"client\" masquerade; }\n}\n";
        let file = self.path("nftables.conf");
        fs::write(&file, rules)?;
        let output = self.kernel.command("nft").args(["-f", &file]).output()?;
        ensure!(output.status.success(), "nft: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }

    fn start_gateway(&mut self, gateway: u8, sockets: &[Sockets; 2], pipeline: &Path) -> Result<()> {
        let config = self.path(&format!("controller{gateway}.toml"));
        fs::write(&config, configuration(gateway, sockets, pipeline)?)?;
        let own = &sockets[usize::from(gateway) - 1];
        let mut switch = Command::new(&self.dmux);
        switch.args(["switch", "--device-id", "1", "--cpu-port", "510", "--p4runtime", &own.p4runtime.to_string()]);
        for Host { name, port, .. } in HOSTS.iter().filter(|host| host.gateway == gateway) {
            switch.args(["--port", &format!("{port}@{name}")]);
        }
        switch.args(["--port", &format!("{LINK_PORT}@link{gateway}")]);
        let switch = Daemon::spawn(&format!("switch{gateway}"), &mut switch, &self.dir)?;
        self.switches.push(switch.pid());
        self.daemons.push(switch);
        let mut controller = Command::new(&self.dmux);
        controller.args(["controller", "--bootstrap", "--config", &config]);
        self.daemons.push(Daemon::spawn(&format!("controller{gateway}"), &mut controller, &self.dir)?);
        Ok(())
    }
}

/// Waits until a condition holds.
fn until(what: &str, mut holds: impl FnMut() -> bool) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
        ensure!(Instant::now() < deadline, "{what}: not within {} s", PATIENCE.as_secs());
        thread::sleep(PAUSE);
    }
    Ok(())
}

/// Listen addresses of a gateway's processes.
struct Sockets {
    raft: SocketAddr,
    api: SocketAddr,
    p4runtime: SocketAddr,
}

fn free_sockets() -> Result<Sockets> {
    Ok(Sockets { raft: free_address()?, api: free_address()?, p4runtime: free_address()? })
}

fn gateway_address(gateway: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, gateway)
}

fn gateway_mac(gateway: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 0, gateway])
}

fn host_mac(host: &Host) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, host.port])
}

fn configuration(gateway: u8, sockets: &[Sockets; 2], pipeline: &Path) -> Result<String> {
    let own = &sockets[usize::from(gateway) - 1];
    let (other, mac) = (3 - gateway, gateway_mac(gateway));
    let mut draft = ConfigBuilder::new(gateway.into(), &format!("gateway{gateway}"), gateway_address(gateway))
        .listen(own.raft, own.api, own.p4runtime)
        .members((1..).zip(sockets).map(|(id, sockets)| (id, sockets.raft)))
        .set("switch.pipeline", std::path::absolute(pipeline)?.display().to_string());
    let mut beyond = vec![format!("{}/32", gateway_address(other))];
    for host in &HOSTS {
        if host.gateway == gateway {
            draft = draft.neighbour(host.port.into(), mac, host.name, host_mac(host), &[host.prefix]);
        } else {
            beyond.push(host.prefix.to_owned());
        }
    }
    Ok(draft.neighbour(LINK_PORT, mac, "gateway", gateway_mac(other), &beyond).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gateway_routes_to_all_hosts() {
        let sockets = [free_sockets().unwrap(), free_sockets().unwrap()];
        for gateway in [1, 2] {
            let text = configuration(gateway, &sockets, Path::new("gateway")).unwrap();
            for host in &HOSTS {
                assert!(text.contains(host.prefix), "{text}");
            }
            assert!(text.contains(&format!("{}/32", gateway_address(3 - gateway))), "{text}");
        }
    }

    #[test]
    fn client_addresses_are_in_the_routed_prefix() {
        assert_eq!(Network::client_address(Via::Group, 0), Ipv4Addr::new(203, 0, 113, 32));
        assert!(Network::client_address(Via::Group, CLIENTS - 1) < Ipv4Addr::new(203, 0, 113, 64));
    }
}
