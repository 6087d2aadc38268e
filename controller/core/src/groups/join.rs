//! Reports the members that have joined at this gateway to the groups' rendezvous proxies.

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

/// The state of a rendezvous proxy, as reported by this gateway.
#[derive(Debug, Clone, Default)]
struct ReportedCounts {
    counts: BTreeMap<GroupAddress, Count>,
    inaccuracy: u32,
    /// The proxy has received a complete report.
    has_full_report: bool,
    /// Groups with a count to report.
    due: BTreeSet<GroupAddress>,
}

/// This gateway in its role as a join proxy.
#[derive(Debug, Clone, Default)]
pub struct JoinProxy {
    counts: BTreeMap<GroupAddress, Count>,
    candidates: Candidates,
    told: BTreeMap<GatewayId, ReportedCounts>,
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
        self.told.retain(|gateway, _| self.candidates.gateways.contains(gateway));
        let told = self.told.values().flat_map(|told| told.counts.keys());
        for group in self.counts.keys().chain(told).copied().collect::<BTreeSet<_>>() {
            self.queue_reports(group);
        }
    }

    /// Determines which proxies need a report about a group.
    fn queue_reports(&mut self, group: GroupAddress) {
        let now = self.counts.get(&group).copied().unwrap_or_default();
        let proxies = self.candidates.proxies(group);
        for proxy in &proxies {
            self.told.entry(*proxy).or_default();
        }
        for (proxy, told) in &mut self.told {
            // A previous rendezvous proxy of the group gets a count of zero.
            let now = if proxies.contains(proxy) { now } else { Count::NONE };
            let known = told.counts.get(&group).copied().unwrap_or_default();
            if now.is_close(known, told.inaccuracy) {
                told.due.remove(&group);
            } else {
                told.due.insert(group);
            }
        }
    }

    /// The next report for a gateway, if there is one. Counts as received unless [`lost`](Self::lost) is called.
    pub fn next_report(&mut self, to: GatewayId) -> Option<MemberReport> {
        let candidates = &self.candidates;
        let mine = |group: &GroupAddress| candidates.proxies(*group).contains(&to);
        let told = self.told.get_mut(&to)?;
        let all = !told.has_full_report;
        if all {
            told.due = self.counts.keys().copied().filter(|group| mine(group)).collect();
        } else if told.due.is_empty() {
            return None;
        }
        let mut counts = Vec::with_capacity(told.due.len());
        for group in std::mem::take(&mut told.due) {
            let count = self.counts.get(&group).copied().filter(|_| mine(&group)).unwrap_or_default();
            if count == Count::NONE {
                told.counts.remove(&group);
            } else {
                told.counts.insert(group, count);
            }
            counts.push((group, count));
        }
        told.has_full_report = true;
        Some(MemberReport { all, counts })
    }

    /// A gateway has received a report. `inaccuracy` is the allowed error of counts from then on, in percent.
    pub fn report_received(&mut self, by: GatewayId, inaccuracy: u32) {
        if let Some(told) = self.told.get_mut(&by) {
            told.inaccuracy = inaccuracy;
        }
    }

    /// A gateway may have missed a report, or lost its state.
    pub fn report_lost(&mut self, by: GatewayId) {
        if let Some(told) = self.told.get_mut(&by) {
            *told = ReportedCounts::default();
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
