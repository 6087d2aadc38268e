//! The map: the gateways with their condition, the number of their objects and their joined machines, and the links
//! between the gateways.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dmux_api::states::{AnnouncementState, BgpState, LatencySource, NodeRole, PeerState, SwitchReachability};
use dmux_api::v1::{AccessLink, Announcement, ForeignGateway, Gateway, Latency, Machine, Member, Peer, Router, Switch};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::cache::{Cache, Cached, Freshness, Query};
use super::machines::MachinesAtGateway;
use crate::listing::{Resource, runs_gateway};
use crate::output::error_text;

/// Maximum number of gateways with a link for each pair.
const MAX_FULL_MESH: usize = 6;
/// Number of links to its nearest neighbours that each gateway has on a larger map.
const NEAREST: usize = 2;

/// Selects the data of the map.
#[derive(Deserialize)]
pub struct MapRequest {
    /// Only gateways and links, from the controller's own state: a first picture that waits for no other controller and
    /// no long list.
    outline: bool,
    freshness: Freshness,
}

/// Condition of a gateway, the best first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Condition {
    #[default]
    Healthy,
    Unknown,
    Drained,
    Degraded,
    Down,
}

/// A gateway on the map.
#[derive(Debug, Default, Serialize)]
struct Site {
    id: u32,
    name: String,
    address: String,
    /// As `Gateway.public_addresses`.
    public_addresses: Vec<String>,
    role: String,
    /// Empty for a gateway of this cluster.
    peer: String,
    condition: Condition,
    /// Reasons for the condition.
    faults: Vec<String>,
    /// As `Announcement.state`. Empty if unknown.
    announcement: String,
    drained: bool,
    neighbours: usize,
    established: usize,
    routers: usize,
    /// Number of groups with members at the gateway.
    groups: usize,
    access_links: usize,
    machines: MachinesAtGateway,
}

impl Site {
    fn new(gateway: &Gateway) -> Self {
        let mut site = Self {
            id: gateway.id,
            name: gateway.name.clone(),
            address: gateway.address.clone(),
            public_addresses: gateway.public_addresses.clone(),
            role: gateway.role.clone(),
            ..Self::default()
        };
        if gateway.unasked {
            site.fault(Condition::Unknown, "switch: state unknown".into());
        } else if !gateway.reachable {
            // Controllers of earlier releases send only the flags.
            let state =
                if gateway.switch.is_empty() { SwitchReachability::Unreachable.as_str() } else { &gateway.switch };
            site.fault(Condition::Down, format!("switch: {state}"));
        }
        if matches!(gateway.role(), NodeRole::Candidate | NodeRole::Silent | NodeRole::CutOff) {
            site.fault(Condition::Degraded, format!("controller: {}", gateway.role));
        }
        site
    }

    /// A gateway of a peer.
    fn foreign(peer: &Peer, gateway: &ForeignGateway) -> Self {
        let ForeignGateway { id, name, address, .. } = gateway.clone();
        let mut site = Self { id, name, address, peer: peer.name.clone(), ..Self::default() };
        if gateway.probed_by == 0 {
            site.fault(Condition::Unknown, "switch: not probed".into());
        } else if !gateway.reachable {
            site.fault(Condition::Down, format!("switch: {}", SwitchReachability::Unreachable));
        }
        if peer.state() != PeerState::Connected {
            site.fault(Condition::Degraded, format!("peer {}: {}", peer.state, peer.detail));
        }
        site
    }

    fn fault(&mut self, condition: Condition, reason: String) {
        self.condition = self.condition.max(condition);
        self.faults.push(reason);
    }

    fn add_switch(&mut self, switch: &Switch) {
        // Without an endpoint the controller did not answer, which the gateway's role reports.
        if !switch.endpoint.is_empty() && (!switch.state().is_working() || !switch.detail.is_empty()) {
            let detail = if switch.detail.is_empty() { &switch.state } else { &switch.detail };
            self.fault(Condition::Degraded, format!("switch: {detail}"));
        }
    }

    fn add_announcement(&mut self, announcement: &Announcement) {
        self.announcement = announcement.state.clone();
        self.drained = announcement.drained;
        self.neighbours = announcement.sessions.len();
        if announcement.drained {
            self.fault(Condition::Drained, "drained by an operator".into());
        } else if announcement.state() == AnnouncementState::Withdrawn {
            self.fault(Condition::Degraded, format!("anycast prefixes withdrawn: {}", announcement.detail));
        }
        for session in &announcement.sessions {
            match session.state() {
                BgpState::Established => self.established += 1,
                _ => {
                    self.fault(Condition::Degraded, format!("BGP session with {}: {}", session.address, session.state))
                }
            }
        }
    }
}

/// The objects at the gateways.
#[derive(Default)]
struct Objects<'a> {
    switches: &'a [Switch],
    announcements: &'a [Announcement],
    routers: &'a [Router],
    members: &'a [Member],
    access_links: &'a [AccessLink],
    peers: &'a [Peer],
    machines: &'a [Machine],
}

fn sites(gateways: &[Gateway], objects: &Objects<'_>) -> Vec<Site> {
    let mut sites: BTreeMap<_, _> = gateways.iter().map(|gateway| (gateway.id, Site::new(gateway))).collect();
    for peer in objects.peers {
        sites.extend(peer.sites.iter().map(|gateway| (gateway.id, Site::foreign(peer, gateway))));
    }
    let mut at = |gateway: u32, change: &dyn Fn(&mut Site)| sites.get_mut(&gateway).into_iter().for_each(change);
    for switch in objects.switches {
        at(switch.gateway, &|site| site.add_switch(switch));
    }
    for announcement in objects.announcements {
        at(announcement.gateway, &|site| site.add_announcement(announcement));
    }
    for router in objects.routers {
        at(router.gateway, &|site| site.routers += 1);
    }
    for (gateway, _) in objects.members.iter().map(|member| (member.gateway, &member.group)).collect::<BTreeSet<_>>() {
        at(gateway, &|site| site.groups += 1);
    }
    for id in objects.access_links.iter().filter_map(|link| link.id.as_ref()) {
        at(id.gateway, &|site| site.access_links += 1);
    }
    add_machines(&mut sites, objects.machines);
    sites.into_values().collect()
}

fn add_machines(sites: &mut BTreeMap<u32, Site>, machines: &[Machine]) {
    // A machine whose traffic no gateway knows, such as a revoked one, is drawn at the first gateway that it could use.
    let own_sites = sites.values().filter(|site| site.peer.is_empty());
    let fallback = own_sites.min_by_key(|site| site.public_addresses.is_empty()).map_or(0, |site| site.id);

    for machine in machines {
        let has_site = sites.contains_key(&machine.gateway);
        let Some(site) = sites.get_mut(if has_site { &machine.gateway } else { &fallback }) else { return };
        if !has_site || !runs_gateway(machine) {
            site.machines.add(machine);
        } else if machine.revoked {
            site.fault(Condition::Down, format!("its machine {} is revoked", machine.name));
        }
    }
}

/// A link between two gateways.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Link {
    from: u32,
    to: u32,
    rtt_us: u32,
    /// The round trip is computed from network coordinates.
    estimated: bool,
}

/// The links that are drawn, each pair once, with the lower round trip of both directions.
fn links(latencies: &[Latency], gateways: usize) -> Vec<Link> {
    let is_full_mesh = gateways <= MAX_FULL_MESH;
    let is_estimated = |latency: &Latency| latency.source() == LatencySource::Estimated;
    let mut by_distance: Vec<_> = latencies.iter().filter(|latency| is_full_mesh || !is_estimated(latency)).collect();
    by_distance.sort_unstable_by_key(|latency| latency.rtt_us);
    let mut degrees = BTreeMap::<u32, usize>::new();
    let mut links = BTreeMap::new();
    for latency in by_distance {
        let (from, to) = (latency.from.min(latency.to), latency.from.max(latency.to));
        let is_wanted = is_full_mesh || [from, to].iter().any(|id| degrees.get(id).is_none_or(|n| *n < NEAREST));
        if is_wanted && !links.contains_key(&(from, to)) {
            links.insert((from, to), Link { from, to, rtt_us: latency.rtt_us, estimated: is_estimated(latency) });
            for id in [from, to] {
                *degrees.entry(id).or_default() += 1;
            }
        }
    }
    links.into_values().collect()
}

fn objects_of<T: 'static>(list: &Option<anyhow::Result<Cached>>) -> &[T] {
    list.iter().flatten().next().map_or(&[], |cached| cached.snapshot.listing.objects())
}

/// Answers a request for the map. Only the gateways are required; other lists that cannot be read cause warnings.
pub(crate) async fn answer(cache: &Arc<Cache>, MapRequest { outline, freshness }: MapRequest) -> anyhow::Result<Value> {
    let get = async |resource, is_wanted: bool| match is_wanted {
        true => Some(cache.get(Query::all(resource), freshness).await),
        false => None,
    };
    let (gateways, latencies, switches, announcements, routers, members, access_links, peers, machines) = tokio::join!(
        cache.get(Query { local: outline, ..Query::all(Resource::Gateways) }, freshness),
        get(Resource::Latencies, true),
        get(Resource::Switches, !outline),
        get(Resource::Announcements, !outline),
        get(Resource::Routers, !outline),
        get(Resource::Members, !outline),
        get(Resource::AccessLinks, !outline),
        // Controllers of earlier releases lack these lists, so their absence is no warning.
        get(Resource::Peers, true),
        get(Resource::Machines, !outline),
    );
    let gateways = gateways?;
    let mut warnings: BTreeSet<_> = gateways.warnings().into_iter().collect();
    let others = [&latencies, &switches, &announcements, &routers, &members, &access_links];
    let errors = others.into_iter().flatten().filter_map(|list| match list {
        Ok(cached) => cached.error.clone(),
        Err(error) => Some(error_text(error)),
    });
    if gateways.error.is_none() {
        warnings.extend(errors.map(|error| format!("the map is incomplete: {error}")));
    }
    let objects = Objects {
        switches: objects_of(&switches),
        announcements: objects_of(&announcements),
        routers: objects_of(&routers),
        members: objects_of(&members),
        access_links: objects_of(&access_links),
        peers: objects_of(&peers),
        machines: objects_of(&machines),
    };
    let sites = sites(gateways.snapshot.listing.objects(), &objects);
    let mut links = links(objects_of(&latencies), gateways.snapshot.listing.objects::<Gateway>().len());
    let probed = objects.peers.iter().flat_map(|peer| &peer.sites);
    links.extend(
        probed.filter_map(|to| Some(Link { from: to.probed_by, to: to.id, rtt_us: to.rtt_us?, estimated: false })),
    );
    let coordinates = latencies.iter().flatten().flat_map(|cached| &cached.snapshot.listing.coordinates);
    let positions: BTreeMap<_, _> =
        coordinates.filter(|known| known.trusted).map(|known| (known.gateway, &known.position_us)).collect();
    Ok(json!({
        "outline": outline,
        "links": links,
        "sites": sites,
        "positions": positions,
        "warnings": warnings,
        "age": gateways.age(),
    }))
}

#[cfg(test)]
mod tests {
    use dmux_api::v1::RoutingSession;

    use super::*;

    #[test]
    fn a_gateway_has_the_condition_of_its_worst_fault() {
        let gateway = |id, role: &str, switch: &str| Gateway {
            id,
            role: role.into(),
            switch: switch.into(),
            reachable: switch != "unreachable",
            unasked: switch == "unknown",
            ..Gateway::default()
        };
        let gateways = [
            gateway(1, "leader", "reachable"),
            gateway(2, "silent", "reachable"),
            gateway(3, "silent", "unreachable"),
            gateway(4, "follower", "unknown"),
            gateway(5, "follower", "reachable"),
            gateway(6, "follower", "reachable"),
        ];
        let session = |state: &str| RoutingSession {
            address: "10.0.1.254".into(),
            state: state.into(),
            ..RoutingSession::default()
        };
        let announcements = [
            Announcement { gateway: 5, state: "withdrawn".into(), drained: true, ..Announcement::default() },
            Announcement {
                gateway: 6,
                sessions: vec![session("established"), session("idle")],
                ..Announcement::default()
            },
            Announcement { gateway: 7, ..Announcement::default() },
        ];
        let sites = sites(&gateways, &Objects { announcements: &announcements, ..Objects::default() });
        let conditions: Vec<_> = sites.iter().map(|site| site.condition).collect();
        use Condition::{Degraded, Down, Drained, Healthy, Unknown};
        assert_eq!(conditions, [Healthy, Degraded, Down, Unknown, Drained, Degraded]);
        assert_eq!((sites[5].established, sites[5].neighbours), (1, 2));
        assert_eq!(sites[5].faults, ["BGP session with 10.0.1.254: idle"]);
    }

    #[test]
    fn each_machine_is_at_one_gateway_or_is_that_gateway() {
        let gateways = [1, 2].map(|id| Gateway { id, reachable: true, ..Gateway::default() });
        let machine = |grant: &str, gateway| Machine { grants: vec![grant.into()], gateway, ..Machine::default() };
        let never_seen = machine("client", 0);
        let without_entry = machine("site 3", 3);
        let revoked_gateway = Machine { revoked: true, ..machine("site 2", 2) };
        let machines = [machine("site 1", 1), revoked_gateway, machine("client", 2), never_seen, without_entry];

        let sites = sites(&gateways, &Objects { machines: &machines, ..Objects::default() });
        let silent: Vec<_> = sites.iter().map(|site| json!(site.machines)["silent"].clone()).collect();
        assert_eq!(silent, [2, 1]);
        assert_eq!([sites[0].condition, sites[1].condition], [Condition::Healthy, Condition::Down]);
    }

    #[test]
    fn a_large_map_links_each_gateway_to_its_nearest_neighbours() {
        // Gateways on a line.
        let on_a_line = |count: u32| {
            let pairs =
                (1..=count).flat_map(|from| (1..=count).filter(move |to| *to != from).map(move |to| (from, to)));
            let latency =
                |(from, to): (u32, u32)| Latency { from, to, rtt_us: from.abs_diff(to), ..Latency::default() };
            links(&pairs.map(latency).collect::<Vec<_>>(), count as usize)
        };
        assert_eq!(on_a_line(6).len(), 15);
        let links = on_a_line(100);
        assert_eq!(links.iter().filter(|link| link.rtt_us == 1).count(), 99);
        let others: Vec<_> = links.iter().filter(|link| link.rtt_us > 1).map(|link| (link.from, link.to)).collect();
        assert_eq!(others, [(1, 3), (98, 100)]);
    }
}
