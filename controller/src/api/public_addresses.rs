//! The public addresses of gateways with one address, and of their anycast groups (load-balanced addresses and ports):
//! for `GetGateways` and `StreamGroups`.
//!
//! Such a gateway, for example a cloud VM, announces no prefix. Its switch has only private addresses, and its agent, a
//! daemon on the same machine, translates between those and the address of the machine. Its issuer, the CA that
//! `dmux up` has made there, records the machine's host name or IPv4 address.
//!
//! ```text
//!  the issuer's host, in the replicated state ──────────────┐
//!  this machine's IPv6 address, from the kernel ────────────┼──▶ PublicAddresses
//!  other machines' IPv6 addresses, from their controllers ──┘
//! ```

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use dmux_api::v1::GetRequest;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_kernel::link::Uplink;
use dmux_kernel::netlink::Netlink;
use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use tokio::task::JoinSet;

use crate::calls::PeerChannel;
use crate::internal::Ipv6View;
use crate::internal::model::{GroupAddress, Model, NodeId};
use crate::replicated::Replicated;

/// Deadline for the IPv6 address of another gateway. A list that lacks it is better than one that hangs.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);
/// A global unicast address, whose route is the default route. Nothing is sent to it.
const ANYWHERE: Ipv6Addr = Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 1);

/// The machine of a gateway with one address.
#[derive(Debug)]
struct PublicHost {
    node: NodeId,
    /// Its IPv4 address or DNS name.
    host: String,
    ipv6: Option<Ipv6Addr>,
}

/// The public addresses of a cluster.
#[derive(Debug)]
pub(crate) struct PublicAddresses {
    hosts: BTreeMap<GatewayId, PublicHost>,
    /// The private address of the groups that those hosts offer. Clients reach such a group at a host's address, with
    /// the group's port.
    group_address: Ipv4Addr,
    /// Another gateway has an uplink, and serves the groups at `group_address` itself.
    has_uplink: bool,
}

impl PublicAddresses {
    /// The addresses that the controller of gateway `own` knows by itself. `has_ipv6`: its site is configured for IPv6.
    pub fn known_here(store: &Store<Replicated>, own: GatewayId, has_ipv6: bool) -> Self {
        let mut addresses = store.read(|r| Self::replicated(r));
        // Only under these conditions does the agent open IPv6 ports.
        let serves_ipv6 = has_ipv6 && store.read(|r| Ipv6View(r).prefix().is_some());
        if serves_ipv6 && let Some(host) = addresses.hosts.get_mut(&own) {
            host.ipv6 = own_ipv6_address();
        }
        addresses
    }

    fn replicated(model: &Model) -> Self {
        let mut addresses =
            Self { hosts: BTreeMap::new(), group_address: model.public_group_address(), has_uplink: false };
        for (id, issuer) in model.issuers() {
            let Some(gateway) = model.gateway(id) else { continue };
            if issuer.has_one_address {
                addresses.hosts.insert(id, PublicHost { node: gateway.node, host: issuer.host.clone(), ipv6: None });
            } else {
                addresses.has_uplink = true;
            }
        }
        addresses
    }

    /// Adds the IPv6 addresses of the other gateways whose controllers answer.
    pub async fn ask_other_gateways(&mut self, store: &Store<Replicated>, own: GatewayId) {
        // Bounded by the limit of issuers, each with a deadline.
        let mut calls = JoinSet::new();
        for (&gateway, host) in &self.hosts {
            if gateway != own {
                let peer = PeerChannel::at(store, host.node, ANSWER_WITHIN);
                calls.spawn(async move { (gateway, ipv6_address_of(gateway, peer).await) });
            }
        }

        for (gateway, ipv6) in calls.join_all().await {
            if let Some(host) = self.hosts.get_mut(&gateway) {
                host.ipv6 = ipv6;
            }
        }
    }

    /// The field `Gateway.public_addresses`. It is empty unless the gateway has only one address.
    pub fn of_gateway(&self, gateway: GatewayId) -> Vec<String> {
        let Some(PublicHost { host, ipv6, .. }) = self.hosts.get(&gateway) else { return Vec::new() };
        let mut addresses = vec![host.clone()];
        addresses.extend(ipv6.iter().map(Ipv6Addr::to_string));
        addresses
    }

    /// The field `Group.public_addresses`: the group's port, or range of ports, at each public host.
    pub fn of_group(&self, group: GroupAddress, last_port: Option<u16>) -> Vec<String> {
        if *group.address.ip() != self.group_address || self.hosts.is_empty() {
            return Vec::new();
        }
        let ports = match last_port {
            Some(last) => format!("{}-{last}", group.address.port()),
            None => group.address.port().to_string(),
        };

        let mut addresses = Vec::new();
        for PublicHost { host, ipv6, .. } in self.hosts.values() {
            addresses.push(format!("{host}:{ports}"));
            if let Some(ipv6) = ipv6 {
                addresses.push(format!("[{ipv6}]:{ports}"));
            }
        }
        if self.has_uplink {
            addresses.push(format!("{}:{ports}", self.group_address));
        }
        addresses
    }
}

/// The source address of this machine's packets to the IPv6 internet, at which its agent listens.
fn own_ipv6_address() -> Option<Ipv6Addr> {
    let socket = Netlink::open(libc::NETLINK_ROUTE).ok()?;
    match Uplink::to(&socket, ANYWHERE)?.source? {
        IpAddr::V6(address) if !address.is_unicast_link_local() => Some(address),
        _ => None,
    }
}

/// Asks a gateway's own controller.
async fn ipv6_address_of(gateway: GatewayId, peer: PeerChannel) -> Option<Ipv6Addr> {
    let request = GetRequest { local: true, ..GetRequest::default() };
    let answer = DmuxClient::new(peer).get_gateways(request).await.ok()?.into_inner();
    let listed = answer.gateways.iter().find(|listed| listed.id == u32::from(gateway.0))?;
    listed.public_addresses.iter().find_map(|address| address.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const BERLIN: GatewayId = GatewayId(1);
    const PARIS: GatewayId = GatewayId(2);

    fn two_gateways() -> PublicAddresses {
        let berlin = PublicHost { node: 1, host: "203.0.113.1".into(), ipv6: "2001:db8:1::1".parse().ok() };
        let paris = PublicHost { node: 2, host: "paris.example".into(), ipv6: None };
        let hosts = [(BERLIN, berlin), (PARIS, paris)].into();
        PublicAddresses { hosts, group_address: Ipv4Addr::new(198, 51, 100, 3), has_uplink: false }
    }

    fn group(text: &str) -> GroupAddress {
        text.parse().unwrap()
    }

    #[test]
    fn a_group_has_its_ports_at_each_address_of_each_gateway() {
        let addresses = two_gateways().of_group(group("198.51.100.3:5000/udp"), Some(5009));
        assert_eq!(addresses, ["203.0.113.1:5000-5009", "[2001:db8:1::1]:5000-5009", "paris.example:5000-5009"]);
    }

    #[test]
    fn a_group_at_another_address_of_the_prefix_has_no_public_address() {
        assert!(two_gateways().of_group(group("198.51.100.20:80/tcp"), None).is_empty());
    }

    #[test]
    fn a_gateway_with_an_uplink_adds_the_address_of_the_group_only_beside_others() {
        let web = group("198.51.100.3:80/tcp");
        let mut addresses = PublicAddresses { has_uplink: true, ..two_gateways() };
        addresses.hosts.remove(&BERLIN);
        assert_eq!(addresses.of_group(web, None), ["paris.example:80", "198.51.100.3:80"]);

        addresses.hosts.remove(&PARIS);
        assert!(addresses.of_group(web, None).is_empty());
    }
}
