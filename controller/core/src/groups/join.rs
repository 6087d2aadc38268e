//! The join proxy: the role in which a gateway reports how many members (backend servers) of each anycast group have
//! joined at it. `Proxies` owns it.
//!
//! The *rendezvous proxies* of a group are a few gateways that receive these reports, and pass the counts on to all
//! others. The first report to a proxy is complete. Later ones have only the counts that have changed by more than the
//! proxy's *inaccuracy*, a percentage that a busy proxy raises to get fewer reports. The caller sends the reports, and
//! says whether they have arrived.

use std::collections::{BTreeMap, BTreeSet};

use dmux_wire::GatewayId;

use super::count::Count;
use super::rendezvous::Candidates;
use crate::model::GroupAddress;

/// A report to one rendezvous proxy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberReport {
    /// The report is complete: groups that it does not list have no members here.
    pub all: bool,
    pub counts: Vec<(GroupAddress, Count)>,
}

/// What one rendezvous proxy has got from this gateway.
#[derive(Debug, Clone, Default)]
struct ReportedCounts {
    counts: BTreeMap<GroupAddress, Count>,
    /// The error of counts that the proxy allows, in percent.
    inaccuracy: u32,
    /// The proxy has received a complete report.
    has_full_report: bool,
    /// Groups with a count to report.
    due: BTreeSet<GroupAddress>,
}

/// This gateway in its role as a join proxy.
#[derive(Debug, Clone, Default)]
pub struct JoinProxy {
    /// The groups with members here.
    counts: BTreeMap<GroupAddress, Count>,
    candidates: Candidates,
    reported: BTreeMap<GatewayId, ReportedCounts>,
}

impl JoinProxy {
    /// Sets the number of a group's members here.
    pub fn count(&mut self, group: GroupAddress, count: Count) {
        if count == Count::NONE {
            self.counts.remove(&group);
        } else {
            self.counts.insert(group, count);
        }
        self.queue_reports(group);
    }

    /// Sets the gateways that may be rendezvous proxies, including this one if it may.
    pub fn set_gateways(&mut self, gateways: &BTreeSet<GatewayId>) {
        self.set_candidates(Candidates { gateways: gateways.clone(), prefixes: self.candidates.prefixes.clone() });
    }

    /// Sets the candidates for rendezvous proxies, which may differ between groups.
    pub(super) fn set_candidates(&mut self, candidates: Candidates) {
        if self.candidates == candidates {
            return;
        }
        self.candidates = candidates;
        self.reported.retain(|gateway, _| self.candidates.gateways.contains(gateway));

        let reported_groups = self.reported.values().flat_map(|reported| reported.counts.keys());
        let groups: BTreeSet<_> = self.counts.keys().chain(reported_groups).copied().collect();
        for group in groups {
            self.queue_reports(group);
        }
    }

    /// Determines which proxies need a report about a group.
    fn queue_reports(&mut self, group: GroupAddress) {
        let count = self.counts.get(&group).copied().unwrap_or_default();
        let proxies = self.candidates.proxies(group);
        for proxy in &proxies {
            self.reported.entry(*proxy).or_default();
        }

        for (proxy, reported) in &mut self.reported {
            // A previous rendezvous proxy of the group gets a count of zero.
            let wanted = if proxies.contains(proxy) { count } else { Count::NONE };
            let known = reported.counts.get(&group).copied().unwrap_or_default();
            if wanted.is_close(known, reported.inaccuracy) {
                reported.due.remove(&group);
            } else {
                reported.due.insert(group);
            }
        }
    }

    /// The next report for a gateway, if there is one. It counts as received unless [`report_lost`](Self::report_lost)
    /// is called.
    pub fn next_report(&mut self, to: GatewayId) -> Option<MemberReport> {
        let candidates = &self.candidates;
        let is_proxy_of = |group: &GroupAddress| candidates.proxies(*group).contains(&to);
        let reported = self.reported.get_mut(&to)?;
        let all = !reported.has_full_report;
        if all {
            reported.due = self.counts.keys().copied().filter(|group| is_proxy_of(group)).collect();
        } else if reported.due.is_empty() {
            return None;
        }

        let mut counts = Vec::with_capacity(reported.due.len());
        for group in std::mem::take(&mut reported.due) {
            let count = match self.counts.get(&group) {
                Some(count) if is_proxy_of(&group) => *count,
                _ => Count::NONE,
            };
            if count == Count::NONE {
                reported.counts.remove(&group);
            } else {
                reported.counts.insert(group, count);
            }
            counts.push((group, count));
        }
        reported.has_full_report = true;
        Some(MemberReport { all, counts })
    }

    /// A gateway has received a report. `inaccuracy` is the allowed error of counts from then on, in percent.
    pub fn report_received(&mut self, by: GatewayId, inaccuracy: u32) {
        if let Some(reported) = self.reported.get_mut(&by) {
            reported.inaccuracy = inaccuracy;
        }
    }

    /// A gateway may have missed a report, or lost its state.
    pub fn report_lost(&mut self, by: GatewayId) {
        if let Some(reported) = self.reported.get_mut(&by) {
            *reported = ReportedCounts::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::rendezvous_proxies;
    use super::*;

    const WEB: &str = "198.51.100.20:80/tcp";

    fn members(members: u32) -> Count {
        Count { members, backups: 0 }
    }

    fn joined(all: bool, counts: &[(GroupAddress, Count)]) -> Option<MemberReport> {
        Some(MemberReport { all, counts: counts.to_vec() })
    }

    #[test]
    fn a_rendezvous_proxy_gets_only_necessary_reports() {
        let web = WEB.parse().unwrap();
        let other = GatewayId(2);
        let mut proxy = JoinProxy::default();
        proxy.count(web, members(100));
        assert_eq!(proxy.next_report(other), None, "there are no members yet");
        proxy.set_gateways(&[GatewayId(1), other].into());
        assert_eq!(proxy.next_report(other), joined(true, &[(web, members(100))]));
        assert_eq!(proxy.next_report(other), None);

        proxy.report_received(other, 25);
        proxy.count(web, members(125));
        assert_eq!(proxy.next_report(other), None);
        proxy.count(web, members(126));
        proxy.count(web, members(101));
        assert_eq!(proxy.next_report(other), None, "it is close again");
        proxy.count(web, members(126));
        assert_eq!(proxy.next_report(other), joined(false, &[(web, members(126))]));

        proxy.report_lost(other);
        assert_eq!(proxy.next_report(other), joined(true, &[(web, members(126))]));
        proxy.count(web, Count::NONE);
        assert_eq!(proxy.next_report(other), joined(false, &[(web, Count::NONE)]));
    }

    #[test]
    fn a_former_rendezvous_proxy_gets_a_count_of_zero() {
        let web: GroupAddress = WEB.parse().unwrap();
        let few: BTreeSet<GatewayId> = (1..=4).map(GatewayId).collect();
        let many: BTreeSet<GatewayId> = (1..=50).map(GatewayId).collect();
        let now = rendezvous_proxies(web, many.iter().copied());
        let mut proxy = JoinProxy::default();
        proxy.set_gateways(&few);
        proxy.count(web, members(1));
        for &gateway in &few {
            assert!(proxy.next_report(gateway).is_some());
        }
        proxy.set_gateways(&many);
        for &gateway in &many {
            let said = match (few.contains(&gateway), now.contains(&gateway)) {
                (true, false) => joined(false, &[(web, Count::NONE)]),
                (false, true) => joined(true, &[(web, members(1))]),
                _ => None,
            };
            assert_eq!(proxy.next_report(gateway), said, "{gateway}");
        }
    }
}
