//! The parts of test networks: cables, LANs, routers, NATs and narrow lines.

use std::fmt::Display;
use std::net::Ipv4Addr;

use dmux_lab_hosts::namespace::until_it_carries;
use dmux_wire::MacAddr;

use crate::machine::{self, nft, sysctl};
use crate::namespace::{NetNamespace, ip};
use crate::{Result, run};

/// An interface that is to be made: a machine's, or one of this namespace.
#[derive(Debug, Clone)]
pub struct End<'a> {
    machine: Option<&'a NetNamespace>,
    name: String,
    /// Commands of `ip` that configure it.
    settings: Vec<String>,
}

impl<'a> End<'a> {
    pub fn here(name: impl Display) -> Self {
        Self { machine: None, name: name.to_string(), settings: Vec::new() }
    }

    pub fn of(machine: &'a NetNamespace, name: impl Display) -> Self {
        Self { machine: Some(machine), ..Self::here(name) }
    }

    /// With an address of either family, and the length of its prefix.
    pub fn address(mut self, address: impl Display, length: u8) -> Self {
        let at_once = if address.to_string().contains(':') { " nodad" } else { "" };
        self.settings.push(format!("address add {address}/{length} dev {}{at_once}", self.name));
        self
    }

    /// With the machine's default route. It follows the address.
    pub fn via(mut self, router: impl Display) -> Self {
        self.settings.push(format!("route add default via {router}"));
        self
    }

    pub fn mac(mut self, mac: MacAddr) -> Self {
        self.settings.push(format!("link set dev {} address {mac}", self.name));
        self
    }

    /// As a port of a LAN's bridge.
    pub fn in_bridge(mut self, bridge: &str) -> Self {
        self.settings.push(format!("link set dev {} master {bridge}", self.name));
        self
    }

    fn ip(&self, arguments: &str) -> std::io::Result<String> {
        machine::ip(self.machine, arguments)
    }

    /// The arguments of `ip link add` for this end.
    fn place(&self) -> String {
        match self.machine {
            Some(machine) => format!("name {} netns {}", self.name, machine.namespace()),
            None => format!("name {}", self.name),
        }
    }
}

/// Makes a veth pair that carries frames when this returns.
pub fn cable(near: End<'_>, far: End<'_>) -> Result<()> {
    ip(&format!("link add {} type veth peer {}", near.place(), far.place()))?;
    for end in [&near, &far] {
        end.ip(&format!("link set dev {} up", end.name))?;
    }
    until_it_carries(&near.name, |arguments| near.ip(arguments))?;

    for end in [&near, &far] {
        for setting in &end.settings {
            end.ip(setting)?;
        }
    }
    Ok(())
}

/// Makes a bridge, which is the Ethernet switch of a LAN. [`End::in_bridge`] gives it its ports.
pub fn bridge(machine: Option<&NetNamespace>, name: &str) -> Result<()> {
    machine::ip(machine, &format!("link add {name} up type bridge"))?;
    Ok(())
}

/// Makes a machine that has a /24 to itself on `eth0`, and a default route. `port` becomes the router's end of the cable.
pub fn routed_machine(port: End<'_>, router: impl Display, address: impl Display) -> Result<NetNamespace> {
    let machine = NetNamespace::new()?;
    let eth0 = End::of(&machine, "eth0").address(address, 24).via(&router);
    cable(port.address(&router, 24), eth0)?;
    Ok(machine)
}

/// Makes a veth pair here with this number of queues, on which the kernel sends nothing by itself.
pub fn silent_cable(near: &str, far: &str, queues: u32) -> Result<()> {
    let queues = format!("numrxqueues {queues} numtxqueues {queues}");
    ip(&format!("link add {near} {queues} type veth peer name {far} {queues}"))?;
    for end in [near, far] {
        // A kernel without IPv6 has no such file, and sends no router solicitations.
        let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{end}/disable_ipv6"), "1");
        ip(&format!("link set {end} up"))?;
    }
    Ok(())
}

/// Connects a machine by a veth pair: `port` stays here, for a switch, and the machine gets `interface` with this MAC.
pub fn plug(machine: &NetNamespace, port: &str, interface: &str, mac: MacAddr) -> Result<()> {
    cable(End::here(port), End::of(machine, interface).mac(mac))
}

/// Gives a machine an address, and a default route through a gateway on the link.
pub fn attach(machine: &NetNamespace, interface: &str, address: Ipv4Addr, gateway: Ipv4Addr) -> Result<()> {
    machine.ip(&format!("address add {address}/32 dev {interface}"))?;
    machine.ip(&format!("route replace {gateway} dev {interface}"))?;
    machine.ip(&format!("route replace default via {gateway}"))?;
    Ok(())
}

/// Makes a machine an IPv4 router.
pub fn forward_ipv4(machine: &NetNamespace) -> Result<()> {
    sysctl(Some(machine), "ipv4/ip_forward", "1")
}

/// Makes a machine an IPv6 router.
pub fn forward_ipv6(machine: &NetNamespace) -> Result<()> {
    sysctl(Some(machine), "ipv6/conf/all/forwarding", "1")
}

/// Makes a machine a NAT for the packets that leave by an interface. Needs `nft`.
pub fn nat(machine: &NetNamespace, interface: &str) -> Result<()> {
    forward_ipv4(machine)?;
    let chain = format!("type nat hook postrouting priority 100; oifname {interface} masquerade;");
    nft(Some(machine), &format!("table ip nat {{ chain out {{ {chain} }}; }}")).map(drop)
}

/// Limits the rate at which an interface sends, in Mbit/s. `None` removes the limit.
pub fn narrow(machine: &NetNamespace, interface: &str, mbit: Option<u32>) -> Result<()> {
    let arguments = match mbit {
        Some(mbit) => format!("qdisc replace dev {interface} root tbf rate {mbit}mbit burst 128k latency 20ms"),
        None => format!("qdisc delete dev {interface} root"),
    };
    run(machine.command("tc").args(arguments.split(' '))).map(drop)
}
