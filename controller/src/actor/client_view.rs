//! How well this gateway's clients are served. The actor makes a [`ClientView`] whenever `dmux status` asks. It is
//! derived from the plan (the entries that the switch should have), and from the checks of members and tunnels.
//!
//! An anycast group has *members* (backend servers) at this gateway or at others. A member is *silent* when it has
//! stopped renewing its lease. Clients then get it only as a last resort.
//!
//! A *drained* member is one from which an operator keeps new clients away; it is a last resort, too. A gateway is
//! *unreachable* when its switch answers no probes.

use std::collections::{BTreeMap, BTreeSet};

use dmux_wire::{GatewayId, ProtocolId};

use crate::internal::Diagnosis;
use crate::internal::model::{GroupAddress, Model, Transport};
use crate::internal::plan::Planner;
use crate::selection::LocalState;

/// The state of a group that has members, but no live one for this gateway's clients. The worst is the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GroupFault {
    /// Drained or silent members serve.
    LastResort,
    /// No member gets flows, because of their distance, or because an operator has closed them.
    NoneUsable,
    /// The checks of the members at this gateway fail.
    Failing,
    /// The gateway of the members answers no probes, or checks through it fail.
    Through(GatewayId),
}

/// The answer to `Input::Clients`.
#[derive(Debug)]
pub(crate) struct ClientView {
    /// This controller's observations of gateways, routers and members.
    pub local: LocalState,
    /// The groups whose clients are served badly or not at all.
    pub groups: BTreeMap<GroupAddress, GroupFault>,
    /// The protocols whose clients have found no router lately.
    pub unrouted: BTreeSet<ProtocolId>,
    /// The faults of the routers and members at this gateway.
    pub diagnosis: Diagnosis,
}

/// Up to `most` TCP groups that have members at some gateway, in the order of their addresses.
pub(super) fn served_tcp_groups(local: &LocalState, most: usize) -> Vec<GroupAddress> {
    let is_tcp = |group: &&GroupAddress| group.transport == Transport::Tcp;
    let here = local.members.keys().filter(is_tcp).take(most);
    let elsewhere = local.elsewhere.keys().filter(is_tcp).take(most);
    let both: BTreeSet<_> = here.chain(elsewhere).copied().collect();
    both.into_iter().take(most).collect()
}

/// The fault of each group that has one.
///
/// `fails_at` says whether the checks of a group's members at a gateway fail, this one included. `is_delivered_to` says
/// whether the tunnel to a gateway has just been seen to work.
pub(super) fn group_faults(
    planner: &Planner,
    model: &Model,
    fails_at: impl Fn(GroupAddress, GatewayId) -> bool,
    is_delivered_to: impl Fn(GatewayId) -> bool,
) -> BTreeMap<GroupAddress, GroupFault> {
    let local = planner.local();
    // A firewall may drop the probes and pass the tunnel, which then serves as a last resort.
    let is_lost = |gateway: GatewayId| local.unreachable.contains(&gateway) && !is_delivered_to(gateway);

    let mut faults = BTreeMap::new();
    for &address in local.members.keys().chain(local.elsewhere.keys()) {
        let Some(group) = model.group(address) else { continue };
        let mut live_gateways = Vec::new();
        for (&gateway, count) in local.elsewhere.get(&address).into_iter().flatten() {
            // A gateway counts its silent members only if it has no others.
            let has_live_members = count.silent() == 0;
            if has_live_members && !is_lost(gateway) {
                live_gateways.push(gateway);
            }
        }

        let is_served_here =
            local.members.get(&address).is_some_and(|shares| shares.values().any(|share| !share.silent));
        // With a limit on the distance, live members elsewhere may be too far away.
        let is_served_elsewhere = group.policy.within_ms.is_none() && !live_gateways.is_empty();
        if is_served_here || is_served_elsewhere {
            continue;
        }

        // The plan has had to make do with the gateways in `serving`. The worst of them names the fault.
        let serving = planner.serving(model, address);
        let mut worst = if serving.is_empty() { Some(GroupFault::NoneUsable) } else { None };
        for gateway in serving {
            let fails = fails_at(address, gateway) || is_lost(gateway);
            if fails && gateway == local.gateway {
                worst = worst.max(Some(GroupFault::Failing));
            } else if fails {
                worst = worst.max(Some(GroupFault::Through(gateway)));
            } else if !live_gateways.contains(&gateway) {
                worst = worst.max(Some(GroupFault::LastResort));
            }
        }
        faults.extend(worst.map(|fault| (address, fault)));
    }
    faults
}
