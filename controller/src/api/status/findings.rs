//! A bounded list of findings, which the checks of `dmux status` fill. A finding is a problem with its cause and its
//! remedy.
//!
//! Only the first few findings of each kind and severity are listed. The last listed one counts the others in its field
//! `more`, so a large outage cannot make the report large.

use std::collections::BTreeMap;

use dmux_api::states::{FindingKind, Severity};
use dmux_api::v1::Finding;
use dmux_wire::GatewayId;

use crate::internal::model::filters::Service;
use crate::problem::Problem;

/// Maximum number of listed findings of one kind and severity. Further ones are counted.
const MAX_LISTED: usize = 10;

/// The findings of one gateway, or of the cluster.
#[derive(Debug, Default)]
pub(super) struct Findings {
    by_kind: BTreeMap<(Severity, FindingKind), Vec<Finding>>,
}

impl Findings {
    /// Adds a finding. `at` is the gateway that it concerns, if any. `problem` is called only if the finding is listed.
    pub fn add(
        &mut self,
        severity: Severity,
        kind: FindingKind,
        at: Option<GatewayId>,
        problem: impl FnOnce() -> Problem,
    ) {
        self.add_about(None, severity, kind, at, problem);
    }

    /// As [`add`](Self::add), for a finding that may also name a protocol or a group in its field `service`.
    pub fn add_about(
        &mut self,
        service: Option<Service>,
        severity: Severity,
        kind: FindingKind,
        at: Option<GatewayId>,
        problem: impl FnOnce() -> Problem,
    ) {
        self.insert((severity, kind), 0, || Finding {
            service: service.map(|service| service.to_string()).unwrap_or_default(),
            ..finding(severity, kind, at, problem())
        });
    }

    /// Adds the finding that a gateway's switch cannot do what the settings of a service ask for.
    pub fn add_unserved(
        &mut self,
        severity: Severity,
        at: GatewayId,
        service: Service,
        problem: impl FnOnce() -> Problem,
    ) {
        self.add_about(Some(service), severity, FindingKind::GroupUnserved, Some(at), problem);
    }

    /// The findings that are listed, and not only counted.
    pub fn listed(&self) -> impl Iterator<Item = &Finding> {
        self.by_kind.values().flatten()
    }

    pub fn is_empty(&self) -> bool {
        self.by_kind.values().all(Vec::is_empty)
    }

    /// Whether a listed finding of this kind concerns a gateway, given by its id.
    pub fn has(&self, kind: FindingKind, gateway: u32) -> bool {
        self.by_kind.values().flatten().any(|finding| finding.kind() == kind && finding.gateway == gateway)
    }

    /// Adds another controller's findings. One that both have is listed once, with the worse severity and the fuller
    /// cause.
    pub fn extend(&mut self, findings: Vec<Finding>) {
        for mut finding in findings {
            if let Some(known) = self.take_same(&finding) {
                let severity = finding.severity().max(known.severity()).into();
                let more = finding.more.max(known.more);
                let fuller = if known.cause.len() > finding.cause.len() { known } else { finding };
                finding = Finding { severity, more, ..fuller };
            }
            self.insert((finding.severity(), finding.kind()), finding.more, || finding);
        }
    }

    /// Removes and returns the listed finding of the same kind, at any severity, that has the same cause.
    fn take_same(&mut self, finding: &Finding) -> Option<Finding> {
        for ((_, kind), listed) in &mut self.by_kind {
            if *kind == finding.kind()
                && let Some(position) = listed.iter().position(|known| is_same_cause(&known.cause, &finding.cause))
            {
                return Some(listed.remove(position));
            }
        }
        None
    }

    /// Lists a finding if there is room. Otherwise it is counted, together with the `more` that it stands for.
    fn insert(&mut self, key: (Severity, FindingKind), more: u64, finding: impl FnOnce() -> Finding) {
        let listed = self.by_kind.entry(key).or_default();
        match listed.get_mut(MAX_LISTED - 1) {
            Some(last) => last.more = last.more.saturating_add(more).saturating_add(1),
            None => listed.push(finding()),
        }
    }

    /// Changes all texts of the findings.
    pub fn rewrite(&mut self, change: impl Fn(&str) -> String) {
        for finding in self.by_kind.values_mut().flatten() {
            finding.cause = change(&finding.cause);
            finding.remedy = change(&finding.remedy);
            finding.service = change(&finding.service);
        }
    }

    /// The number of findings of each kind.
    pub fn counts(&self) -> BTreeMap<FindingKind, u64> {
        let mut counts = BTreeMap::new();
        for ((_, kind), listed) in &self.by_kind {
            *counts.entry(*kind).or_default() += listed.iter().map(|finding| finding.more + 1).sum::<u64>();
        }
        counts
    }

    /// The worst first. Within a severity they are in the order of `FindingKind`, which puts causes before their
    /// effects.
    pub fn into_list(self) -> Vec<Finding> {
        let mut all: Vec<_> = self.by_kind.into_values().flatten().collect();
        all.sort_by_key(|finding| std::cmp::Reverse(finding.severity()));
        all
    }
}

/// Whether two causes are equal, apart from a detail that one of them has after a colon.
fn is_same_cause(one: &str, other: &str) -> bool {
    let rest = one.strip_prefix(other).or_else(|| other.strip_prefix(one));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(": "))
}

fn finding(
    severity: Severity,
    kind: FindingKind,
    at: Option<GatewayId>,
    Problem { cause, remedy }: Problem,
) -> Finding {
    let gateway = at.map_or(0, |gateway| gateway.0.into());
    Finding { kind: kind.into(), severity: severity.into(), gateway, cause, remedy, ..Finding::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_findings_are_counted_across_controllers() {
        let many = |count| {
            let mut findings = Findings::default();
            for n in 0..count {
                findings.add(Severity::Warning, FindingKind::Disk, None, || {
                    Problem::new(format!("{n} of {count}"), String::new())
                });
            }
            findings
        };
        let mut all = many(7);
        all.extend(many(1000).into_list());
        all.add(Severity::Critical, FindingKind::NoMember, None, || Problem::new(String::new(), String::new()));
        assert_eq!(all.counts(), [(FindingKind::Disk, 1007), (FindingKind::NoMember, 1)].into());
        let list = all.into_list();
        assert_eq!((list.len(), list[0].kind()), (MAX_LISTED + 1, FindingKind::NoMember));
    }
}
