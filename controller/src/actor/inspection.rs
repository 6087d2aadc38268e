//! Read access to the actor's state machines, for simulated clusters and the operator API.
//!
//! The caller sends a function as an input. The actor runs it between two other inputs, so it sees a consistent state.

use std::fmt;

use crate::internal::plan::{Planner, Reconciler};
use crate::registration::Registrar;

/// Inspection of the actor's state, run between two inputs.
pub(crate) struct Inspection(Box<dyn FnOnce(ActorView<'_>) + Send>);

impl Inspection {
    /// Sends the result of `f` to `answer`.
    pub(crate) fn new<T: Send + 'static>(
        f: impl FnOnce(ActorView<'_>) -> T + Send + 'static,
        answer: tokio::sync::oneshot::Sender<T>,
    ) -> Self {
        Self(Box::new(move |view| {
            // The receiver may have been dropped.
            let _ = answer.send(f(view));
        }))
    }

    /// Called by the actor.
    pub(crate) fn run(self, view: ActorView<'_>) {
        (self.0)(view);
    }
}

impl fmt::Debug for Inspection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Inspection")
    }
}

/// State machines of the actor, for inspection.
#[derive(Debug, Clone, Copy)]
pub struct ActorView<'a> {
    /// Registration and keepalives of routers.
    pub registrar: &'a Registrar,
    /// The planned entries.
    pub planner: &'a Planner,
    /// The entries that the switch is believed to hold.
    pub reconciler: &'a Reconciler,
}
