//! Connects the reconciler to the task that has the P4Runtime session. The *reconciler* is a state machine without IO,
//! which makes the switch match the *plan* (the entries that it should have). It asks for reads and writes as
//! *actions*, and gets their outcomes as *events*. The actor calls `tick` in each run of its loop, and `admit_event`
//! for each event.
//!
//! ```text
//!   reconciler ──tick──▶ an action ──▶ session task ──▶ an event ──admit_event──▶ reconciler
//! ```
//!
//! Each session has the next *generation* number. Actions and events carry it, so that the answer of a lost session is
//! not taken for one of the present session.

use std::time::Duration;

use tokio::sync::mpsc;

use crate::actor::context::Context;
use crate::internal::plan::{Action, Event, ReadBack};
use crate::switch::session::SwitchAction;

/// The session with the switch, as the reconciler sees it.
#[derive(Debug)]
pub(crate) struct Reconciliation {
    /// The session to which answers belong.
    generation: u64,
    /// Actions for the switch task.
    actions: mpsc::Sender<SwitchAction>,
    /// The entries that the switch had when this controller started have been adopted.
    has_adopted_entries: bool,
}

impl Reconciliation {
    pub fn new(actions: mpsc::Sender<SwitchAction>) -> Self {
        Self { generation: 0, actions, has_adopted_entries: false }
    }

    /// Whether an event belongs to the present session. A new session replaces the present one.
    pub fn admit_event(&mut self, cx: &mut Context, generation: u64, event: &Event) -> bool {
        match event {
            Event::Connected => {
                tracing::info!(switch = cx.config.switch.p4runtime, "primary controller of the switch");
            }
            Event::Disconnected { why } => {
                // Only the loss of the present session, or a failure of the first one, is logged; not each new attempt.
                let is_present_session = self.generation == generation;
                let is_first_attempt = self.generation == 0;
                if is_present_session || is_first_attempt {
                    tracing::warn!(switch = cx.config.switch.p4runtime, %why, "not in control of the switch");
                }
            }
            _ => return generation == self.generation,
        }

        self.generation = generation;
        // It may be another switch, or one that has restarted.
        cx.switch_clock = None;
        true
    }

    /// The switch's entries, if the event is the first complete reading since this controller started. The actor
    /// restores from them what the previous process knew.
    pub fn take_entries_to_adopt<'a>(&mut self, event: &'a Event) -> Option<&'a ReadBack> {
        match event {
            Event::ReadBack(Ok(read)) if !self.has_adopted_entries => {
                self.has_adopted_entries = true;
                Some(read)
            }
            _ => None,
        }
    }

    /// Passes the next action, if there is one, to the switch task. Returns when to call again.
    pub fn tick(&mut self, cx: &mut Context, now: Duration) -> Option<Duration> {
        let action = match cx.reconciler.next_action(now, cx.planner.plan()) {
            Action::Wait { until } => return until,
            action => SwitchAction { generation: self.generation, action },
        };
        if self.actions.try_send(action).is_err() {
            // The reconciler has few actions in flight, so the queue has room unless the task has ended.
            let why = "the switch session accepts no actions".to_owned();
            cx.reconciler.handle(now, cx.planner.plan(), Event::Disconnected { why });
        }
        None
    }
}
