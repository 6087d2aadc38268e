//! The path that the plan gives a packet, for `dmux explain`.
//!
//! The operator API follows the packet through the tables of the real switch, and sends a [`PathQuestion`] to the
//! actor. The actor follows the same packet through the planned entries, so that the API can show where the two differ.
//! A [`Walk`] is such a series of table lookups.
//!
//! The *plan* is the set of entries that the switch should have. A *metalink* is the link of a host on an access LAN,
//! with a guaranteed rate. A *draining* router keeps only the clients that the switch has already seen.

use tokio::sync::oneshot;

use crate::internal::explain::{self, Hop, Ingress, Lookup, Presence, Question, Walk};
use crate::internal::model::Mli;
use crate::internal::plan::{Entry, Planner, Reconciler, State};
use crate::selection::{Choice, LocalState};

/// The path of a packet.
#[derive(Debug)]
pub(crate) struct PacketPath {
    /// The lookups of the packet itself.
    pub(crate) there: Walk,
    /// The path of the answer, if the packet comes by a metalink.
    pub(crate) back: Option<Walk>,
}

impl PacketPath {
    /// The lookups of both directions.
    pub(crate) fn hops(&self) -> impl Iterator<Item = &Hop> {
        self.there.hops().iter().chain(self.back.iter().flat_map(Walk::hops))
    }
}

/// A request to explain a packet's path.
#[derive(Debug)]
pub(crate) struct PathQuestion {
    /// The packet, and where it enters.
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
    /// This controller's observations.
    pub(crate) local: LocalState,
    /// The gateway and routers that are selected for the packet's destination.
    pub(crate) choice: Option<Choice>,
    /// The choice that replaces `choice` if it fails.
    pub(crate) backup: Option<Choice>,
    pub(crate) planned: PacketPath,
    /// The planned entry for each of [`PathQuestion::lookups`].
    pub(crate) planned_entries: Vec<Option<Entry>>,
    /// Reason why the switch may lack the metalink, if the question is about one.
    pub(crate) not_programmed: Option<String>,
    /// The log index that the plan includes.
    pub(crate) applied: u64,
    /// Whether the switch has the plan.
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
        let path = PlannedPath {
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
        let _ = self.answer.send(path);
    }
}
