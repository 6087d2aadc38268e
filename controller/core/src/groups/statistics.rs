//! Figures about the anycast groups with members (backend servers) at this gateway, for the metrics.
//!
//! The controller marks [`Statistics`] as outdated when a member changes or the flows have been counted, and updates it
//! when that is due. The metrics read the latest result.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use super::census::{CellUse, FlowCounts, MemberFlows};
use super::{MemberState, MemberStatus};
use crate::model::GroupAddress;

/// Maximum members with figures of their own. With more there are only those of groups, because each member is several
/// time series in Prometheus.
pub const MAX_LISTED_MEMBERS: usize = 1000;
/// Minimum time between two updates, because each goes through all members.
const MIN_INTERVAL: Duration = Duration::from_secs(5);

/// A member with its flows.
#[derive(Debug, Clone, Copy)]
pub struct ListedMember {
    pub group: GroupAddress,
    pub member: SocketAddrV4,
    pub status: MemberStatus,
    /// Its flows, and new ones a second. `None` if the switch does not show them, or has not been read yet.
    pub flows: Option<(MemberFlows, u64)>,
}

/// Flows for the metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FlowFigures {
    pub running: u64,
    /// New flows since the controller started.
    pub total: u64,
}

/// The figures of one group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GroupFigures {
    /// Number of members in each state.
    pub states: BTreeMap<MemberState, u64>,
    pub flows: FlowFigures,
}

/// The figures of all groups, from one update.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GroupStatistics {
    pub groups: BTreeMap<GroupAddress, GroupFigures>,
    /// Empty with more than [`MAX_LISTED_MEMBERS`].
    pub members: BTreeMap<(GroupAddress, SocketAddrV4), FlowFigures>,
    /// How full the switch's table of flows is, for TCP and for UDP. `None` if the switch does not show them: then no
    /// flows are known either.
    pub cells: Option<[CellUse; 2]>,
}

/// The latest figures, and the state for the next update.
#[derive(Debug, Default)]
pub struct Statistics {
    latest: Arc<GroupStatistics>,
    /// The earliest time of the next update.
    next: Duration,
    /// A member has changed since the last update.
    is_outdated: bool,
    /// The flows have been counted again since the last update.
    has_new_flow_count: bool,
}

impl Statistics {
    /// The result of the last update.
    pub fn latest(&self) -> Arc<GroupStatistics> {
        self.latest.clone()
    }

    /// Notes that a member has joined, left or changed its state.
    pub fn mark_changed(&mut self) {
        self.is_outdated = true;
    }

    /// Notes that the switch's flows have been counted again.
    pub fn mark_counted(&mut self) {
        self.is_outdated = true;
        self.has_new_flow_count = true;
    }

    /// Time of the next update; `None` if nothing has changed.
    pub fn due(&self) -> Option<Duration> {
        if self.is_outdated { Some(self.next) } else { None }
    }

    /// Computes the figures anew. `flows` is the last count of the switch's flows, if there is one.
    pub fn update(&mut self, now: Duration, members: &[ListedMember], flows: Option<&FlowCounts>) {
        let has_new_flow_count = std::mem::take(&mut self.has_new_flow_count);
        let mut statistics =
            GroupStatistics { cells: flows.map(|counts| [counts.tcp, counts.udp]), ..Default::default() };

        for &ListedMember { group, member, status, flows } in members {
            let flows = flows.map(|(flows, _)| flows).unwrap_or_default();
            // The new flows of a count are added to the totals only once.
            let new = if has_new_flow_count { flows.new } else { 0 };

            let figures = statistics.groups.entry(group).or_insert_with(|| self.initial_figures(group));
            *figures.states.entry(status.state).or_default() += 1;
            figures.flows.running += flows.running;
            figures.flows.total += new;

            if members.len() <= MAX_LISTED_MEMBERS {
                let total = self.latest.members.get(&(group, member)).map_or(0, |before| before.total);
                let flows = FlowFigures { running: flows.running, total: total + new };
                statistics.members.insert((group, member), flows);
            }
        }

        self.latest = Arc::new(statistics);
        self.is_outdated = false;
        self.next = now + MIN_INTERVAL;
    }

    /// The figures of a group before its members are added: only the total of its flows so far.
    fn initial_figures(&self, group: GroupAddress) -> GroupFigures {
        let total = self.latest.groups.get(&group).map_or(0, |before| before.flows.total);
        let states = MemberState::all().map(|state| (state, 0)).collect();
        GroupFigures { states, flows: FlowFigures { running: 0, total } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::groups::{Members, Share};

    fn listed(count: u32, flows: Option<MemberFlows>) -> Vec<ListedMember> {
        let group = "198.51.100.20:80/tcp".parse().unwrap();
        let mut members = Members::default();
        for n in 0..count {
            members.join(Duration::ZERO, group, SocketAddrV4::new((0x0a00_0000 + n).into(), 80), Share::EQUAL).unwrap();
        }
        let listed = |(group, member, status)| ListedMember { group, member, status, flows: flows.map(|f| (f, 0)) };
        members.statuses().map(listed).collect()
    }

    #[test]
    fn each_count_of_flows_is_added_once() {
        let flows = Some(MemberFlows { running: 3, new: 5 });
        let (members, counts) = (listed(2, flows), FlowCounts::default());
        let mut statistics = Statistics::default();
        assert_eq!(statistics.due(), None);
        statistics.mark_counted();
        assert_eq!(statistics.due(), Some(Duration::ZERO));
        statistics.update(Duration::ZERO, &members, Some(&counts));
        statistics.mark_changed();
        assert_eq!(statistics.due(), Some(MIN_INTERVAL));
        statistics.update(MIN_INTERVAL, &members, Some(&counts));
        let latest = statistics.latest();
        let group = latest.groups.values().next().unwrap();
        assert_eq!(group.flows, FlowFigures { running: 6, total: 10 });
        assert_eq!((group.states[&MemberState::Serving], group.states[&MemberState::Failing]), (2, 0));
        assert!(latest.members.values().all(|flows| *flows == FlowFigures { running: 3, total: 5 }));

        // One has left: the group's counter does not fall.
        statistics.mark_counted();
        statistics.update(2 * MIN_INTERVAL, &members[1..], Some(&counts));
        let latest = statistics.latest();
        assert_eq!(latest.groups.values().next().unwrap().flows, FlowFigures { running: 3, total: 15 });
        assert_eq!(latest.members.len(), 1);
    }

    #[test]
    fn many_members_have_no_figures_of_their_own() {
        let mut statistics = Statistics::default();
        let most = u32::try_from(MAX_LISTED_MEMBERS).unwrap();
        statistics.update(Duration::ZERO, &listed(most, None), None);
        assert_eq!((statistics.latest().members.len(), statistics.latest().cells), (MAX_LISTED_MEMBERS, None));
        statistics.update(Duration::ZERO, &listed(most + 1, None), None);
        assert_eq!((statistics.latest().members.len(), statistics.latest().groups.len()), (0, 1));
    }
}
