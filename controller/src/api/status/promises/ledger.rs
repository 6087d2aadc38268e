//! The verdicts about all promises of a gateway, in the three forms that are needed: findings for `dmux status`, a list
//! for `dmux status --all`, and counts for the metrics. A promise is something that a gateway has to do. Pure.
//!
//! A finding is a problem with its cause and its remedy. The main rule is that a promise which could be checked, but
//! has not been seen to work, leaves the gateway with a finding: its own, that of another check, or a general one that
//! nothing shows it to work.

use std::collections::{BTreeMap, BTreeSet};

use dmux_api::states::{FindingKind, PromiseKind, PromiseState, Severity};
use dmux_api::v1;
use dmux_wire::GatewayId;

use super::{Facts, Failure, Promise, Verdict};
use crate::api::status::findings::Findings;
use crate::problem::Problem;

/// Maximum number of a gateway's promises in a report.
const MAX_LISTED: usize = 1000;

/// The summary of the verdicts.
#[derive(Debug, Default)]
pub(in crate::api::status) struct Ledger {
    pub counts: BTreeMap<(PromiseKind, PromiseState), u64>,
    /// What cannot be checked.
    pub unchecked: BTreeSet<&'static str>,
    /// The worst first.
    pub listed: Vec<v1::Promise>,
}

impl Ledger {
    /// Judges all promises of a gateway, and adds their findings.
    pub fn of(facts: &Facts<'_>, gateway: GatewayId, findings: &mut Findings) -> Self {
        let mut verdicts: Vec<_> =
            Promise::all(facts).into_iter().map(|promise| (promise, facts.judge(promise))).collect();
        // The worst first, so that those are listed.
        verdicts.sort_by_key(|(_, verdict)| verdict.state());

        let mut ledger = Self::default();
        for (promise, verdict) in verdicts {
            *ledger.counts.entry((promise.kind(), verdict.state())).or_default() += 1;
            if ledger.listed.len() < MAX_LISTED {
                ledger.listed.push(row(facts, promise, &verdict));
            }

            match verdict {
                Verdict::Working { .. } => {}
                Verdict::Unchecked(what) => {
                    ledger.unchecked.insert(what);
                }
                Verdict::Failing(Some(Failure { severity, kind, other_gateway, problem })) => {
                    let name = other_gateway.map_or_else(|| facts.name.to_owned(), |other| facts.names.name(other));
                    let problem = Problem { cause: format!("{name}: {}", problem.cause), ..problem };
                    findings.add_about(promise.service(), severity, kind, other_gateway.or(Some(gateway)), || problem);
                }
                // These verdicts rely on another check to have made a finding.
                Verdict::Failing(None) | Verdict::SwitchCutOff if !findings.is_empty() => {}
                // There is no evidence, or that other check has made no finding. The gateway must not be called well.
                Verdict::Failing(None) | Verdict::SwitchCutOff | Verdict::NotSeen(_) => {
                    findings.add(Severity::Unknown, FindingKind::Unchecked, Some(gateway), || not_seen(facts, promise));
                }
            }
        }
        ledger
    }

    /// The number of promises that have been seen to work.
    pub fn working(&self) -> u64 {
        self.counts.iter().filter(|((_, state), _)| *state == PromiseState::Working).map(|(_, count)| count).sum()
    }
}

fn not_seen(facts: &Facts<'_>, promise: Promise<'_>) -> Problem {
    let what = format!("{} {}", promise.kind(), promise.subject(facts.names));
    Problem::new(
        format!("{}: nothing recent shows that this works: {}", facts.name, what.trim_end()),
        "just after a start or a change, `dmux status --wait`; `dmux status --all` shows what has been seen".to_owned(),
    )
}

/// A promise's line in `dmux status --all`.
fn row(facts: &Facts<'_>, promise: Promise<'_>, verdict: &Verdict) -> v1::Promise {
    let (evidence, age) = match verdict {
        Verdict::Working { evidence, age } => ((*evidence).to_owned(), *age),
        Verdict::Failing(Some(failure)) => (failure.problem.cause.clone(), None),
        Verdict::Failing(None) => ("see its finding".to_owned(), None),
        Verdict::NotSeen(None) => ("none yet".to_owned(), None),
        Verdict::NotSeen(age) => ("the last is too old".to_owned(), *age),
        Verdict::SwitchCutOff => ("nothing passes the switch".to_owned(), None),
        Verdict::Unchecked(what) => (format!("a gateway cannot check {what}"), None),
    };
    v1::Promise {
        gateway: facts.name.to_owned(),
        kind: promise.kind().into(),
        subject: promise.subject(facts.names),
        state: verdict.state().into(),
        evidence,
        age_ms: age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
    }
}
