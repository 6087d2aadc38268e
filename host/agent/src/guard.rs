//! Drops packets with a forged source: only dmux's own devices may bring those from the addresses of the network's
//! gateways, services and machines.
//!
//! The daemons behind an agent believe source addresses, because the tunnels have verified them. But Linux takes a
//! packet for any of its addresses from any interface, unless `rp_filter` is strict. So an nftables table drops what a
//! neighbour on the LAN, a container or a local user sends in the network's name. It ends with the agent, as the
//! daemons do.
//!
//! The relay, the agent's loop, updates the table after each new map of the network, and every second. A machine's
//! *inner* address is the one that it has inside the tunnels. A *member* is a server in an anycast group, to which
//! gateways send packets wrapped in IPv4. A *router* is a daemon to which gateways pass their clients' packets by UDP.

use std::io;

use dmux_host_base::agent_devices::{DEVICE, GROUP_DEVICES};
use dmux_nftables::{Expression, Hook, Match, OwnedRule, Rule};
use dmux_wire::Ipv4Prefix;
use dmux_wire::internal::INNER_PREFIX;
use dmux_wire::internal::ip_packet::{IPV4_IN_IPV4, IPV6_IN_IPV4};
use dmux_wire::ipv4::UDP;

use super::map::Map;

const TABLE: &str = "dmux-guard";

/// What the rules are made from.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Protected {
    /// This machine's inner address.
    own: Ipv4Prefix,
    /// The addresses of gateways, services and machines.
    sources: Vec<Ipv4Prefix>,
    /// The UDP ports of this machine's protocol routers.
    router_ports: Vec<u16>,
}

/// The relay's nftables table, once it has been added.
#[derive(Debug, Default)]
pub(super) struct SourceGuard(Option<Installed>);

#[derive(Debug)]
struct Installed {
    protected: Protected,
    /// Dropping it removes the table.
    _table: OwnedRule,
}

impl SourceGuard {
    /// Brings the rules up to date. After a failure, the former ones stay.
    pub fn update(&mut self, map: &Map, router_ports: &[u16]) -> io::Result<()> {
        // The routed prefixes add the addresses of gateways that were configured by hand.
        let mut sources = vec![INNER_PREFIX, map.prefix];
        let others = map.routed_prefixes().into_iter().filter(|routed| *routed != map.prefix);
        sources.extend(others.filter(|routed| !INNER_PREFIX.contains(routed.address())));
        let wanted = Protected { own: Ipv4Prefix::host(map.own), sources, router_ports: router_ports.to_vec() };

        if self.0.as_ref().is_none_or(|installed| installed.protected != wanted) {
            // The new table exists before the former one ends.
            let table = OwnedRule::chain(TABLE, Hook::Ipv4Prerouting, &wanted.rules())?;
            self.0 = Some(Installed { protected: wanted, _table: table });
        }
        Ok(())
    }
}

impl Protected {
    fn rules(&self) -> Vec<Rule> {
        let accept = |matches: &[Match<'_>]| Rule::matching(matches, Expression::Accept);
        let drop = |matches: &[Match<'_>]| Rule::matching(matches, Expression::Drop);
        let to_own = Match::Destination(self.own);

        // The devices of groups carry what the member daemons have taken out of the gateways' tunnels.
        let mut rules = vec![accept(&[Match::FromDevice(DEVICE)]), accept(&[Match::FromDevices(GROUP_DEVICES)])];

        // A member would unwrap such a packet, and believe that a gateway has sent it.
        for protocol in [IPV4_IN_IPV4, IPV6_IN_IPV4] {
            rules.push(drop(&[to_own, Match::Protocol(protocol)]));
        }
        for &port in &self.router_ports {
            // A router believes the client's address in a packet to this port.
            rules.push(drop(&[to_own, Match::Protocol(UDP), Match::DestinationPort(port)]));
            // A container's NAT would give its packet the router's address and port.
            rules.push(drop(&[Match::Destination(INNER_PREFIX), Match::Protocol(UDP), Match::SourcePort(port)]));
        }

        // A local user cannot choose a source that the machine does not have.
        rules.push(accept(&[Match::FromDevice("lo")]));
        // The routes decide, because a machine that is no client may reach the anycast prefix by its own uplink.
        for &source in &self.sources {
            rules.push(drop(&[Match::Source(source), Match::FailsReversePath]));
        }
        rules
    }
}
