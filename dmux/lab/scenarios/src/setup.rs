//! Writes the lab's files and starts its processes.

use std::any::Any;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use dmux_lab::namespace::NetNamespace;
use dmux_lab::{Process, Processes, Router, Testbed};

use crate::programs::Program;
use crate::topology::{PROVIDERS, Role, Topology};

/// A testbed with the program and a CA. Its processes run this binary.
pub fn testbed(dir: &Path) -> anyhow::Result<Testbed> {
    let testbed = Testbed::new(&std::env::current_exe()?, dir)?;
    Program::Full.write(dir)?;
    testbed.create_authority()?;
    Ok(testbed)
}

/// Processes of the lab, and the directory with their files.
pub struct Lab {
    /// Gateways, hosts and links.
    pub topology: Topology,
    pub testbed: Testbed,
    pub processes: Processes,
    /// Files of the machines' network namespaces, for `dmux lab exec`.
    pub machines: BTreeMap<String, String>,
    /// Whether failures and measurements follow the steps that build and check the network.
    pub demonstrates: bool,
    /// Namespaces and tasks that outlive the steps, for `--hold`.
    kept: Vec<Box<dyn Any>>,
}

impl Lab {
    /// Writes the program and the certificates to `dir`. Starts nothing.
    pub fn prepare(topology: Topology, dir: &Path, demonstrates: bool) -> anyhow::Result<Self> {
        let mut testbed = testbed(dir)?;
        testbed.logs = dir.join("log");
        fs::create_dir_all(&testbed.logs)?;
        for provider in PROVIDERS {
            testbed.issue_provider(provider, &[topology.protocol])?;
        }
        for host in &topology.hosts {
            if let Role::Router(provider, _) = host.role {
                testbed.issue_router(host.name, provider, host.address)?;
            }
        }
        Ok(Self {
            topology,
            testbed,
            processes: Processes::default(),
            machines: BTreeMap::new(),
            demonstrates,
            kept: Vec::new(),
        })
    }

    /// Creates a machine that lasts as long as the lab.
    pub fn add_machine(&mut self, name: &str) -> anyhow::Result<Arc<NetNamespace>> {
        let machine = Arc::new(NetNamespace::new()?);
        self.machines.insert(name.to_owned(), machine.namespace());
        self.keep(machine.clone());
        Ok(machine)
    }

    /// Drops a value at the end of the lab.
    pub fn keep(&mut self, value: impl Any) {
        self.kept.push(Box::new(value));
    }

    /// Starts the switches and the controllers of all gateways.
    pub fn start_gateways(&mut self) -> anyhow::Result<()> {
        for gateway in &self.topology.gateways {
            self.processes.add_all(self.testbed.start_gateway(gateway)?);
        }
        Ok(())
    }

    /// Starts a router that answers echo requests.
    pub fn start_router(&mut self, name: &str) -> anyhow::Result<()> {
        let host = self.topology.host(name);
        let Role::Router(provider, ipv6) = host.role else {
            anyhow::bail!("{name} is not a router");
        };
        let router = Router {
            name,
            address: host.address,
            protocol: self.topology.protocol,
            provider,
            link: host.link()?,
            mac: host.mac(),
            gateway_mac: self.topology.gateway(host.gateway).mac,
        };
        self.processes.add(self.testbed.start_router(&router, &["--echo", "--echo-address", &ipv6.to_string()])?);
        Ok(())
    }

    /// A process by name: `switch1`, `controller2`, `r3`.
    pub fn process(&mut self, name: &str) -> dmux_lab::Result<&mut Process> {
        self.processes.get(name)
    }

    /// Starts `dmux ARGUMENTS…` under a name, on a machine.
    pub fn start(&mut self, name: &str, machine: &NetNamespace, arguments: &[&str]) -> anyhow::Result<()> {
        self.processes.add(self.testbed.on(machine).start(name, arguments)?);
        Ok(())
    }

    /// Starts another program than `dmux` under a name, on a machine.
    pub fn start_program(&mut self, name: &str, machine: &NetNamespace, line: &[&str]) -> anyhow::Result<()> {
        self.processes.add(Process::spawn(&self.testbed.logs, name, machine.command(line[0]).args(&line[1..]))?);
        Ok(())
    }
}
