//! Chooses the backend servers (*members*) and gateways that get the new flows of an anycast group. `one_group.rs`
//! calls [`GroupTargets::new`], and turns the result into hash buckets.
//!
//! A gateway sends a new flow to a member that has joined here, or tunnels it to another gateway (a *proxy*), which
//! picks one of its own members. Of the members here it knows weight and state, their [`Shares`]. Of another gateway it
//! knows only the [`Count`] of members. The criteria are, in this order:
//!
//! | criterion | rule |
//! | --- | --- |
//! | reachability | a gateway that answers no probes (a *suspect*) gets new flows only if the group has nobody else |
//! | maximum distance | a gateway beyond the policy's `within_ms` gets no new flows |
//! | [`Class`] | serving members; else backups; else *silent* members, which fail, have timed out, or drain |
//! | distance | the members here, else the closest gateway; with [`Policy::Weighted`] also those within the margin |
//!
//! Existing flows stay at their gateway as long as it is in [`GroupTargets::proxies`]. A gateway whose members are all
//! silent can ask the others to move those flows, which is called *shedding*.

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
    /// The numbers of members that it has reported, by class.
    pub count: Count,
}

impl OtherGateway {
    /// Whether its switch answers no probes.
    pub fn is_suspect(&self) -> bool {
        matches!(self.distance, Distance::Suspect(_))
    }

    /// Whether it has a serving member or a backup. A gateway reports silent members only if it has no others.
    fn has_live_members(&self) -> bool {
        self.count.silent() == 0
    }

    /// Whether the policy's maximum distance permits new flows to this gateway.
    fn is_near_enough(&self, policy: &GroupPolicy) -> bool {
        match policy.within_ms {
            Some(within_ms) => self.is_measured_within(u64::from(within_ms) * 1000),
            None => true,
        }
    }

    fn is_measured_within(&self, max_us: u64) -> bool {
        matches!(self.distance, Distance::Measured(us) if us <= max_us)
    }

    /// The number of its members of a class.
    fn members_of(&self, class: Class) -> u32 {
        match class {
            Class::Serving => self.count.members,
            Class::Backup => self.count.live_backups(),
            Class::Silent => self.count.silent(),
        }
    }
}

/// The targets of new flows: members, or gateways that choose one of their members. Each has an address and a port; for
/// a tunnel the [`tunnel_number`] of the group replaces the port.
pub(super) type FlowTargets = Vec<(SocketAddrV4, FlowTarget)>;

/// How the switch reaches a target, and the target's share of the new flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FlowTarget {
    pub method: ForwardingMethod,
    /// Relative weight.
    pub weight: u16,
}

/// A member or a gateway as a bucket names it: a target without its weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Receiver {
    pub address: SocketAddrV4,
    pub method: ForwardingMethod,
}

/// The result of the choice.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct GroupTargets {
    /// The gateways with members: first those with serving ones, the closest first. Existing flows to them stay there.
    pub proxies: Vec<Ipv4Addr>,
    /// The gateways to probe often: those that get new flows from here, and the next closest, which would take over.
    pub watched: Vec<GatewayId>,
    /// The targets for this gateway's clients, sorted by address.
    pub clients: FlowTargets,
    /// The targets for flows that other gateways send, if different. Only members at this gateway, so that a flow
    /// passes two gateways at most.
    pub proxied: Option<FlowTargets>,
}

/// The kinds of members, in the order of preference. New flows go to the first class that has a member at any gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    Serving,
    Backup,
    /// Members that fail their checks, have not renewed their lease, or drain.
    Silent,
}

impl Class {
    fn of(share: &Share) -> Self {
        if share.silent {
            Self::Silent
        } else if share.backup {
            Self::Backup
        } else {
            Self::Serving
        }
    }

    /// The best class among the members at this gateway; [`Silent`](Self::Silent) if there are no members.
    fn best_here(shares: &Shares) -> Self {
        shares.values().map(Self::of).min().unwrap_or(Self::Silent)
    }
}

impl GroupTargets {
    /// Chooses among the members at this gateway (`shares`) and the other gateways that have members.
    pub(super) fn new(
        group: GroupAddress,
        policy: &GroupPolicy,
        shares: &Shares,
        mut others: Vec<OtherGateway>,
    ) -> Self {
        // Gateways with serving members come first, so that `MAX_PROXIES` cuts off the others before them.
        others.sort_unstable_by_key(|other| (other.members_of(Class::Serving) == 0, other.distance, other.address));

        // Existing flows stay at more gateways than new flows go to.
        let awaited_suspects = take_suspects(group, shares, &mut others);
        // Shedding is pointless if the flows could only move to other silent members.
        if has_live_members(policy, shares, &others) {
            others.retain(|other| !other.count.is_shedding());
        }
        let with_flows = others.iter().take(MAX_PROXIES).chain(awaited_suspects.iter().take(MAX_PROXIES));
        let proxies = with_flows.map(|other| other.address).collect();
        let has_other_gateways = !others.is_empty();

        // New flows go to the members of the best class that is near enough.
        others.retain(|other| other.is_near_enough(policy));
        let class = best_class(shares, &others);
        let mut clients = targets_here(group, shares, class);
        others.retain(|other| other.members_of(class) > 0);
        let has_targets_here = !clients.is_empty();
        let chosen = choose_gateways(policy, &others, has_targets_here);
        let next_closest = others.iter().find(|other| !chosen.contains(other));
        let watched = chosen.iter().copied().chain(next_closest).map(|other| other.gateway).collect();

        // With the weighted policy, another gateway sends only those clients here that hash to some of its buckets. The
        // same hash would then select only some of the members here. So such flows get separate buckets, which the
        // other half of the hash selects.
        let needs_own_proxied_buckets = policy.by == Policy::Weighted && has_other_gateways && clients.len() > 1;
        let is_tunnelling = !chosen.is_empty();
        let mut proxied = None;
        if (is_tunnelling || needs_own_proxied_buckets) && !shares.is_empty() {
            proxied = Some(targets_here(group, shares, Class::best_here(shares)));
        }

        add_gateways(group, &mut clients, &chosen, class);
        clients.sort_unstable_by_key(|(address, _)| *address);
        Self { proxies, watched, clients, proxied }
    }
}

/// Removes the suspects from `others`, unless the group has nobody else. Returns the removed gateways whose TCP
/// connections wait for them, because another member would reset these connections. Those of a gateway whose count
/// marks them as *movable* do not wait, and go to another member.
fn take_suspects(group: GroupAddress, shares: &Shares, others: &mut Vec<OtherGateway>) -> Vec<OtherGateway> {
    let are_last_resort = others.iter().all(OtherGateway::is_suspect) && shares.values().all(|share| share.silent);
    if are_last_resort {
        return Vec::new();
    }

    let mut awaited_suspects: Vec<_> = others.extract_if(.., |other| other.is_suspect()).collect();
    awaited_suspects.retain(|other| group.transport == Transport::Tcp && !other.count.has_movable_flows());
    awaited_suspects
}

/// The best class that has a member here or at one of `others`.
fn best_class(shares: &Shares, others: &[OtherGateway]) -> Class {
    let best_here = Class::best_here(shares);
    if best_here == Class::Serving || others.iter().any(|other| other.members_of(Class::Serving) > 0) {
        Class::Serving
    } else if best_here == Class::Silent && !others.iter().any(OtherGateway::has_live_members) {
        Class::Silent
    } else {
        Class::Backup
    }
}

/// The targets of this gateway's members of a class, in the order of [`Shares`].
fn targets_here(group: GroupAddress, shares: &Shares, class: Class) -> FlowTargets {
    // Among silent members, too, the backups come last.
    let skips_backups = class == Class::Silent && shares.values().any(|share| !share.backup);

    let mut targets = FlowTargets::new();
    let mut last_direct_host = None;
    for (member, share) in shares {
        if Class::of(share) != class || (share.backup && skips_backups) {
            continue;
        }
        // Members with direct server return are reached by a tunnel, which names no port. So those of one host are one
        // target. A host has two while its server moves to another port.
        if share.direct {
            if last_direct_host == Some(member.ip()) {
                continue;
            }
            last_direct_host = Some(member.ip());
        }
        targets.push(local_target(group, *member, share));
    }
    targets
}

/// The other gateways that get new flows. `others` have members of the best class, and the closest comes first.
fn choose_gateways<'a>(
    policy: &GroupPolicy,
    others: &'a [OtherGateway],
    has_targets_here: bool,
) -> Vec<&'a OtherGateway> {
    // Without targets here, the closest other gateway takes this gateway's place.
    let closest = if has_targets_here { None } else { others.first() };
    if policy.by != Policy::Weighted {
        return closest.into_iter().collect();
    }

    let closest_distance = closest.map(|other| other.distance);
    let margin_us = u64::from(policy.margin_ms) * 1000;
    let max_us = match closest_distance {
        // This gateway has targets itself, at distance 0.
        None => margin_us,
        Some(Distance::Measured(us)) => us + margin_us,
        // A margin needs a measurement, so only gateways that rank the same as the closest are chosen with it.
        Some(Distance::Own | Distance::Unknown | Distance::Suspect(_)) => 0,
    };
    let is_chosen =
        |other: &&OtherGateway| Some(other.distance) == closest_distance || other.is_measured_within(max_us);
    others.iter().filter(is_chosen).take(MAX_PROXIES).collect()
}

/// Adds the chosen gateways to the targets at this gateway. Each has the sum of the weights of its members of `class`.
fn add_gateways(group: GroupAddress, targets: &mut FlowTargets, chosen: &[&OtherGateway], class: Class) {
    // Controllers of earlier releases report no weights: their members have the mean weight of those here.
    let weight_here: f64 = targets.iter().map(|(_, target)| f64::from(target.weight)).sum();
    let mean_here = weight_here.max(1.0) / targets.len().max(1) as f64;
    let weight_of = |other: &OtherGateway| {
        let mean = other.count.mean_weight().map_or(mean_here, f64::from);
        f64::from(other.members_of(class)) * mean
    };

    // A gateway's weight may exceed 16 bits. Then all weights shrink by the same factor.
    let heaviest = chosen.iter().map(|other| weight_of(other)).fold(0.0, f64::max);
    let scale = (f64::from(u16::MAX) / heaviest).min(1.0);
    let scaled = |weight: f64| ((weight * scale).round() as u16).max(1);

    for (_, target) in targets.iter_mut() {
        target.weight = scaled(target.weight.into());
    }
    for other in chosen {
        let address = SocketAddrV4::new(other.address, tunnel_number(group));
        targets.push((address, FlowTarget { method: ForwardingMethod::Proxy, weight: scaled(weight_of(other)) }));
    }
}

/// The target of a member that has joined here, with the address and port by which the switch identifies it.
pub(super) fn local_target(group: GroupAddress, member: SocketAddrV4, share: &Share) -> (SocketAddrV4, FlowTarget) {
    let method = if share.direct { ForwardingMethod::Direct } else { ForwardingMethod::Translated };
    let address_in_switch = share.end(group, member);
    (address_in_switch, FlowTarget { method, weight: share.weight })
}

/// Whether new flows go to a serving member or a backup, here or at another gateway.
pub(super) fn has_live_members(policy: &GroupPolicy, shares: &Shares, others: &[OtherGateway]) -> bool {
    if shares.values().any(|share| !share.silent) {
        return true;
    }
    let mut usable = others.iter().filter(|other| !other.is_suspect() && other.is_near_enough(policy));
    usable.any(OtherGateway::has_live_members)
}

/// The receiver for a client whose own host has all of `targets`: the one that the group would have without that host,
/// such as a backup. `None` if the targets are not all on one host. A member that is itself a client of the group
/// must get another member.
pub(super) fn spare_target(
    group: GroupAddress,
    policy: &GroupPolicy,
    shares: &Shares,
    others: Vec<OtherGateway>,
    targets: &FlowTargets,
) -> Option<Receiver> {
    let (first_address, first_target) = targets.first()?;
    let host = first_address.ip();
    if first_target.method == ForwardingMethod::Proxy || targets.iter().any(|(address, _)| address.ip() != host) {
        return None;
    }

    let mut without_host = shares.clone();
    without_host.retain(|member, _| member.ip() != host);
    let choice = GroupTargets::new(group, policy, &without_host, others);
    let &(address, target) = choice.clients.first()?;
    Some(Receiver { address, method: target.method })
}

#[cfg(test)]
mod tests;
