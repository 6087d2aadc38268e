//! Gateways, their hosts and the links between them. Nothing here starts a daemon.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use dmux_controller_core::config::ConfigBuilder;
use dmux_host_base::link::LinkSpec;
use dmux_lab_hosts::loopback::free_address;
use dmux_lab_hosts::namespace::NetNamespace;
use dmux_wire::MacAddr;

use crate::{Result, Switch, network};

/// One end of a link that carries frames in UDP datagrams, between free loopback ports.
pub fn free_link() -> Result<LinkSpec> {
    Ok(LinkSpec { local: free_address()?, remote: free_address()? })
}

/// The other end of a link.
pub fn far_end(link: LinkSpec) -> LinkSpec {
    LinkSpec { local: link.remote, remote: link.local }
}

/// A switch and its controller, which listen at free loopback addresses.
#[derive(Debug, Clone)]
pub struct Gateway {
    /// Id of the gateway and of its node, below 256.
    pub id: u16,
    pub name: String,
    /// Unicast address: 192.0.2.ID.
    pub address: Ipv4Addr,
    /// MAC address of all ports: 02:00:00:00:00:ID.
    pub mac: MacAddr,
    /// Raft address of the controller.
    pub raft: SocketAddr,
    /// Operator API address of the controller.
    pub api: SocketAddr,
    pub switch: Switch,
    /// What differs from the file of `dmux site new`.
    pub config: ConfigBuilder,
    /// Prefixes of the gateway and its hosts, which other gateways route to it.
    prefixes: Vec<String>,
    pub(crate) port_rates: BTreeMap<u16, u64>,
}

impl Gateway {
    /// A gateway without ports that is in no cluster. Its controller loads the built-in program.
    pub fn new(id: u16, name: &str) -> Result<Self> {
        let [_, last] = id.to_be_bytes();
        let address = Ipv4Addr::new(192, 0, 2, last);
        let mac = MacAddr([2, 0, 0, 0, 0, last]);
        let raft = free_address()?;
        let api = free_address()?;
        let switch = Switch::new()?;
        let config =
            ConfigBuilder::default().set("data", format!("controller{id}")).listen(raft, api, switch.p4runtime);
        let prefixes = vec![format!("{address}/32")];
        Ok(Self {
            id,
            name: name.to_owned(),
            address,
            mac,
            raft,
            api,
            switch,
            config,
            prefixes,
            port_rates: BTreeMap::new(),
        })
    }

    /// Changes the controller's configuration.
    pub fn configure(&mut self, change: impl FnOnce(ConfigBuilder) -> ConfigBuilder) {
        self.config = change(std::mem::take(&mut self.config));
    }

    /// Sets a key of the controller's configuration by its path, such as `timers.probe_ms`.
    pub fn set(&mut self, key: &str, value: impl Into<toml::Value>) {
        self.config = std::mem::take(&mut self.config).set(key, value.into());
    }

    /// Makes this gateway's controller the only first member of its cluster.
    pub fn set_only_member(&mut self) {
        self.set(&format!("cluster.members.{}", self.id), self.raft.to_string());
    }

    /// Sets the files of the program, without their extensions. A relative path starts at the testbed's folder.
    pub fn set_pipeline(&mut self, pipeline: &Path) {
        self.set("switch.pipeline", pipeline.display().to_string());
    }

    /// Lets the controller listen for peers, with the certificate of [`Testbed::issue_peering_certificate`](crate::Testbed).
    pub fn listen_for_peers(&mut self, cluster: &str, listen: SocketAddr) {
        self.set("peering.name", cluster);
        self.set("peering.listen", listen.to_string());
        for (key, file) in [("cert", "controller.crt"), ("key", "controller.key"), ("ca", "ca.crt")] {
            self.set(&format!("peering.tls.{key}"), format!("peering/{file}"));
        }
    }

    /// Adds a WAN port, and the host behind it as the next hop of a prefix.
    pub fn add_host(&mut self, port: u16, device: &dyn Display, name: &str, mac: MacAddr, prefix: &str) {
        self.prefixes.push(prefix.to_owned());
        self.add_neighbour(port, device, name, mac, &[prefix.to_owned()]);
    }

    /// Connects a machine by its interface `wan` to a new WAN port.
    pub fn add_machine(&mut self, port: u8, machine: &NetNamespace, address: Ipv4Addr) -> Result<()> {
        let device = format!("port{port}");
        let mac = MacAddr([2, 0, 0, 0, 1, port]);
        self.add_host(port.into(), &device, &format!("host{port}"), mac, &format!("{address}/32"));
        network::plug(machine, &device, "wan", mac)?;
        network::attach(machine, "wan", address, self.address)
    }

    fn add_neighbour(&mut self, port: u16, device: &dyn Display, name: &str, mac: MacAddr, prefixes: &[String]) {
        self.switch.add_port(port, device);
        self.config = std::mem::take(&mut self.config).neighbour(port, self.mac, name, mac, prefixes);
    }

    /// Sets the rate of the line behind a port, in bit/s.
    pub fn set_port_rate(&mut self, port: u16, rate: u64) {
        self.port_rates.insert(port, rate);
    }

    /// Adds the access LAN with these numbers and devices as its ports.
    pub fn add_access_lan(&mut self, name: &str, ports: &[(u16, String)]) {
        for (number, device) in ports {
            self.switch.add_port(*number, device);
            self.config = std::mem::take(&mut self.config).port(*number, "access", self.mac);
        }
        let numbers: Vec<i64> = ports.iter().map(|(number, _)| (*number).into()).collect();
        self.set("site.access_links", vec![toml::toml! { name = name ports = numbers }]);
    }
}

/// The gateways of one cluster, with ids from 1. Methods panic for other ids.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub gateways: Vec<Gateway>,
}

impl Cluster {
    /// Gateways with these names and this program ([`Gateway::set_pipeline`]), without ports.
    pub fn new(names: &[&str], pipeline: &Path) -> Result<Self> {
        let mut gateways = (1..).zip(names).map(|(id, name)| Gateway::new(id, name)).collect::<Result<Vec<_>>>()?;
        let members: Vec<_> = gateways.iter().map(|gateway| (gateway.id, gateway.raft)).collect();
        for gateway in &mut gateways {
            gateway.configure(|config| config.members(members.clone()));
            gateway.set_pipeline(pipeline);
        }
        Ok(Self { gateways })
    }

    pub fn gateway(&self, id: u16) -> &Gateway {
        &self.gateways[usize::from(id) - 1]
    }

    pub fn gateway_mut(&mut self, id: u16) -> &mut Gateway {
        &mut self.gateways[usize::from(id) - 1]
    }

    /// Sets a key in the configurations of all controllers.
    pub fn set(&mut self, key: &str, value: i64) {
        self.gateways.iter_mut().for_each(|gateway| gateway.set(key, value));
    }

    /// Links two gateways, each given with the device of its end. Each gets the port 10 + the other one's id, and routes
    /// to the other one and the hosts that it has so far.
    pub fn link(&mut self, a: (u16, &dyn Display), b: (u16, &dyn Display)) {
        for ((own, device), (other, _)) in [(a, b), (b, a)] {
            let Gateway { name, mac, prefixes, .. } = self.gateway(other).clone();
            self.gateway_mut(own).add_neighbour(10 + other, device, &name, mac, &prefixes);
        }
    }
}
