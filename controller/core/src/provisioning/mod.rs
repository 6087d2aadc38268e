//! Provisioning: tracks granted metalinks until the switch has them, answers the callers that wait for that, and rolls
//! back claims that cannot be programmed.
//!
//! A *metalink* is a virtual link with a promised rate for a host on an access LAN, and its *MLI* identifies it at this
//! gateway. A *claim* is the request for one. The cluster grants a claim before any switch is asked, so the switch may
//! still refuse it:
//!
//! ```text
//! claimed ──▶ planned ──▶ written ──▶ programmed: waiting callers get success
//!               │            └─ permanently refused ─┐
//!               └─ not in the site configuration ────┴─▶ GiveMetalinkBack ──▶ gone: waiting callers get the reason
//! ```
//!
//! If the switch refuses only a change of the rate, the metalink keeps its previous rate. A *loan* is a rate that a
//! metalink may use beyond its promise (`lending/`). If the switch refuses a metalink with a loan, the loan is
//! withdrawn first.
//!
//! The controller's event loop calls [`Programming::rollbacks`] and [`Programming::answers`]. Both compare three
//! things: the replicated state (`Model`), the entries that the switch should have (`Planner`), and those that it has
//! accepted or refused (`Reconciler`). They do no IO. A restart loses nothing, because metalinks that cannot be
//! programmed are found again.

mod violations;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::attachment::NotProgrammed;
use crate::model::{Command, Metalink, MetalinkId, Mli, Model, Owner};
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
    /// The Raft log index of the claim, if known. The caller gets no answer until the plan has reached it, because the
    /// metalink would seem to be gone.
    pub applied: u64,
    /// The time after which the caller is dropped without an answer.
    pub until: Duration,
    /// The destination of the answer.
    pub who: W,
}

/// A rollback of a metalink, or of a change to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RolledBack {
    pub metalink: MetalinkId,
    /// The host that has the metalink, and the network to which it leads.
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
    retry_at: BTreeMap<MetalinkId, Duration>,
    /// The reasons of the latest rollbacks, the oldest first.
    reasons: VecDeque<RollbackReason>,
    /// Number of rollbacks since the controller started.
    rollback_count: u64,
}

/// The reason for a rollback.
#[derive(Debug)]
struct RollbackReason {
    metalink: MetalinkId,
    /// The rate that could not be programmed, in bit/s.
    rate: u64,
    /// The log index of the plan at that time.
    applied: u64,
    why: String,
}

impl<W> Default for Programming<W> {
    fn default() -> Self {
        Self { waiting: Vec::new(), retry_at: BTreeMap::new(), reasons: VecDeque::new(), rollback_count: 0 }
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

    /// The answer for a waiting caller; `None` while the switch may still get the metalink.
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
        let mut newest_first = self.reasons.iter().rev();
        let reason = newest_first.find(|reason| reason.metalink == waiter.metalink && reason.applied >= waiter.applied);
        let Some(metalink) = model.metalink(waiter.metalink) else {
            let why = reason.map_or("it was revoked, or its lease has ended", |reason| &reason.why);
            return Some(Err(NotProgrammed(why.into())));
        };
        // The metalink still exists, but a rollback has undone the rate that the caller waits for.
        if let Some(reason) = reason
            && metalink.rate != reason.rate
        {
            return Some(Err(NotProgrammed(reason.why.clone())));
        }

        let keys = planner.keys_of_metalink(waiter.metalink.mli);
        let is_programmed = !keys.is_empty() && reconciler.has_as_planned(plan, &keys);
        if is_programmed { Some(Ok(())) } else { None }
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
        let unprogrammable = unprogrammable(planner, reconciler);
        let gateway = planner.local().gateway;
        self.retry_at.retain(|id, _| id.gateway == gateway && unprogrammable.contains_key(&id.mli));
        let under_way = self.retry_at.values().filter(|retry_at| **retry_at > now.mono).count();

        let mut rollbacks = Vec::new();
        for (mli, why) in unprogrammable {
            if under_way + rollbacks.len() >= MAX_CONCURRENT_ROLLBACKS {
                break;
            }
            let id = MetalinkId { gateway, mli };
            let Some(metalink) = model.metalink(id) else { continue };
            match self.retry_at.get(&id) {
                Some(&retry_at) if retry_at > now.mono => continue,
                Some(_) => {}
                // Only the first proposal of a rollback is counted.
                None => self.rollback_count += 1,
            }
            self.retry_at.insert(id, now.mono + ROLLBACK_RETRY_INTERVAL);

            let rollback = rollback_of(metalink, why, now, planner, reconciler);
            let applied = planner.plan().applied();
            self.remember(RollbackReason { metalink: id, rate: metalink.rate, applied, why: rollback.why.clone() });
            rollbacks.push(rollback);
        }
        rollbacks
    }

    fn remember(&mut self, reason: RollbackReason) {
        if self.reasons.len() >= MAX_REASONS {
            self.reasons.pop_front();
        }
        self.reasons.push_back(reason);
    }

    /// Number of rollbacks since the controller started.
    pub fn rollback_count(&self) -> u64 {
        self.rollback_count
    }

    /// Time of the next call if there is no event.
    pub fn next_deadline(&self) -> Option<Duration> {
        let waiting = self.waiting.iter().map(|waiter| waiter.until);
        waiting.chain(self.retry_at.values().copied()).min()
    }
}

/// The rollback of a metalink. If the switch has the metalink with another rate, only the change of the rate is undone.
fn rollback_of(metalink: &Metalink, why: String, now: Now, planner: &Planner, reconciler: &Reconciler) -> RolledBack {
    let &Metalink { mli, request, rate, .. } = metalink;
    let in_switch = reconciler.rate_in_switch(planner.plan(), &planner.keys_of_metalink(mli));
    // If the switch has the requested rate, it refuses something else.
    let kept_rate = in_switch.filter(|held| *held != MeterRate::of_bits(rate)).map(|held| held.bits());

    let why = match kept_rate {
        Some(kept_rate) => format!("{why}; the metalink keeps its rate of {kept_rate} bit/s"),
        None => why,
    };
    let id = metalink.id();
    let command =
        Command::GiveMetalinkBack { at: now.unix_ms(), metalink: id, request, rate, held: kept_rate, why: why.clone() };
    RolledBack { metalink: id, owner: metalink.owner(), why, command }
}

/// The metalinks with a loan that the switch refuses. It may still accept their promised rates.
pub fn refused_loans(planner: &Planner, reconciler: &Reconciler) -> BTreeSet<Mli> {
    let refused = reconciler.refused_entries().flat_map(|(key, _)| planner.metalinks_with(key));
    refused.filter(|mli| planner.local().loans.contains_key(mli)).collect()
}

/// The metalinks that the switch cannot be programmed for, and the reasons. Without borrowers, because their loan is
/// withdrawn first.
pub(crate) fn unprogrammable(planner: &Planner, reconciler: &Reconciler) -> BTreeMap<Mli, String> {
    // These do not match the site's ports, or the switch has no room for their hosts.
    let without_entries = planner.unfit();
    let mut reasons: BTreeMap<Mli, String> = without_entries.map(|(mli, why)| (mli, why.to_string())).collect();
    let borrows = |mli: &Mli| planner.local().loans.contains_key(mli);
    for (key, why) in reconciler.refused_entries() {
        for mli in planner.metalinks_with(key).into_iter().filter(|mli| !borrows(mli)) {
            reasons.entry(mli).or_insert_with(|| format!("the switch refuses an entry of {}: {why}", key.table_name()));
        }
    }
    reasons
}
