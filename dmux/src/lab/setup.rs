//! Writes the lab's files and starts its processes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use dmux_controller::config::ConfigBuilder;
use dmux_host::namespace::NetNamespace;

use super::process::Process;
use super::topology::{
    ACCESS_GATEWAY, ACCESS_LINK, ACCESS_PORT, Gateway, Host, PROTOCOL, PROVIDERS, REGISTRATION, Role, Topology,
};
use crate::ca_cmd;

/// P4 program of the lab's switches.
pub const PROGRAM_JSON: &str = include_str!("../../../bmv2-configs/gateway.json");
/// P4Info of the program.
pub const PROGRAM_P4INFO: &str = include_str!("../../../bmv2-configs/gateway.p4info.txtpb");

/// Timers are much shorter than the defaults, to keep the lab short.
const HEARTBEAT_MS: u32 = 50;
const KEEPALIVE_MS: u32 = 200;
const EXPIRE_AFTER_MS: u32 = 700;
const PROBE_MS: u32 = 100;

/// Processes of the lab, and the directory with their files.
pub struct Lab {
    /// Gateways, hosts and links.
    pub topology: Topology,
    dir: PathBuf,
    pcap: Option<PathBuf>,
    processes: BTreeMap<String, Process>,
}

impl Lab {
    /// Writes certificates and configurations to `dir`. Starts nothing.
    pub fn prepare(topology: Topology, dir: &Path, pcap: Option<PathBuf>) -> anyhow::Result<Self> {
        if let Some(pcap) = &pcap {
            fs::create_dir_all(pcap).with_context(|| format!("--pcap {}: cannot be created", pcap.display()))?;
        }
        fs::create_dir_all(dir.join("log"))?;
        fs::write(dir.join("gateway.json"), PROGRAM_JSON)?;
        fs::write(dir.join("gateway.p4info.txtpb"), PROGRAM_P4INFO)?;
        issue_certificates(&topology, dir)?;
        for gateway in &topology.gateways {
            let text = controller_config(&topology, gateway);
            fs::write(dir.join(format!("controller{}.toml", gateway.id)), text)?;
        }
        Ok(Self { topology, dir: dir.to_owned(), pcap, processes: BTreeMap::new() })
    }

    /// Replaces the configuration of a gateway's controller.
    pub fn configure(&self, gateway: u16, text: &str) -> anyhow::Result<()> {
        Ok(fs::write(self.dir.join(format!("controller{gateway}.toml")), text)?)
    }

    /// Starts the switch of a gateway without a program, because the controller loads it.
    pub fn start_switch(&mut self, gateway: u16) -> anyhow::Result<()> {
        self.start_switch_with(gateway, &[])
    }

    /// Starts the switch of a gateway with further ports than those of the topology.
    pub fn start_switch_with(&mut self, gateway: u16, ports: &[String]) -> anyhow::Result<()> {
        let g = self.topology.gateway(gateway);
        let mut arguments = words(&["switch", "--device-id", "1", "--cpu-port", "510", "--p4runtime"]);
        arguments.push(g.p4runtime.to_string());
        if let Some([_, metrics]) = g.metrics {
            arguments.extend(["--metrics".into(), metrics.to_string()]);
        }
        for port in ports.iter().cloned().chain(self.topology.ports(gateway, self.pcap.as_deref())) {
            arguments.extend(["--port".into(), port]);
        }
        self.start(&format!("switch{gateway}"), None, arguments)
    }

    /// Starts the controller of a gateway.
    pub fn start_controller(&mut self, gateway: u16) -> anyhow::Result<()> {
        let config = self.dir.join(format!("controller{gateway}.toml"));
        let mut arguments = words(&["controller", "--bootstrap", "--config"]);
        arguments.push(config.display().to_string());
        self.start(&format!("controller{gateway}"), None, arguments)
    }

    /// Starts a router that answers echo requests.
    pub fn start_router(&mut self, name: &str) -> anyhow::Result<()> {
        let host = self.topology.host(name).clone();
        let Role::Router(provider, ipv6) = host.role else {
            anyhow::bail!("{name} is not a router");
        };
        let gateway = self.topology.gateway(host.gateway);
        let arguments = [
            ("--address", host.address.to_string()),
            ("--port", ROUTER_PORT.to_string()),
            ("--protocol", PROTOCOL.to_string()),
            ("--provider", provider.to_string()),
            ("--credentials", self.credentials(name)),
            ("--registration", format!("{REGISTRATION}:51700")),
            ("--link", host.link()?.to_string()),
            ("--mac", host.mac().to_string()),
            ("--gateway-mac", gateway.mac().to_string()),
            ("--echo-address", ipv6.to_string()),
        ];
        let mut all = words(&["router", "--echo"]);
        all.extend(arguments.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
        self.start(name, None, all)
    }

    /// A process by name: `switch1`, `controller2`, `r3`.
    pub fn process(&mut self, name: &str) -> anyhow::Result<&mut Process> {
        self.processes.get_mut(name).with_context(|| format!("the lab started no {name}"))
    }

    /// The last lines of every process's output.
    pub fn tails(&self, lines: usize) -> Vec<String> {
        self.processes.values().flat_map(|p| p.tail(lines)).collect()
    }

    /// Starts `dmux ARGUMENTS…` under a name, in the network namespace of `on` if given.
    pub fn start(&mut self, name: &str, on: Option<&NetNamespace>, arguments: Vec<String>) -> anyhow::Result<()> {
        let process = Process::start(name, on, arguments, &self.dir.join("log"))?;
        self.processes.insert(name.to_owned(), process);
        Ok(())
    }

    /// Starts another program than `dmux` under a name, in a network namespace.
    pub fn start_program(
        &mut self,
        name: &str,
        on: &NetNamespace,
        program: &Path,
        arguments: Vec<String>,
    ) -> anyhow::Result<()> {
        let process = Process::start_program(name, Some(on), program, arguments, &self.dir.join("log"))?;
        self.processes.insert(name.to_owned(), process);
        Ok(())
    }

    /// Directory with the lab's files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Directory of the CA.
    pub fn authority(&self) -> PathBuf {
        self.dir.join("authority")
    }

    /// Directory with the credentials of a router or a server.
    pub fn credentials(&self, router: &str) -> String {
        self.dir.join(router).display().to_string()
    }
}

/// UDP port of the lab's routers.
pub const ROUTER_PORT: u16 = 4000;

pub fn words(list: &[&str]) -> Vec<String> {
    list.iter().map(|&w| w.to_owned()).collect()
}

fn issue_certificates(topology: &Topology, dir: &Path) -> anyhow::Result<()> {
    let authority = dir.join("authority");
    ca_cmd::make_authority(&authority, "dmux lab authority")?;
    let provider_dir = |id| dir.join(format!("provider{id}"));
    for id in PROVIDERS {
        ca_cmd::issue_provider(&authority, &provider_dir(id), id, &[PROTOCOL], &format!("provider {id}"))?;
    }
    for host in &topology.hosts {
        if let Role::Router(provider, _) = host.role {
            ca_cmd::issue_router(&provider_dir(provider), &dir.join(host.name), host.address, host.name)?;
        }
    }
    Ok(())
}

fn hosts_of(topology: &Topology, gateway: u16) -> impl Iterator<Item = &Host> {
    topology.hosts.iter().filter(move |host| host.gateway == gateway)
}

/// Configuration of a gateway's controller, without a way to the other gateways.
pub fn site_config(topology: &Topology, gateway: &Gateway) -> ConfigBuilder {
    let draft = ConfigBuilder::new(gateway.id, gateway.name, gateway.address())
        .listen(gateway.raft, gateway.api, gateway.p4runtime)
        .members(topology.gateways.iter().map(|g| (g.id, g.raft)))
        .set("cluster.heartbeat_ms", HEARTBEAT_MS)
        .set("dmux.keepalive_ms", KEEPALIVE_MS)
        .set("dmux.expire_after_ms", EXPIRE_AFTER_MS)
        .set("timers.probe_ms", PROBE_MS);
    hosts_of(topology, gateway.id)
        .fold(draft, |draft, host| draft.neighbour(host.port, gateway.mac(), host.name, host.mac(), &[host.prefix()]))
}

/// Configuration of a gateway's controller. Local hosts are reached directly, all others over the link to their
/// gateway.
fn controller_config(topology: &Topology, gateway: &Gateway) -> String {
    let mut draft = site_config(topology, gateway);
    for peer in topology.gateways.iter().filter(|g| g.id != gateway.id) {
        let mut prefixes = vec![format!("{}/32", peer.address())];
        prefixes.extend(hosts_of(topology, peer.id).map(Host::prefix));
        draft = draft.neighbour(10 + peer.id, gateway.mac(), peer.name, peer.mac(), &prefixes);
    }
    if topology.lan.is_some() && gateway.id == ACCESS_GATEWAY {
        draft = draft.access_lan(ACCESS_LINK, [ACCESS_PORT], gateway.mac(), 0);
    }
    if let Some([metrics, _]) = gateway.metrics {
        draft = draft.set("metrics.listen", metrics.to_string());
    }
    draft.to_string()
}
