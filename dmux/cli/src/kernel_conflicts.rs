//! Conflicts between a gateway and the kernel of its machine, which shares an interface with the switch.

use std::net::Ipv4Addr;

use dmux_controller::config::ConfigFile;
use dmux_netdev::kernel;
use dmux_wire::MacAddr;

/// State of this machine's kernel that can conflict with a gateway.
#[derive(Debug, Default)]
struct Kernel {
    interfaces: Vec<Interface>,
    /// Gateway addresses that are also assigned to the kernel.
    own: Vec<Ipv4Addr>,
}

#[derive(Debug)]
struct Interface {
    name: String,
    mac: MacAddr,
    /// Router of the interface's default route, if the switch uses it as a next hop, too.
    router: Option<Ipv4Addr>,
    /// MAC address of a neighbour that answers for the gateway's address.
    rival: Option<MacAddr>,
    /// Whether the kernel forwards packets that arrive here for the gateway's address or the dmux-prefix.
    forwards: bool,
}

/// A MAC address for the switch on an interface that it shares with the kernel: locally administered, derived from the
/// interface's, and so distinct on a LAN. The kernel ignores frames to it even if it forwards packets.
pub fn switch_mac(interface: MacAddr) -> MacAddr {
    let [_, _, rest @ ..] = interface.0;
    let beside = |first| MacAddr([first, 0x64, rest[0], rest[1], rest[2], rest[3]]);
    if beside(0x02) == interface { beside(0x06) } else { beside(0x02) }
}

/// Messages about conflicts, each with the remedy.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Conflicts {
    /// Conflicts with which no gateway works.
    pub errors: Vec<String>,
    pub warnings: Vec<String>,
    /// Warnings that the kernel forwards the gateway's packets. A running controller mends or reports that itself.
    pub forwarding: Vec<String>,
}

impl Conflicts {
    /// Logs errors, too, as warnings: a running gateway is better than none.
    pub fn log(&self) {
        for conflict in self.errors.iter().chain(&self.warnings) {
            tracing::warn!("{conflict}");
        }
    }
}

/// Compares a configuration with the kernel of this machine.
pub fn conflicts(config: &ConfigFile) -> Conflicts {
    let gateway = config.gateway.address;
    let flows = config.gateway.flow_addresses.into_iter().flat_map(|flows| {
        let first = flows.address().to_bits();
        (0..1 << (32 - flows.length())).map(move |n: u32| Ipv4Addr::from_bits(first + n))
    });
    let of_ports = config.routing.port_addresses.values().map(|own| own.address).filter(|own| *own != gateway);
    let addresses: Vec<_> = std::iter::once(gateway).chain(flows).chain(of_ports).collect();
    let interfaces = kernel::ethernet_interfaces().unwrap_or_default().into_iter().map(|(name, mac)| {
        let is_port = config.site.ports.iter().any(|port| port.mac == mac);
        let router = kernel::default_router(&name);
        let forwards = |to| router.is_some_and(|router| kernel::forwards(&name, router, to));
        let forwards = is_port && addresses.iter().chain([&config.dmux.registration]).any(|&to| forwards(to));
        // The next hops of a switch on another machine are in another network, where the same addresses belong to other
        // hosts.
        let router = router.filter(|router| {
            let mac = kernel::neighbour(*router, &name);
            let is_address = config.routing.next_hop_addresses.values().any(|address| address == router);
            is_address || config.site.next_hops.values().any(|hop| Some(hop.mac) == mac)
        });
        Interface { mac, router, rival: router.and_then(|_| kernel::neighbour(gateway, &name)), forwards, name }
    });
    let interfaces = interfaces.collect();
    judge(config, &Kernel { interfaces, own: addresses.into_iter().filter(|address| kernel::has(*address)).collect() })
}

fn judge(config: &ConfigFile, kernel: &Kernel) -> Conflicts {
    let (gateway, ports) = (config.gateway.address, &config.site.ports);
    let mut found = Conflicts::default();
    for address in &kernel.own {
        let key = if *address == gateway {
            "gateway.address"
        } else if config.routing.port_addresses.values().any(|own| own.address == *address) {
            "site.ports.address"
        } else {
            "gateway.flow_addresses"
        };
        found.errors.push(format!(
            "{key}: {address} is this machine's own, so its kernel answers packets for the switch; give the gateway an address that no machine has"
        ));
    }
    for Interface { name, router, rival, .. } in &kernel.interfaces {
        let taken = |whom| {
            format!("gateway.address: {gateway} belongs to {whom}; give the gateway an address that no machine has")
        };
        if *router == Some(gateway) {
            found.errors.push(taken(format!("the next router on {name}")));
        } else if let Some(mac) = rival.filter(|rival| ports.iter().all(|port| port.mac != *rival)) {
            // A warning only, because the neighbour entry may be stale: it may belong to a gateway that this one
            // replaces.
            found.warnings.push(taken(format!("another machine on {name}, {mac}")));
        }
    }
    for (at, port) in ports.iter().enumerate() {
        // A bridge or a VLAN interface shares the MAC address of the interface below it.
        let forwards = kernel.interfaces.iter().find(|interface| interface.mac == port.mac && interface.forwards);
        if let Some(Interface { name, mac, .. }) = forwards {
            found.forwarding.push(format!(
                "site.ports[{at}].mac: {mac} is {name}'s own, and this machine's kernel forwards packets of the gateway as well, so they \
                 arrive more than once; write mac = \"{}\", or start the controller with CAP_NET_ADMIN, so that it prevents this",
                switch_mac(*mac),
            ));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use dmux_controller::config::ConfigBuilder;

    use super::*;

    const OWN: MacAddr = MacAddr([0x52, 0x54, 0, 0x12, 0x34, 0x56]);
    const ROUTER: MacAddr = MacAddr([2, 0, 0, 0, 0, 7]);

    fn eth0() -> Interface {
        Interface { name: "eth0".into(), mac: OWN, router: Some([10, 0, 1, 254].into()), rival: None, forwards: true }
    }

    fn site(mac: MacAddr) -> ConfigFile {
        let [raft, api, p4runtime] = [51720, 51710, 9559].map(|port| ([127, 0, 0, 1], port).into());
        let draft = ConfigBuilder::new(1, "berlin", [10, 0, 1, 1].into()).listen(raft, api, p4runtime);
        let draft = draft.neighbour(1, mac, "upstream", ROUTER, &["0.0.0.0/0"]);
        ConfigFile::parse(&draft.to_string(), Path::new("controller.toml")).expect("a configuration")
    }

    fn found(mac: MacAddr, interfaces: impl IntoIterator<Item = Interface>, own: &[[u8; 4]]) -> Conflicts {
        let own = own.iter().map(|address| Ipv4Addr::from(*address)).collect();
        judge(&site(mac), &Kernel { interfaces: interfaces.into_iter().collect(), own })
    }

    #[test]
    fn a_switch_with_an_ethernet_address_of_its_own_has_no_conflict() {
        let mac = switch_mac(OWN);
        assert_eq!(mac.to_string(), "02:64:00:12:34:56");
        assert_ne!(switch_mac(mac), mac);
        // Another interface in the same LAN has the switch as a neighbour.
        let second = Interface { name: "eth1".into(), mac: ROUTER, rival: Some(mac), ..eth0() };
        assert_eq!(found(mac, [eth0(), second], &[]), Conflicts::default());
        // Sharing the interface's MAC address is not a conflict if the kernel forwards nothing.
        assert_eq!(found(OWN, [Interface { forwards: false, ..eth0() }], &[]), Conflicts::default());
    }

    #[test]
    fn each_conflict_is_reported_with_what_to_change() {
        let Conflicts { errors, forwarding: warnings, .. } = found(OWN, [eth0()], &[]);
        let [text] = &warnings[..] else { panic!("{warnings:?}") };
        assert!(errors.is_empty(), "{errors:?}");
        for part in
            ["site.ports[0].mac: 52:54:00:12:34:56 is eth0's own", "write mac = \"02:64:00:12:34:56\"", "CAP_NET_ADMIN"]
        {
            assert!(text.contains(part), "{text}");
        }
        let mac = switch_mac(OWN);
        for (interface, own, part) in [
            (eth0(), &[[10, 0, 1, 1]][..], "gateway.address: 10.0.1.1 is this machine's own"),
            (Interface { router: Some([10, 0, 1, 1].into()), ..eth0() }, &[], "belongs to the next router on eth0"),
        ] {
            let Conflicts { errors, warnings, .. } = found(mac, [interface], own);
            assert!(errors.len() == 1 && errors[0].contains(part), "{errors:?}");
            assert!(warnings.is_empty(), "{warnings:?}");
        }
        let Conflicts { errors, warnings, .. } = found(mac, [Interface { rival: Some(ROUTER), ..eth0() }], &[]);
        assert!(warnings[0].contains("belongs to another machine on eth0, 02:00:00:00:00:07"), "{warnings:?}");
        assert!(errors.is_empty(), "{errors:?}");
    }
}
