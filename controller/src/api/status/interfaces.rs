//! The findings of `dmux status` about interfaces of this machine whose MTU is below that of a next hop in the
//! configuration. Long packets get lost there, and none of the gateway's test packets shows that, because they are all
//! short. This concerns a software switch, whose ports are interfaces of the machine.

use dmux_api::states::FindingKind as Kind;
use dmux_kernel::link::Link;
use dmux_kernel::netlink::Netlink;

use super::own::OwnChecks;
use crate::problem::Problem;
use crate::site::SiteConfig;

impl OwnChecks<'_> {
    /// Compares the kernel's interfaces with the site's next hops.
    pub fn check_interfaces(&mut self) {
        let links = Netlink::open(libc::NETLINK_ROUTE).and_then(|socket| Link::all(&socket)).unwrap_or_default();
        let file = self.controller.current_config.borrow().clone();
        for Problem { cause, remedy } in low_mtus(&file.site, &links) {
            self.warn(Kind::Port, &cause, &remedy);
        }
    }
}

/// A problem for each next hop whose port is on an interface with a lower MTU. The configuration does not name a port's
/// interface, so it is found by the port's MAC address.
fn low_mtus(site: &SiteConfig, links: &[Link]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (name, hop) in &site.next_hops {
        let Some(port) = site.ports.iter().find(|port| port.number == hop.port) else { continue };
        // VLANs and bridges have their NIC's address, too.
        let widest = links.iter().filter(|link| link.address == Some(port.mac.0)).max_by_key(|link| link.mtu);

        if let Some(Link { name: interface, mtu: Some(mtu), .. }) = widest
            && *mtu < u32::from(hop.mtu)
        {
            problems.push(Problem::new(
                format!(
                    "{interface} has an MTU of {mtu}, but next hop {name} has {}, so long packets may get lost",
                    hop.mtu
                ),
                "give the interface, the router's port and `mtu` of that next hop the same value".to_owned(),
            ));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use dmux_wire::MacAddr;

    use super::*;
    use crate::config::ConfigBuilder;

    const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
    const OTHER: MacAddr = MacAddr([2, 0, 0, 0, 0, 2]);

    fn link(name: &str, MacAddr(address): MacAddr, mtu: u32) -> Link {
        Link {
            name: name.into(),
            kind: None,
            address: Some(address),
            is_up: true,
            has_carrier: true,
            mtu: Some(mtu),
            qdisc: None,
        }
    }

    fn problems(links: &[Link]) -> Vec<Problem> {
        let site = ConfigBuilder::default().neighbour(1, MAC, "upstream", OTHER, &["0.0.0.0/0"]).site().unwrap();
        low_mtus(&site, links)
    }

    #[test]
    fn an_interface_below_the_mtu_of_its_next_hop_is_named() {
        let [problem] = problems(&[link("eth0", MAC, 1400)]).try_into().unwrap();
        assert!(problem.cause.starts_with("eth0 has an MTU of 1400, but next hop upstream has 1500"), "{problem:?}");
    }

    #[test]
    fn other_interfaces_and_a_narrow_vlan_of_the_same_card_are_no_fault() {
        assert!(problems(&[link("eth0", MAC, 1500), link("eth0.7", MAC, 1400), link("eth1", OTHER, 1400)]).is_empty());
    }
}
