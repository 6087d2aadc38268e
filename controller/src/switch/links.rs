//! Link states of the switch's ports, if the target reports them. They decide whether the gateway can receive anything,
//! and which next hops are usable.
//!
//! The task [`follow`] polls them for the actor. The other functions make the messages about ports and next hops that
//! have failed, for the log and for the operator API. Their argument `ports` says for each port of the switch whether
//! it has a link.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::client::Session;
use dmux_p4rt::p4::v1::PacketOut;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::session::PacketOutSink;
use crate::config::ConfigFile;
use crate::internal::{Reachability, routes_by};
use crate::site::{ArpEntry, NextHop, PortRole, SiteConfig};

/// Polling interval of the links. After a failure, an ECMP group loses flows for that long.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Polling interval for a switch that does not report links.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(5);
/// Maximum routes that a message lists, and messages about next hops.
const MAX_LISTED: usize = 4;

/// The site's ports without a link; empty if the switch does not report links.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PortsDown(pub BTreeSet<u16>);

impl PortsDown {
    fn of(site: &SiteConfig, ports: &BTreeMap<u32, bool>) -> Self {
        let down = |number: &u16| ports.get(&u32::from(*number)) != Some(&true);
        Self(site.ports.iter().map(|port| port.number).filter(down).collect())
    }

    /// False for a site without WAN ports, which depends on none.
    fn include_all_wan_ports(&self, site: &SiteConfig) -> bool {
        wan_ports(site).next().is_some() && wan_ports(site).all(|number| self.0.contains(&number))
    }
}

/// A text about the flows of the next hops for which `has_failed` holds; `None` if no route uses them.
fn describe_rerouting(
    site: &SiteConfig,
    reachability: Reachability<'_>,
    has_failed: impl Fn(&str, &NextHop) -> bool,
) -> Option<String> {
    let routes: Vec<_> = routes_by(site, reachability, has_failed).collect();
    if routes.is_empty() {
        return None;
    }
    let stranded: Vec<_> =
        routes.iter().filter(|(_, has_other_hop)| !has_other_hop).map(|(route, _)| route.prefix).collect();
    if stranded.is_empty() {
        return Some("its flows go by other next hops".to_owned());
    }

    let listed: Vec<_> = stranded.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    let unlisted = stranded.len() - listed.len();
    let more = if unlisted > 0 { format!(" and {unlisted} more") } else { String::new() };
    Some(format!("no other next hop leads to {}{more}", listed.join(", ")))
}

/// A text about the next hop with this name, which does not answer ARP, and about its flows.
pub(crate) fn silent_next_hop(site: &SiteConfig, reachability: Reachability<'_>, name: &str) -> String {
    let entry = reachability.arp.get(name);
    let address = entry.map_or_else(String::new, |entry| format!(" ({})", entry.address));
    let silence = if entry.is_some_and(|entry| entry.mac.is_none()) { "has never answered" } else { "does not answer" };
    let text = format!("next hop {name}{address} {silence} ARP requests");
    match describe_rerouting(site, reachability, |other, _| other == name) {
        Some(flows) => format!("{text}: {flows}"),
        None => text,
    }
}

/// Messages for the next hops that do not answer ARP though their ports have links.
pub(crate) fn silent_next_hops(site: &SiteConfig, reachability: Reachability<'_>) -> Vec<String> {
    let mut messages = Vec::new();
    for (name, entry) in reachability.arp {
        let has_link = site.next_hops.get(name).is_some_and(|hop| !reachability.ports_down.contains(&hop.port));
        if has_link && !entry.is_reachable && messages.len() < MAX_LISTED {
            messages.push(silent_next_hop(site, reachability, name));
        }
    }
    messages
}

/// Messages for the WAN ports without a link, and for next hops that do not answer. Needed because a switch can hold
/// the whole plan and yet forward nothing.
pub(crate) fn dead_uplinks(
    site: &SiteConfig,
    ports: &BTreeMap<u32, bool>,
    arp: &BTreeMap<String, ArpEntry>,
) -> Vec<String> {
    let down = PortsDown::of(site, ports);
    let reachability = Reachability { ports_down: &down.0, arp };

    let mut messages = Vec::new();
    for number in wan_ports(site).filter(|number| down.0.contains(number)) {
        let fault = if ports.contains_key(&number.into()) {
            format!("WAN port {number} has no link")
        } else {
            format!("the switch has no port {number}, which is to be a WAN port")
        };
        messages.push(match describe_rerouting(site, reachability, |_, hop| hop.port == number) {
            Some(flows) => format!("{fault}: {flows}"),
            None => fault,
        });
    }
    messages.extend(silent_next_hops(site, reachability));
    messages
}

fn wan_ports(site: &SiteConfig) -> impl Iterator<Item = u16> {
    site.ports.iter().filter(|port| port.role == PortRole::Wan).map(|port| port.number)
}

/// Messages for the site's ports that the switch does not have.
pub(crate) fn missing_ports(site: &SiteConfig, ports: &BTreeMap<u32, bool>) -> Vec<String> {
    let missing = site.ports.iter().filter(|port| !ports.contains_key(&port.number.into()));
    missing.map(|port| format!("site.ports: the switch has no port {}", port.number)).collect()
}

/// Reports which ports are down, and whether all WAN ports are, until a receiver is dropped.
pub(crate) async fn follow<I: From<PortsDown>>(
    mut session: watch::Receiver<Option<Session>>,
    config: watch::Receiver<Arc<ConfigFile>>,
    cut_off: watch::Sender<bool>,
    inputs: mpsc::Sender<I>,
) {
    let mut reported = PortsDown::default();
    while let Ok(Some(current)) = session.wait_for(Option::is_some).await.map(|session| session.clone()) {
        let pause = match current.read_port_states().await {
            Ok(ports) => {
                let file = config.borrow().clone();
                // The previous switch may have reported links and this one may not.
                let down = ports.as_ref().map_or_else(PortsDown::default, |ports| PortsDown::of(&file.site, ports));
                let is_cut_off = down.include_all_wan_ports(&file.site);
                if *cut_off.borrow() != is_cut_off {
                    cut_off.send_replace(is_cut_off);
                }

                if reported != down {
                    reported = down.clone();
                    if inputs.send(down.into()).await.is_err() {
                        return;
                    }
                }
                if ports.is_some() { POLL_INTERVAL } else { UNSUPPORTED_PAUSE }
            }
            // The switch is slow or has no program. That says nothing about its links, so the last report stays.
            Err(_) => POLL_INTERVAL,
        };

        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            changed = session.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = cut_off.closed() => return,
        }
    }
}

/// The switch as a destination for the actor's packets.
pub(crate) struct ActorSwitch {
    pub session: watch::Receiver<Option<Session>>,
    /// Whether all WAN ports are down, from [`follow`].
    pub cut_off: watch::Receiver<bool>,
}

impl PacketOutSink for ActorSwitch {
    fn is_connected(&self) -> bool {
        self.session.is_connected()
    }

    /// A switch that hangs does not punt packets either.
    fn is_cut_off(&self) -> bool {
        *self.cut_off.borrow() || self.silent_since().is_some()
    }

    fn silent_since(&self) -> Option<Instant> {
        self.session.silent_since()
    }

    fn send(&self, packet: PacketOut) -> Result<(), String> {
        self.session.send(packet)
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::MacAddr;

    use super::*;
    use crate::config::ConfigBuilder;

    #[test]
    fn only_wan_ports_without_a_link_are_reported() {
        let mac = MacAddr([2, 0, 0, 0, 0, 1]);
        let site = ConfigBuilder::default().port(1, "wan", mac).port(2, "wan", mac).access_lan("lan", [3], mac, 0);
        let site = site.site().expect("a site");
        assert_eq!(dead_uplinks(&site, &[(1, true), (2, true), (3, false)].into(), &BTreeMap::new()), [""; 0]);
        let dead = dead_uplinks(&site, &[(1, false), (3, true)].into(), &BTreeMap::new()).join("; ");
        assert!(dead.contains("WAN port 1 has no link") && dead.contains("has no port 2"), "{dead}");
    }

    #[test]
    fn the_message_names_routes_that_have_lost_their_last_next_hop() {
        let mac = |last| MacAddr([2, 0, 0, 0, 0, last]);
        let draft = (1..=2).fold(ConfigBuilder::default(), |draft, port| {
            draft.neighbour(port, mac(1), &format!("uplink-{port}"), mac(2), &[format!("10.{port}.0.0/16")])
        });
        let site = draft.route("0.0.0.0/0", &["uplink-1", "uplink-2"]).port(3, "wan", mac(1)).site().expect("a site");
        let ports = |up: &[bool]| (1..).zip(up.iter().copied()).collect();
        let said = |up: &[bool]| dead_uplinks(&site, &ports(up), &BTreeMap::new());
        assert_eq!(said(&[true, false, true]), ["WAN port 2 has no link: no other next hop leads to 10.2.0.0/16"]);
        assert_eq!(said(&[true, true, false]), ["WAN port 3 has no link"]);
        let all = said(&[false, false, true]).join("; ");
        assert!(all.contains("port 1 has no link: no other next hop leads to 10.1.0.0/16, 0.0.0.0/0"), "{all}");

        let silent = |mac| ArpEntry { address: [10, 0, 0, 9].into(), mac, is_reachable: false };
        let arp = |mac| [("uplink-2".to_owned(), silent(mac))].into();
        let text = "next hop uplink-2 (10.0.0.9) does not answer ARP requests: no other next hop leads to 10.2.0.0/16";
        assert_eq!(dead_uplinks(&site, &ports(&[true, true, true]), &arp(Some(mac(2)))), [text]);
        let absent = dead_uplinks(&site, &ports(&[true, true, true]), &arp(None));
        assert!(absent[0].contains("has never answered"), "{absent:?}");
        let neither = dead_uplinks(&site, &ports(&[false, true, true]), &arp(None)).join("; ");
        assert!(neither.contains("port 1 has no link: no other next hop leads to 10.1.0.0/16, 0.0.0.0/0"), "{neither}");
        assert_eq!(dead_uplinks(&site, &ports(&[true, false, true]), &arp(None)).len(), 1, "only the link");
    }
}
