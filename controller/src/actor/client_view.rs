//! How this gateway's clients fare, according to the plan and to the checks on their path.

use std::collections::{BTreeMap, BTreeSet};

use dmux_controller_core::internal::Diagnosis;
use dmux_wire::{GatewayId, ProtocolId};

use crate::internal::model::{GroupAddress, Model};
use crate::internal::plan::Planner;
use crate::selection::LocalState;

/// The state of a group that has members, but no live one for this gateway's clients. The worst is the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GroupFault {
    /// Drained or silent members serve.
    LastResort,
    /// No member gets flows, because of their distance, or because an operator has closed them.
    NoneUsable,
    Failing,
    /// The gateway of the members answers no probes, or checks through it fail.
    Through(GatewayId),
}

#[derive(Debug)]
pub(crate) struct ClientView {
    pub local: LocalState,
    pub groups: BTreeMap<GroupAddress, GroupFault>,
    /// The protocols whose clients have found no router lately.
    pub unrouted: BTreeSet<ProtocolId>,
    pub diagnosis: Diagnosis,
}

/// `fails_at`: whether checks of a group's members at a gateway fail, this one included.
pub(super) fn group_faults(
    planner: &Planner,
    model: &Model,
    fails_at: impl Fn(GroupAddress, GatewayId) -> bool,
) -> BTreeMap<GroupAddress, GroupFault> {
    let local = planner.local();
    let fault = |group: &GroupAddress| {
        let elsewhere = local.elsewhere.get(group).into_iter().flatten();
        let live =
            elsewhere.filter(|(at, count)| count.silent() == 0 && !local.unreachable.contains(at)).map(|(at, _)| at);
        let is_served_here = local.members.get(group).is_some_and(|shares| shares.values().any(|share| !share.silent));
        if is_served_here || model.group(*group)?.policy.within_ms.is_none() && live.clone().next().is_some() {
            return None;
        }

        let at = |gateway: GatewayId| match fails_at(*group, gateway) || local.unreachable.contains(&gateway) {
            true if gateway == local.gateway => Some(GroupFault::Failing),
            true => Some(GroupFault::Through(gateway)),
            false => live.clone().all(|live| *live != gateway).then_some(GroupFault::LastResort),
        };
        planner.serving(model, *group).into_iter().map(at).max().unwrap_or(Some(GroupFault::NoneUsable))
    };
    local.members.keys().chain(local.elsewhere.keys()).filter_map(|group| Some((*group, fault(group)?))).collect()
}
