//! The members and gateways that get the new flows of a group's clients. Criteria, in this order: near enough, not a
//! backup, closest or among the closest.

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_tables::ForwardingMethod;
use dmux_wire::GatewayId;

use crate::groups::{Count, Share, Shares, tunnel_number};
use crate::model::{GroupAddress, GroupPolicy, Policy, Transport};
use crate::selection::Distance;

/// Maximum other gateways that keep existing flows of a group after a closer one was found: the closest ones.
const MAX_PROXIES: usize = 16;

/// Another gateway with members of the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OtherGateway {
    pub gateway: GatewayId,
    pub distance: Distance,
    /// The gateway's unicast address.
    pub address: Ipv4Addr,
    pub count: Count,
}

impl OtherGateway {
    /// Whether its switch answers no probes.
    pub fn is_suspect(&self) -> bool {
        matches!(self.distance, Distance::Suspect(_))
    }
}

/// The targets of new flows: members, or gateways that choose one of their members. Each has an address and a port; for
/// a tunnel the [`tunnel_number`] of the group replaces the port.
pub(super) type FlowTargets = Vec<(SocketAddrV4, FlowTarget)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FlowTarget {
    pub way: ForwardingMethod,
    /// Relative weight.
    pub weight: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct GroupTargets {
    /// The gateways with members, the closest first. Existing flows to them stay there.
    pub proxies: Vec<Ipv4Addr>,
    /// The gateways that serve clients here, and the next closest.
    pub watched: Vec<GatewayId>,
    /// The targets for this gateway's clients.
    pub clients: FlowTargets,
    /// The targets for flows that other gateways send, if different. Only members at this gateway, so that a flow
    /// passes two gateways at most.
    pub proxied: Option<FlowTargets>,
}

/// The switch's address and port of a member that has joined here.
pub(super) fn local_target(
    group: GroupAddress,
    (&member, share): (&SocketAddrV4, &Share),
) -> (SocketAddrV4, FlowTarget) {
    let way = if share.direct { ForwardingMethod::Direct } else { ForwardingMethod::Translated };
    (share.end(group, member), FlowTarget { way, weight: share.weight })
}

/// The targets of members that come in the order of [`Shares`].
///
/// The direct members of one host are one target, because a tunnel names no port. A host has two while its server moves to
/// another port.
fn local_targets<'a>(group: GroupAddress, members: impl Iterator<Item = (&'a SocketAddrV4, &'a Share)>) -> FlowTargets {
    let mut targets = FlowTargets::new();
    let mut last_direct_host = None;
    for (member, share) in members {
        if share.direct {
            if last_direct_host == Some(member.ip()) {
                continue;
            }
            last_direct_host = Some(member.ip());
        }
        targets.push(local_target(group, (member, share)));
    }
    targets
}

fn is_near(distance: Distance, within_ms: Option<u32>) -> bool {
    let Some(within) = within_ms else { return true };
    matches!(distance, Distance::Measured(us) if us <= u64::from(within) * 1000)
}

/// Whether new flows go to a serving member or a backup, here or at another gateway.
pub(super) fn has_live_members(policy: &GroupPolicy, shares: &Shares, others: &[OtherGateway]) -> bool {
    let is_usable = |other: &&OtherGateway| !other.is_suspect() && is_near(other.distance, policy.within_ms);
    shares.values().any(|share| !share.silent) || others.iter().filter(is_usable).any(|other| other.count.silent() == 0)
}

impl GroupTargets {
    /// `shares` are the members at this gateway.
    pub(super) fn new(
        group: GroupAddress,
        policy: &GroupPolicy,
        shares: &Shares,
        mut others: Vec<OtherGateway>,
    ) -> Self {
        others.sort_unstable_by_key(|other| (other.count.members == 0, other.distance, other.address));
        // A gateway that does not answer gets no new flows as soon as there are other members. Its TCP connections wait for
        // it, because another member would reset them.
        let mut awaited = Vec::new();
        if !others.iter().all(OtherGateway::is_suspect) || shares.values().any(|share| !share.silent) {
            awaited.extend(others.extract_if(.., |other| other.is_suspect()));
            awaited.retain(|other| group.transport == Transport::Tcp && !other.count.has_movable_flows());
        }
        if has_live_members(policy, shares, &others) {
            others.retain(|other| !other.count.is_shedding());
        }
        let with_flows = others.iter().take(MAX_PROXIES).chain(awaited.iter().take(MAX_PROXIES));
        let proxies = with_flows.map(|other| other.address).collect();
        let has_others = !others.is_empty();
        others.retain(|other| is_near(other.distance, policy.within_ms));

        let is_silent = |other: &OtherGateway| other.count.silent() > 0;
        let silent_serve = others.iter().all(is_silent) && shares.values().all(|share| share.silent);
        let class = |with_silent: bool, backups: bool| -> FlowTargets {
            let members = shares.iter().filter(|(_, share)| share.backup == backups && (with_silent || !share.silent));
            local_targets(group, members)
        };
        let only_backups =
            |with_silent: bool| shares.values().all(|share| share.backup || (share.silent && !with_silent));
        let backups = only_backups(silent_serve) && others.iter().all(|other| other.count.members == 0);
        let mut clients =
            if backups == only_backups(silent_serve) { class(silent_serve, backups) } else { FlowTargets::new() };
        let count = |other: &OtherGateway| match (silent_serve, backups) {
            (true, _) => other.count.silent(),
            (false, true) => other.count.live_backups(),
            (false, false) => other.count.members,
        };
        others.retain(|other| count(other) > 0);
        let is_wanted = |other: &OtherGateway| match (policy.by, clients.is_empty()) {
            (Policy::Weighted, here_is_none) => {
                let closest = if here_is_none { others.first().map(|other| other.distance) } else { None };
                let within = match closest {
                    None => u64::from(policy.margin_ms) * 1000,
                    Some(Distance::Measured(us)) => us + u64::from(policy.margin_ms) * 1000,
                    Some(_) => 0,
                };
                Some(other.distance) == closest || matches!(other.distance, Distance::Measured(us) if us <= within)
            }
            (_, true) => Some(other.address) == others.first().map(|other| other.address),
            (_, false) => false,
        };
        let wanted: Vec<_> = others.iter().filter(|other| is_wanted(other)).take(MAX_PROXIES).collect();
        // Controllers of earlier releases report no weights: their members have the mean weight of those here.
        let weight_here: f64 = clients.iter().map(|(_, end)| f64::from(end.weight)).sum();
        let mean_here = weight_here.max(1.0) / clients.len().max(1) as f64;
        let weight =
            |other: &OtherGateway| f64::from(count(other)) * other.count.mean_weight().map_or(mean_here, f64::from);
        // A gateway's weight is the sum of its members' weights, which may exceed 16 bits.
        let heaviest = wanted.iter().map(|other| weight(other)).fold(0.0, f64::max);
        let scale = (f64::from(u16::MAX) / heaviest).min(1.0);
        let scaled = |weight: f64| ((weight * scale).round() as u16).max(1);
        let next = others.iter().find(|other| !wanted.contains(other));
        let watched = wanted.iter().copied().chain(next).map(|other| other.gateway).collect();
        let is_tunnelling = !wanted.is_empty();
        // Another gateway that divides its clients among several gateways sends those of some buckets only. They need
        // separate buckets, which the other half of the hash selects.
        let gets_some_buckets = policy.by == Policy::Weighted && has_others && clients.len() > 1;
        let proxied = ((is_tunnelling || gets_some_buckets) && !shares.is_empty()).then(|| {
            let all_silent = shares.values().all(|share| share.silent);
            class(all_silent, only_backups(all_silent))
        });
        for (_, target) in &mut clients {
            target.weight = scaled(target.weight.into());
        }
        clients.extend(wanted.into_iter().map(|other| {
            let end = SocketAddrV4::new(other.address, tunnel_number(group));
            (end, FlowTarget { way: ForwardingMethod::Proxy, weight: scaled(weight(other)) })
        }));
        clients.sort_unstable_by_key(|(end, _)| *end);
        Self { proxies, watched, clients, proxied }
    }
}

/// The target for a client whose own host has all of `targets`: the one that the group would have without that host,
/// such as a backup.
pub(super) fn spare_target(
    group: GroupAddress,
    policy: &GroupPolicy,
    shares: &Shares,
    others: Vec<OtherGateway>,
    targets: &FlowTargets,
) -> Option<(SocketAddrV4, ForwardingMethod)> {
    let (first, how) = targets.first()?;
    if how.way == ForwardingMethod::Proxy || targets.iter().any(|(end, _)| end.ip() != first.ip()) {
        return None;
    }
    let mut rest = shares.clone();
    rest.retain(|member, _| member.ip() != first.ip());
    GroupTargets::new(group, policy, &rest, others).clients.first().map(|(end, how)| (*end, how.way))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEAR: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
    const FAR: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 3);

    fn web() -> GroupAddress {
        "198.51.100.20:80/tcp".parse().unwrap()
    }

    fn shares(all: &[(u8, Share)]) -> Shares {
        all.iter().map(|&(n, share)| (SocketAddrV4::new([10, 0, 0, n].into(), 80), share)).collect()
    }

    fn proxy(address: Ipv4Addr, distance: Distance, members: u32, backups: u32) -> OtherGateway {
        let gateway = GatewayId(address.octets()[3].into());
        OtherGateway { gateway, distance, address, count: Count { members, backups } }
    }

    /// The weight of each address.
    fn weights(serving: &FlowTargets) -> Vec<(u8, u16)> {
        serving.iter().map(|(end, how)| (end.ip().octets()[3], how.weight)).collect()
    }

    fn chosen(policy: GroupPolicy, here: &[(u8, Share)], others: &[OtherGateway]) -> Vec<(u8, u16)> {
        weights(&GroupTargets::new(web(), &policy, &shares(here), others.to_vec()).clients)
    }

    #[test]
    fn the_closest_members_get_all_flows() {
        let closest = GroupPolicy::default();
        let backup = Share { backup: true, ..Share::EQUAL };
        let [near, far] = [(NEAR, 5_000), (FAR, 20_000)].map(|(at, us)| (at, Distance::Measured(us)));
        let others = [proxy(far.0, far.1, 9, 0), proxy(near.0, near.1, 1, 0)];
        assert_eq!(chosen(closest, &[(1, Share::EQUAL), (7, backup)], &others), [(1, 1)]);
        assert_eq!(chosen(closest, &[(7, backup)], &others), [(2, 1)]);
        assert_eq!(chosen(closest, &[], &[proxy(near.0, near.1, 0, 4), others[0]]), [(3, 9)]);
        assert_eq!(chosen(closest, &[(7, backup)], &[proxy(near.0, near.1, 0, 4)]), [(7, 1)]);
        assert_eq!(chosen(closest, &[], &[proxy(near.0, Distance::Suspect(1), 5, 0), others[0]]), [(3, 9)]);
        assert_eq!(chosen(closest, &[], &[]), []);
    }

    #[test]
    fn a_gateway_that_does_not_answer_keeps_only_tcp_connections_that_cannot_move() {
        let silent = Share { silent: true, ..Share::EQUAL };
        let backup = Share { backup: true, ..Share::EQUAL };
        let dns = "198.51.100.20:53/udp".parse().unwrap();
        let gone = proxy(NEAR, Distance::Suspect(1), 5, 0);
        let movable = OtherGateway { count: gone.count.with_movable_flows(true), ..gone };
        let targets =
            |group, here: &[_], other| GroupTargets::new(group, &GroupPolicy::default(), &shares(here), vec![other]);

        for member in [Share::EQUAL, backup] {
            for (group, other, keeps_flows) in [(web(), gone, true), (web(), movable, false), (dns, gone, false)] {
                let GroupTargets { proxies, clients, .. } = targets(group, &[(7, member)], other);
                assert_eq!(weights(&clients), [(7, 1)], "new flows move at once");
                assert_eq!(proxies == [NEAR], keeps_flows, "{group} {other:?}");
            }
        }
        assert_eq!(targets(dns, &[], gone).proxies, [NEAR], "there is no other member");
        assert_eq!(targets(dns, &[(7, silent)], gone).proxies, [NEAR]);
    }

    #[test]
    fn gateways_within_the_margin_share_by_weight() {
        let heavy = Share { weight: 3, ..Share::EQUAL };
        let others = [proxy(NEAR, Distance::Measured(5_000), 2, 0), proxy(FAR, Distance::Measured(20_000), 4, 0)];
        let weighted = |margin_ms| GroupPolicy { by: Policy::Weighted, margin_ms, ..GroupPolicy::default() };
        assert_eq!(chosen(weighted(10), &[(1, Share::EQUAL)], &others), [(1, 1), (2, 2)]);
        assert_eq!(chosen(weighted(20), &[(1, heavy), (4, heavy)], &others), [(1, 3), (4, 3), (2, 6), (3, 12)]);
        assert_eq!(chosen(weighted(15), &[], &others), [(2, 2), (3, 4)]);
        assert_eq!(chosen(weighted(14), &[], &others), [(2, 2)]);
        // Flows that other gateways send go to members here only.
        let choice = GroupTargets::new(web(), &weighted(10), &shares(&[(1, Share::EQUAL)]), others.to_vec());
        assert_eq!(choice.watched, [2, 3].map(GatewayId), "and the next closest");
        assert_eq!((weights(&choice.proxied.unwrap()), choice.proxies), (vec![(1, 1)], vec![NEAR, FAR]));
    }

    #[test]
    fn a_gateway_has_the_weight_of_its_members() {
        let weighted = GroupPolicy { by: Policy::Weighted, margin_ms: 50, ..GroupPolicy::default() };
        let with = |address, members, weight| {
            let other = proxy(address, Distance::Measured(5_000), members, 0);
            OtherGateway { count: other.count.with_mean_weight(weight), ..other }
        };
        let here = [(1, Share { weight: 95, ..Share::EQUAL })];
        assert_eq!(chosen(weighted, &here, &[with(NEAR, 1, 5.0)]), [(1, 95), (2, 5)]);
        assert_eq!(chosen(weighted, &[], &[with(NEAR, 2, 2.5), with(FAR, 1, 95.0)]), [(2, 5), (3, 95)]);
        let large = [with(NEAR, 3000, 100.0), with(FAR, 1000, 100.0)];
        assert_eq!(chosen(weighted, &here, &large), [(1, 21), (2, 65_535), (3, 21_845)]);
    }

    #[test]
    fn tunnelled_flows_have_the_buckets_of_local_clients_unless_gateways_share_the_clients() {
        let here = shares(&[(1, Share::EQUAL), (4, Share::EQUAL)]);
        let far = proxy(FAR, Distance::Measured(90_000), 1, 0);
        let weighted = GroupPolicy { by: Policy::Weighted, margin_ms: 1, ..GroupPolicy::default() };
        let is_split =
            |policy, others: &[_]| GroupTargets::new(web(), &policy, &here, others.to_vec()).proxied.is_some();
        assert!(!is_split(GroupPolicy::default(), &[far]) && !is_split(weighted, &[]));
        assert!(is_split(weighted, &[far]), "a gateway between the two may use both");
    }

    #[test]
    fn the_only_serving_member_is_a_client_of_the_next_best_one() {
        let spare = |here: &[_], others: &[_]| {
            let policy = GroupPolicy::default();
            let shares = shares(here);
            let targets = GroupTargets::new(web(), &policy, &shares, others.to_vec()).clients;
            spare_target(web(), &policy, &shares, others.to_vec(), &targets).map(|(end, _)| end.ip().octets()[3])
        };
        let own = (1, Share::EQUAL);
        let backup = (7, Share { backup: true, ..Share::EQUAL });
        let drained = (8, Share { silent: true, ..Share::EQUAL });
        let far = |members, backups| [proxy(FAR, Distance::Unknown, members, backups)];
        assert_eq!(spare(&[own, backup, drained], &[]), Some(7));
        assert_eq!(spare(&[own, backup], &far(1, 0)), Some(3));
        assert_eq!(spare(&[own, backup], &far(0, 1)), Some(7));
        assert_eq!(spare(&[own, drained], &far(0, 1)), Some(3));
        assert_eq!([spare(&[own, drained], &[]), spare(&[own], &[])], [Some(8), None]);
    }

    #[test]
    fn gateways_beyond_the_maximum_distance_get_nothing() {
        let within = |within_ms| GroupPolicy { within_ms: Some(within_ms), ..GroupPolicy::default() };
        let others = [proxy(NEAR, Distance::Measured(5_000), 2, 0), proxy(FAR, Distance::Unknown, 4, 0)];
        assert_eq!(chosen(within(5), &[], &others), [(2, 2)]);
        assert_eq!(chosen(within(4), &[], &others), []);
        let backup = Share { backup: true, ..Share::EQUAL };
        assert_eq!(chosen(within(0), &[(7, backup)], &others), [(7, 1)], "the others do not count");
        let choice = GroupTargets::new(web(), &within(0), &Shares::new(), others.to_vec());
        assert_eq!(choice.proxies.len(), 2, "flows that are there go on");
    }

    #[test]
    fn silent_members_get_new_flows_only_without_live_ones() {
        let silent = Share { silent: true, ..Share::EQUAL };
        let backup = Share { backup: true, ..Share::EQUAL };
        let chosen = |here: &[_], others: &[_]| chosen(GroupPolicy::default(), here, others);
        assert_eq!(chosen(&[(1, silent), (2, Share::EQUAL)], &[]), [(2, 1)]);
        assert_eq!(chosen(&[(1, silent), (7, backup)], &[]), [(7, 1)]);
        assert_eq!(chosen(&[(1, silent)], &[proxy(FAR, Distance::Unknown, 0, 2)]), [(3, 2)]);
        assert_eq!(chosen(&[(1, silent), (2, silent)], &[]), [(1, 1), (2, 1)]);
        // Flows that other gateways send may be meant for the silent member.
        let others = vec![proxy(FAR, Distance::Unknown, 1, 0)];
        let choice = GroupTargets::new(web(), &GroupPolicy::default(), &shares(&[(1, silent)]), others);
        assert_eq!((weights(&choice.clients), weights(&choice.proxied.unwrap())), (vec![(3, 1)], vec![(1, 1)]));
    }

    #[test]
    fn a_drained_member_at_two_gateways_is_no_backup() {
        let drained = Share { silent: true, ..Share::EQUAL };
        let here = [(1, drained)];
        // It has joined at the near gateway, too.
        let near = OtherGateway { count: Count::of(&shares(&here)), ..proxy(NEAR, Distance::Measured(5_000), 0, 0) };
        let far = proxy(FAR, Distance::Measured(20_000), 0, 1);
        let chosen = |here: &[_], others: &[_]| chosen(GroupPolicy::default(), here, others);
        assert_eq!(chosen(&here, &[near]), [(1, 1)], "without a detour");
        assert_eq!(chosen(&here, &[near, far]), [(3, 1)], "the far gateway has a backup");
        assert_eq!(chosen(&[], &[near]), [(2, 1)], "the group has no other members");
        let backup = Share { backup: true, ..Share::EQUAL };
        assert_eq!(chosen(&[(1, drained), (7, backup)], &[near]), [(7, 1)]);
        let choice = GroupTargets::new(web(), &GroupPolicy::default(), &shares(&here), vec![near, far]);
        assert_eq!(choice.proxies, [NEAR, FAR], "existing flows stay");
    }

    #[test]
    fn members_with_the_group_address_get_unmodified_packets() {
        let direct = Share { direct: true, ..Share::EQUAL };
        let choice = GroupTargets::new(web(), &GroupPolicy::default(), &shares(&[(1, direct)]), Vec::new());
        let end = SocketAddrV4::new([10, 0, 0, 1].into(), tunnel_number(web()));
        assert_eq!(choice.clients, [(end, FlowTarget { way: ForwardingMethod::Direct, weight: 1 })]);
    }
}
