//! The network of the site: a LAN with the gateways' switches, the machine of their controllers, and the routers.
//!
//! ```text
//!   router 10.0.1.254 ─┐                 ┌─ wan1 ─── switch 1      10.0.1.1
//!   router 10.0.1.253 ─┼─ bridge "site" ─┼─ wan2 ─── switch 2      10.0.1.2
//!   …                  ┘                 └─ kernel ─ controllers   10.0.1.11, 10.0.1.12
//! ```

use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use dmux_lab::namespace::{self, NetNamespace};
use dmux_lab::network::{End, cable};

/// Interface of the controllers' machine. The port of the bridge has the same name.
const KERNEL: &str = "kernel";

/// Address of a gateway, which its switch answers for.
pub fn gateway_address(gateway: u16) -> Ipv4Addr {
    host(gateway)
}

/// Address from which a gateway's controller connects to the routers.
pub fn controller_address(gateway: u16) -> Ipv4Addr {
    host(10 + gateway)
}

/// Address of a router, by its index.
pub fn router_address(index: usize) -> Ipv4Addr {
    host(254_u16.saturating_sub(u16::try_from(index).unwrap_or(u16::MAX)))
}

fn host(number: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 1, 0).to_bits() + u32::from(number))
}

/// Interface of a gateway's switch. The port of the bridge has the same name.
pub fn wan(gateway: u16) -> String {
    format!("wan{gateway}")
}

/// The LAN. The switches and the controllers run in this process's namespace.
pub struct Lan {
    bridge: NetNamespace,
    /// Ports to the machine of switches and controllers.
    ports: Vec<String>,
}

impl Lan {
    /// Makes the LAN. This process must be in a separate network namespace.
    pub fn new(gateways: &[u16]) -> Result<Self> {
        namespace::ip("link set lo up")?;
        let bridge = NetNamespace::new()?;
        bridge.ip("link add site type bridge").context("the kernel has no bridges")?;
        bridge.ip("link set site up")?;
        let ports = std::iter::once(KERNEL.to_owned()).chain(gateways.iter().map(|&gateway| wan(gateway))).collect();
        let lan = Self { bridge, ports };
        for port in &lan.ports {
            cable(End::here(port), End::of(&lan.bridge, port))?;
        }
        lan.reconnect()?;
        for &gateway in gateways {
            namespace::ip(&format!("address add {}/24 dev {KERNEL}", controller_address(gateway)))?;
            // Otherwise the kernel would answer here, too, for the controllers' addresses.
            namespace::ip(&format!("link set {} arp off", wan(gateway)))?;
        }
        Ok(lan)
    }

    /// Connects a router.
    pub fn attach(&self, router: &NetNamespace, address: Ipv4Addr) -> Result<()> {
        let port = format!("router{}", address.octets()[3]);
        Ok(cable(End::of(&self.bridge, port).in_bridge("site"), End::of(router, "lan").address(address, 24))?)
    }

    /// Drops all frames from and to the machine of switches and controllers. Its interfaces keep their carrier.
    pub fn silence(&self) -> Result<()> {
        // The controllers' port is first, because the routers watch it.
        self.ports.iter().try_for_each(|port| self.bridge.ip(&format!("link set {port} nomaster")).map(drop))?;
        Ok(())
    }

    /// Reverses [`silence`](Self::silence).
    pub fn reconnect(&self) -> Result<()> {
        self.ports.iter().try_for_each(|port| self.bridge.ip(&format!("link set {port} master site")).map(drop))?;
        Ok(())
    }
}
