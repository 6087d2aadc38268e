//! Network namespaces of the lab's routers and clients. The gateways' switches and controllers run outside them.
//!
//! ```text
//!   router of a system ── bridge "site" ─┬─ wan1 ──── switch       10.1.0.1
//!                                        └─ kernel1 ─ controller   10.1.0.10
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::io;

use anyhow::Context;
use dmux_lab::namespace::{self, NetNamespace};
use dmux_lab::network::{End, cable};

use super::topology::{CLIENTS, SYSTEMS, by_distance, client, controller, gateway, neighbours, router};
use crate::topology::SERVICE;

/// Interface of a site's switch.
pub fn wan(system: u8) -> String {
    format!("wan{system}")
}

/// The namespaces, by system.
pub struct Network {
    routers: BTreeMap<u8, NetNamespace>,
    clients: BTreeMap<u8, NetNamespace>,
}

impl Network {
    /// Makes the namespaces and their links, with routes to all addresses but the anycast prefix.
    pub fn new(sites: &[u8]) -> anyhow::Result<Self> {
        let mut network = Self { routers: BTreeMap::new(), clients: BTreeMap::new() };
        for system in SYSTEMS {
            let machine = NetNamespace::new()?;
            machine.run(forward)?.context("a network namespace cannot forward packets")?;
            network.routers.insert(system, machine);
        }
        for system in SYSTEMS {
            network.connect(system)?;
        }
        for system in SYSTEMS {
            for (to, first) in by_distance(system) {
                if let Some(first) = first {
                    network.router(system)?.ip(&format!("route add 10.{to}.0.0/16 via {}", first.address))?;
                }
            }
        }
        for &system in sites {
            site(network.router(system)?, system)?;
        }
        for system in CLIENTS {
            let machine = NetNamespace::new()?;
            let upstream = format!("10.{system}.1.1");
            let near = End::of(network.router(system)?, "client").address(&upstream, 24);
            cable(near, End::of(&machine, "eth0").address(client(system), 24).via(upstream))?;
            network.clients.insert(system, machine);
        }
        Ok(network)
    }

    /// The names of the machines, with the files of their namespaces.
    pub fn machines(&self) -> impl Iterator<Item = (String, String)> {
        let routers = self.routers.iter().map(|(system, machine)| (format!("router{system}"), machine.namespace()));
        routers.chain(self.clients.iter().map(|(system, machine)| (format!("client{system}"), machine.namespace())))
    }

    /// Creates the links of a system to those with higher numbers.
    fn connect(&self, system: u8) -> anyhow::Result<()> {
        let near = self.router(system)?;
        for link in neighbours(system).filter(|link| link.system > system) {
            let far = self.router(link.system)?;
            let back = neighbours(link.system).find(|back| back.system == system).context("a link has two ends")?;
            let own = End::of(near, link.interface()).address(link.own, 30);
            cable(own, End::of(far, back.interface()).address(back.own, 30))?;
        }
        Ok(())
    }

    /// The router of a system.
    pub fn router(&self, system: u8) -> anyhow::Result<&NetNamespace> {
        self.routers.get(&system).with_context(|| format!("the lab has no system {system}"))
    }

    /// The client in a system.
    pub fn client(&self, system: u8) -> anyhow::Result<&NetNamespace> {
        self.clients.get(&system).with_context(|| format!("the lab has no client in the system {system}"))
    }

    /// The systems that a client's packets to the service address cross, by the kernels' routes.
    pub fn path(&self, from: u8) -> anyhow::Result<Vec<u8>> {
        let mut path = Vec::new();
        let mut next = Some(from);
        while let Some(system) = next {
            anyhow::ensure!(!path.contains(&system), "packets to {SERVICE} loop: {path:?}, then {system}");
            path.push(system);
            let route = self.router(system)?.ip(&format!("route get {SERVICE}"))?;
            let device = route.split_whitespace().skip_while(|word| *word != "dev").nth(1).unwrap_or_default();
            next = neighbours(system).find(|link| link.interface() == device).map(|link| link.system);
        }
        Ok(path)
    }
}

/// Makes this namespace a router. Answers may take another way than requests, so their sources are not checked.
fn forward() -> io::Result<()> {
    let settings = [("ip_forward", "1"), ("conf/all/rp_filter", "0"), ("conf/default/rp_filter", "0")];
    settings.iter().try_for_each(|(name, value)| fs::write(format!("/proc/sys/net/ipv4/{name}"), value))
}

/// Connects a site to its router.
fn site(near: &NetNamespace, system: u8) -> anyhow::Result<()> {
    near.ip("link add site type bridge")?;
    near.ip("link set site up")?;
    near.ip(&format!("address add {}/24 dev site", router(system)))?;
    let kernel = End::here(format!("kernel{system}")).address(controller(system), 24);
    let wan = wan(system);
    cable(kernel, End::of(near, "kernel").in_bridge("site"))?;
    cable(End::here(&wan), End::of(near, "switch").in_bridge("site"))?;
    // Otherwise the kernel would answer here, too, for the controller's address.
    namespace::ip(&format!("link set {wan} arp off"))?;
    near.ip(&format!("route add 10.{system}.2.0/24 via {}", gateway(system)))?;
    Ok(())
}
