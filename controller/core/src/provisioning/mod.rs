//! Provisioning: tracks granted metalinks until the switch has them, answers the callers that wait for that, and rolls
//! back claims that cannot be programmed.
//!
//! ```text
//! claimed ──▶ planned ──▶ written ──▶ programmed: waiting callers get success
//!               │            └─ permanently refused ─┐
//!               └─ not in the site configuration ────┴─▶ GiveMetalinkBack ──▶ gone: waiting callers get the reason
//! ```
//!
//! If the switch refuses only a change of the rate, the metalink keeps its previous rate.
//!
//! Pure: compares the model, the plan and the known contents of the switch, and returns proposals and answers. A
//! restart loses nothing, because metalinks that cannot be programmed are found again.

mod violations;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::attachment::NotProgrammed;
use crate::model::{Command, MetalinkId, Mli, Model, Owner};
use crate::plan::{MeterRate, Planner, Reconciler};
use crate::registration::Now;

pub use violations::{MAX_VIOLATORS, Violations};

#[doc(hidden)]
pub use crate::compat::provisioning::*;

/// Maximum waiting callers. Further ones get an unknown result at once.
pub const MAX_WAITERS: usize = 4_096;
/// Maximum concurrent rollbacks.
pub const MAX_CONCURRENT_ROLLBACKS: usize = 64;
/// Time after which a rollback that has had no effect is proposed again.
pub const ROLLBACK_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of stored reasons, for queries after the rollback.
const MAX_REASONS: usize = 1_024;

/// A caller that waits for a metalink.
#[derive(Debug)]
pub struct Waiter<W> {
    /// The metalink.
    pub metalink: MetalinkId,
    /// The log index of the claim, if known. In an older state, a missing metalink means nothing.
    pub applied: u64,
    pub until: Duration,
    /// The destination of the answer.
    pub who: W,
}

/// A rollback of a metalink, or of a change to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RolledBack {
    pub metalink: MetalinkId,
    /// The owner of the metalink.
    pub owner: Owner,
    pub why: String,
    /// The command to propose.
    pub command: Command,
}

/// Waiting callers and rollbacks. `W` is the destination of an answer.
#[derive(Debug)]
pub struct Programming<W> {
    waiting: Vec<Waiter<W>>,
    /// Time at which each rollback may be proposed again.
    giving_back: BTreeMap<MetalinkId, Duration>,
    reasons: VecDeque<Reason>,
    /// Number of rollbacks since the controller started.
    given_back: u64,
}

/// The reason for a rollback.
#[derive(Debug)]
struct Reason {
    metalink: MetalinkId,
    /// The rate that could not be programmed, in bit/s.
    rate: u64,
    /// The log index of the plan at that time.
    applied: u64,
    why: String,
}

impl<W> Default for Programming<W> {
    fn default() -> Self {
        Self { waiting: Vec::new(), giving_back: BTreeMap::new(), reasons: VecDeque::new(), given_back: 0 }
    }
}

impl<W> Programming<W> {
    /// Adds a waiting caller.
    ///
    /// # Errors
    /// The waiter, if there are [`MAX_WAITERS`] already.
    pub fn wait(&mut self, waiter: Waiter<W>) -> Result<(), W> {
        if self.waiting.len() >= MAX_WAITERS {
            return Err(waiter.who);
        }
        self.waiting.push(waiter);
        Ok(())
    }

    /// The answers that are available now. Callers that have waited too long are dropped without one.
    pub fn answers(
        &mut self,
        now: Duration,
        model: &Model,
        planner: &Planner,
        reconciler: &Reconciler,
    ) -> Vec<(W, Result<(), NotProgrammed>)> {
        let mut answers = Vec::new();
        for waiter in std::mem::take(&mut self.waiting) {
            match self.outcome(&waiter, model, planner, reconciler) {
                Some(outcome) => answers.push((waiter.who, outcome)),
                None if waiter.until > now => self.waiting.push(waiter),
                None => {}
            }
        }
        answers
    }

    fn outcome(
        &self,
        waiter: &Waiter<W>,
        model: &Model,
        planner: &Planner,
        reconciler: &Reconciler,
    ) -> Option<Result<(), NotProgrammed>> {
        let plan = planner.plan();
        if plan.applied() < waiter.applied {
            return None;
        }
        // A reason from before this claim does not apply to it.
        let mut reasons = self.reasons.iter().rev();
        let reason = reasons.find(|r| r.metalink == waiter.metalink && r.applied >= waiter.applied);
        match (model.metalink(waiter.metalink), reason) {
            (None, reason) => {
                let why = reason.map_or("it was revoked, or its lease has ended", |reason| &reason.why);
                return Some(Err(NotProgrammed(why.into())));
            }
            (Some(metalink), Some(reason)) if metalink.rate != reason.rate => {
                return Some(Err(NotProgrammed(reason.why.clone())));
            }
            _ => {}
        }
        let keys = planner.keys_of_metalink(waiter.metalink.mli);
        (!keys.is_empty() && reconciler.has_as_planned(plan, &keys)).then_some(Ok(()))
    }

    /// The rollbacks to propose now. Call it only when the plan reflects this model, because a later claim may have
    /// solved the problem.
    pub fn rollbacks(
        &mut self,
        now: Now,
        model: &Model,
        planner: &Planner,
        reconciler: &Reconciler,
    ) -> Vec<RolledBack> {
        let hopeless = unprogrammable(planner, reconciler);
        let gateway = planner.local().gateway;
        let id = |mli| MetalinkId { gateway, mli };
        let still: BTreeSet<MetalinkId> = hopeless.keys().map(|&mli| id(mli)).collect();
        self.giving_back.retain(|metalink, _| still.contains(metalink));
        let under_way = self.giving_back.values().filter(|again| **again > now.mono).count();
        let mut given_back = Vec::new();
        for (mli, why) in hopeless {
            if under_way + given_back.len() >= MAX_CONCURRENT_ROLLBACKS {
                break;
            }
            let metalink = id(mli);
            let Some(claimed) = model.metalink(metalink) else { continue };
            if self.giving_back.get(&metalink).is_some_and(|again| *again > now.mono) {
                continue;
            }
            if self.giving_back.insert(metalink, now.mono + ROLLBACK_RETRY_INTERVAL).is_none() {
                self.given_back += 1;
            }
            if self.reasons.len() >= MAX_REASONS {
                self.reasons.pop_front();
            }
            let (request, rate, plan) = (claimed.request, claimed.rate, planner.plan());
            let held = reconciler.rate_in_switch(plan, &planner.keys_of_metalink(mli));
            // If the switch has the requested rate, it refuses something else.
            let held = held.filter(|held| *held != MeterRate::of_bits(rate)).map(|held| held.bits());
            let why = match held {
                Some(held) => format!("{why}; the metalink keeps its rate of {held} bit/s"),
                None => why,
            };
            self.reasons.push_back(Reason { metalink, rate, applied: plan.applied(), why: why.clone() });
            let command =
                Command::GiveMetalinkBack { at: now.unix_ms(), metalink, request, rate, held, why: why.clone() };
            given_back.push(RolledBack { metalink, owner: claimed.owner(), why, command });
        }
        given_back
    }

    /// Number of rollbacks since the controller started.
    pub fn rollback_count(&self) -> u64 {
        self.given_back
    }

    /// Time of the next call if there is no event.
    pub fn next_deadline(&self) -> Option<Duration> {
        let waiting = self.waiting.iter().map(|waiter| waiter.until);
        waiting.chain(self.giving_back.values().copied()).min()
    }
}

/// The metalinks with a loan that the switch refuses. It may still accept their promised rates.
pub fn refused_loans(planner: &Planner, reconciler: &Reconciler) -> BTreeSet<Mli> {
    let refused = reconciler.refused_entries().flat_map(|(key, _)| planner.metalinks_with(key));
    refused.filter(|mli| planner.local().loans.contains_key(mli)).collect()
}

/// The metalinks that the switch cannot be programmed for, and the reasons. Without borrowers, because their loan is
/// withdrawn first.
pub(crate) fn unprogrammable(planner: &Planner, reconciler: &Reconciler) -> BTreeMap<Mli, String> {
    let mut hopeless: BTreeMap<Mli, String> = planner.unfit().map(|(mli, why)| (mli, why.to_string())).collect();
    let borrows = |mli: &Mli| planner.local().loans.contains_key(mli);
    for (key, why) in reconciler.refused_entries() {
        for mli in planner.metalinks_with(key).into_iter().filter(|mli| !borrows(mli)) {
            hopeless
                .entry(mli)
                .or_insert_with(|| format!("the switch refuses an entry of {}: {why}", key.table_name()));
        }
    }
    hopeless
}
