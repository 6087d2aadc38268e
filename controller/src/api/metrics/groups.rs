//! Metrics of anycast groups with members at this gateway.
//!
//! A group is a load-balanced address and port, and a member is one of its servers. The switch keeps each flow in a
//! flow cell, which is one index of its registers.

use dmux_metrics::Text;

use crate::internal::model::GroupAddress;
use crate::internal::statistics::GroupStatistics;

/// Writes all metrics of groups. `name` gives a group's label. There are samples of flows only if the switch shows
/// them.
pub(super) fn groups(text: &mut Text, statistics: &GroupStatistics, name: impl Fn(&GroupAddress) -> String) {
    let help = "Members of an anycast group at this gateway, by state.";
    let mut states = text.family("dmux_group_members", help);
    for (group, figures) in &statistics.groups {
        for (state, count) in &figures.states {
            states.sample(&[("group", &name(group)), ("state", state)], count);
        }
    }

    if statistics.cells.is_some() {
        flows(text, statistics, name);
    } else {
        // The switch does not show its flows. The metrics' help texts are still written, without samples.
        flows(text, &GroupStatistics::default(), name);
    }
    flow_cells(text, statistics);
}

fn flows(text: &mut Text, statistics: &GroupStatistics, name: impl Fn(&GroupAddress) -> String) {
    let mut running = text.family("dmux_group_flows", "Flows to the group's members at this gateway.");
    for (group, figures) in &statistics.groups {
        running.sample(&[("group", &name(group))], figures.flows.running);
    }
    let mut new = text.family("dmux_group_new_flows_total", "New flows to the group's members at this gateway.");
    for (group, figures) in &statistics.groups {
        new.sample(&[("group", &name(group))], figures.flows.total);
    }

    let mut running = text.family("dmux_member_flows", "Flows to a member of an anycast group.");
    for ((group, member), flows) in &statistics.members {
        running.sample(&[("group", &name(group)), ("member", member)], flows.running);
    }
    let mut new = text.family("dmux_member_new_flows_total", "New flows to a member of an anycast group.");
    for ((group, member), flows) in &statistics.members {
        new.sample(&[("group", &name(group)), ("member", member)], flows.total);
    }
}

fn flow_cells(text: &mut Text, statistics: &GroupStatistics) {
    let by_protocol = match &statistics.cells {
        Some([tcp, udp]) => vec![("tcp", tcp), ("udp", udp)],
        None => Vec::new(),
    };

    let mut used =
        text.family("dmux_flow_cells_used", "Entries of the flow table of anycast groups that new flows cannot use.");
    for (protocol, cells) in &by_protocol {
        used.sample(&[("protocol", protocol)], cells.used);
    }
    let mut all = text.family("dmux_flow_cells", "Entries of the flow table of anycast groups.");
    for (protocol, cells) in &by_protocol {
        all.sample(&[("protocol", protocol)], cells.all);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::groups::MemberState;
    use crate::internal::census::CellUse;
    use crate::internal::statistics::{FlowFigures, GroupFigures};

    #[test]
    fn groups_and_members_have_figures_and_without_a_count_no_flows() {
        let group = "198.51.100.20:80/tcp".parse().unwrap();
        let flows = FlowFigures { running: 3, total: 40 };
        let figures = GroupFigures { states: [(MemberState::Serving, 2), (MemberState::Failing, 1)].into(), flows };
        let mut statistics = GroupStatistics {
            groups: [(group, figures)].into(),
            members: [((group, "203.0.113.7:8080".parse().unwrap()), flows)].into(),
            cells: Some([CellUse { used: 3, all: 64_504 }, CellUse { used: 0, all: 64_504 }]),
        };
        let render = |statistics: &GroupStatistics| {
            let mut text = Text::default();
            groups(&mut text, statistics, ToString::to_string);
            text.finish()
        };
        let text = render(&statistics);
        for line in [
            "dmux_group_members{group=\"198.51.100.20:80/tcp\",state=\"serving\"} 2",
            "dmux_group_members{group=\"198.51.100.20:80/tcp\",state=\"failing\"} 1",
            "dmux_group_flows{group=\"198.51.100.20:80/tcp\"} 3",
            "dmux_group_new_flows_total{group=\"198.51.100.20:80/tcp\"} 40",
            "dmux_member_flows{group=\"198.51.100.20:80/tcp\",member=\"203.0.113.7:8080\"} 3",
            "dmux_member_new_flows_total{group=\"198.51.100.20:80/tcp\",member=\"203.0.113.7:8080\"} 40",
            "dmux_flow_cells_used{protocol=\"tcp\"} 3",
            "dmux_flow_cells{protocol=\"udp\"} 64504",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is missing in\n{text}");
        }
        statistics.cells = None;
        let text = render(&statistics);
        assert!(
            text.contains("state=\"serving\"} 2") && !text.lines().any(|l| l.starts_with("dmux_group_flows")),
            "{text}"
        );
    }
}
