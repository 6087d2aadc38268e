//! Explanation of a packet's path from the plan, for the operator API.

use tokio::sync::oneshot;

use crate::internal::explain::{self, Hop, Ingress, Lookup, Presence, Question, Walk};
use crate::internal::plan::{Entry, Planner, Reconciler, State};
use crate::model::Mli;
use crate::selection::{Choice, LocalState};

/// The path of a packet.
#[derive(Debug)]
pub(crate) struct PacketPath {
    pub(crate) there: Walk,
    /// The path of the answer, if the packet comes by a metalink.
    pub(crate) back: Option<Walk>,
}

impl PacketPath {
    pub(crate) fn hops(&self) -> impl Iterator<Item = &Hop> {
        self.there.hops().iter().chain(self.back.iter().flat_map(Walk::hops))
    }
}

/// A request to explain a packet's path.
#[derive(Debug)]
pub(crate) struct PathQuestion {
    pub(crate) question: Question,
    /// Whether the switch has seen the client at a draining router.
    pub(crate) presence: Presence,
    /// Table lookups for which the switch was read.
    pub(crate) lookups: Vec<Lookup>,
    pub(crate) answer: oneshot::Sender<PlannedPath>,
}

/// The actor's answer: a consistent view of its plan and of the inputs of that plan.
#[derive(Debug)]
pub(crate) struct PlannedPath {
    pub(crate) local: LocalState,
    pub(crate) choice: Option<Choice>,
    /// The choice that replaces `choice` if it fails.
    pub(crate) backup: Option<Choice>,
    pub(crate) planned: PacketPath,
    /// The planned entry for each of [`PathQuestion::lookups`].
    pub(crate) planned_entries: Vec<Option<Entry>>,
    /// Reason why the switch may lack the metalink, if the question is about one.
    pub(crate) not_programmed: Option<String>,
    pub(crate) applied: u64,
    pub(crate) switch: State,
}

impl PathQuestion {
    /// Answers from the planner. Costs a few map lookups.
    pub(crate) fn answer(self, planner: &Planner, reconciler: &Reconciler) {
        let plan = planner.plan();
        let entry = |key: &_| plan.table_entries().get(key).copied();
        let there = Walk::through(self.question, self.presence, entry);
        let back = there.back().map(|back| back.finish(self.presence, entry));
        let not_programmed = match self.question.way {
            Ingress::Metalink(metaframe) => explain::not_programmed(planner, reconciler, Mli(metaframe.mli.get())),
            Ingress::Outside | Ingress::Controller => None,
        };
        let chosen = planner.selection().chosen(self.question.destination);
        let decision = PlannedPath {
            local: planner.local().clone(),
            choice: chosen.map(|chosen| chosen.choice.clone()),
            backup: chosen.and_then(|chosen| chosen.backup.clone()),
            planned: PacketPath { there, back },
            planned_entries: self.lookups.iter().map(|lookup| lookup.best(entry)).collect(),
            not_programmed,
            applied: plan.applied(),
            switch: reconciler.status().state,
        };
        // The receiver may have been dropped.
        let _ = self.answer.send(decision);
    }
}
