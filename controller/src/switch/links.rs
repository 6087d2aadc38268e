//! Link states of the switch's ports, if the target reports them. They decide whether the gateway can receive anything,
//! and which next hops are usable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dmux_mechanisms::Backoff;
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
/// Polling interval for a switch that does not report links. More frequent at first, because it may not have a program
/// yet.
const UNSUPPORTED_POLL_INTERVAL: Duration = Duration::from_secs(5);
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
}

/// A text about the flows of the next hops for which `has_failed` holds; `None` if no route uses them.
fn rerouted(
    site: &SiteConfig,
    reachability: Reachability<'_>,
    has_failed: impl Fn(&str, &NextHop) -> bool,
) -> Option<String> {
    let routes: Vec<_> = routes_by(site, reachability, has_failed).collect();
    let stranded: Vec<_> = routes.iter().filter(|(_, elsewhere)| !elsewhere).map(|(route, _)| route.prefix).collect();
    match (routes.len(), stranded.len()) {
        (0, _) => None,
        (_, 0) => Some("its flows go by other next hops".to_owned()),
        (_, all) => {
            let listed: Vec<_> = stranded.iter().take(MAX_LISTED).map(ToString::to_string).collect();
            let more = if all > MAX_LISTED { format!(" and {} more", all - MAX_LISTED) } else { String::new() };
            Some(format!("no other next hop leads to {}{more}", listed.join(", ")))
        }
    }
}

/// A text about the next hop with this name, which does not answer ARP, and about its flows.
pub(crate) fn silent_next_hop(site: &SiteConfig, reachability: Reachability<'_>, name: &str) -> String {
    let entry = reachability.arp.get(name);
    let address = entry.map_or_else(String::new, |entry| format!(" ({})", entry.address));
    let silence = if entry.is_some_and(|entry| entry.mac.is_none()) { "has never answered" } else { "does not answer" };
    let text = format!("next hop {name}{address} {silence} ARP requests");
    match rerouted(site, reachability, |other, _| other == name) {
        Some(flows) => format!("{text}: {flows}"),
        None => text,
    }
}

/// Messages for the next hops that do not answer ARP though their ports have links.
pub(crate) fn silent_next_hops(site: &SiteConfig, reachability: Reachability<'_>) -> Vec<String> {
    let is_silent = |name: &str, entry: &ArpEntry| {
        let port = site.next_hops.get(name).map(|hop| hop.port);
        !entry.is_reachable && port.is_some_and(|port| !reachability.ports_down.contains(&port))
    };
    let silent = reachability.arp.iter().filter(|(name, entry)| is_silent(name, entry));
    silent.take(MAX_LISTED).map(|(name, _)| silent_next_hop(site, reachability, name)).collect()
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
    let wan = site.ports.iter().filter(|port| port.role == PortRole::Wan && down.0.contains(&port.number));
    let dead = wan.map(|port| {
        let number = port.number;
        let what = match ports.contains_key(&number.into()) {
            true => format!("WAN port {number} has no link"),
            false => format!("the switch has no port {number}, which is to be a WAN port"),
        };
        match rerouted(site, reachability, |_, hop| hop.port == number) {
            Some(flows) => format!("{what}: {flows}"),
            None => what,
        }
    });
    dead.chain(silent_next_hops(site, reachability)).collect()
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
    let (mut told, mut pause) = (PortsDown::default(), POLL_INTERVAL);
    while let Ok(Some(current)) = session.wait_for(Option::is_some).await.map(|session| session.clone()) {
        pause = match current.read_port_states().await {
            Ok(ports) => {
                let file = config.borrow().clone();
                let wan = file.site.ports.iter().filter(|port| port.role == PortRole::Wan);
                let wan: BTreeSet<_> = wan.map(|port| port.number).collect();
                // The previous switch may have reported links and this one may not.
                let down = ports.as_ref().map_or_else(PortsDown::default, |ports| PortsDown::of(&file.site, ports));
                let all_dead = !wan.is_empty() && wan.is_subset(&down.0);
                cut_off.send_if_modified(|before| std::mem::replace(before, all_dead) != all_dead);
                if told != down {
                    told = down.clone();
                    if inputs.send(down.into()).await.is_err() {
                        return;
                    }
                }
                let unsupported = Backoff { min: POLL_INTERVAL, max: UNSUPPORTED_POLL_INTERVAL };
                if ports.is_some() { POLL_INTERVAL } else { unsupported.after(pause) }
            }
            Err(_) => POLL_INTERVAL,
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            changed = session.changed() => match changed {
                Ok(()) => pause = POLL_INTERVAL,
                Err(_) => return,
            },
            () = cut_off.closed() => return,
        }
    }
}

/// The switch as a destination for the actor's packets.
pub(crate) struct ActorSwitch {
    pub session: watch::Receiver<Option<Session>>,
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
