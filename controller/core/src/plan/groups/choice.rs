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
mod tests;
