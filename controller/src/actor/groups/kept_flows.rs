//! The start of a controller whose switch has restarted as well, and has kept its flows but no table entries. A *flow*
//! is the switch's record of which member (backend server) of an anycast group has a client's connection. The aim is
//! that these connections survive the restart.
//!
//! The controller knows no members until they renew their leases, and the switch would end the flows of each member
//! that lacks an entry. So the groups stay out of the switch until the flows are read. The members that the flows name
//! are restored as *silent* ones (as if their leases had run out), which keep their flows for the usual time. The
//! gateway announces its prefixes when it also knows the members at other gateways.
//!
//! ```text
//!   Starting ──the switch has no groups──▶ Reading ──▶ Restored ──▶ AwaitingGateways ──▶ Ready
//! ```
//!
//! A switch that cannot keep flows begins at `AwaitingGateways`, and one that still has its groups at `Ready`.

use std::time::Duration;

use tokio::sync::oneshot;

use crate::actor::context::Context;
use crate::internal::census::{KeptRecords, UsedCells};

/// Maximum time for reading the flows.
const READ_WITHIN: Duration = Duration::from_secs(6);
/// Maximum wait for other gateways. Those that have just started, too, answer later.
const MAX_WAIT_FOR_GATEWAYS: Duration = Duration::from_secs(2);
/// Time in which the last entries reach the switch, and the packets that it has punted without them reach the
/// controller.
const SETTLING_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
enum State {
    /// The switch's entries have not been read.
    #[default]
    Starting,
    /// The same, and the task that can read flows waits to hear whether it has to.
    StartingWithReader(oneshot::Sender<bool>),
    /// The flows are being read, at most `until` that time.
    Reading {
        /// The flows, until the switch's clock is known and shows which of them have expired.
        flows_read: Option<UsedCells>,
        until: Duration,
    },
    /// The members and gateways of the flows are on their way into the plan.
    Restored,
    /// The groups are planned. The other gateways have `until` that time to report their members.
    AwaitingGateways {
        until: Duration,
    },
    Ready,
}

/// The progress of that start. `members` drives it; a task of the operator API reads the flows.
#[derive(Debug, Default)]
pub(crate) struct KeptFlows {
    state: State,
    /// The time since which the switch has had a whole plan, with its groups. `None` while it has not.
    complete_since: Option<Duration>,
}

impl KeptFlows {
    /// A task offers to read the flows, and waits for `is_needed`.
    pub fn on_reader(&mut self, is_needed: oneshot::Sender<bool>) {
        match self.state {
            State::Starting => self.state = State::StartingWithReader(is_needed),
            // The task may have ended.
            _ => drop(is_needed.send(false)),
        }
    }

    /// Handles the first reading of the switch's entries.
    pub fn on_entries(&mut self, cx: &mut Context, now: Duration, has_groups: bool) {
        let has_lost_groups = !has_groups && cx.known_state.read(|model| model.has_groups());
        let state_without_flows =
            if has_lost_groups { State::AwaitingGateways { until: now + MAX_WAIT_FOR_GATEWAYS } } else { State::Ready };
        let before = std::mem::replace(&mut self.state, state_without_flows);
        let State::StartingWithReader(reader) = before else { return };

        let may_have_kept_flows = has_lost_groups && cx.switch_keeps_flows;
        let is_reader_alive = reader.send(may_have_kept_flows).is_ok();
        if is_reader_alive && may_have_kept_flows {
            self.state = State::Reading { flows_read: None, until: now + READ_WITHIN };
            let is_withheld = true;
            cx.replan(|planner, model| planner.withhold_groups(model, is_withheld));
        }
    }

    /// Handles the switch's flows.
    pub fn on_flows(&mut self, flows: UsedCells) {
        if let State::Reading { flows_read, .. } = &mut self.state {
            *flows_read = Some(flows);
        }
    }

    /// Returns the members and gateways of the flows, once. The caller restores them before the next
    /// [`tick`](Self::tick).
    pub fn take_records(&mut self, cx: &Context, now: Duration) -> Option<KeptRecords> {
        let State::Reading { flows_read, until } = &self.state else { return None };
        let can_judge_expiry =
            flows_read.as_ref().is_some_and(|flows| flows.cells.is_empty() || cx.switch_clock.is_some());
        if !can_judge_expiry && now < *until {
            return None;
        }

        let clock_us = cx.switch_clock.map(|clock| clock.now_us());
        let records = match flows_read {
            Some(flows) => cx.known_state.read(|model| flows.records(model, clock_us)),
            None => KeptRecords::default(),
        };
        if !records.members.is_empty() {
            tracing::info!(members = records.members.len(), "the switch has kept flows, so their members are restored");
        }
        self.state = State::Restored;
        Some(records)
    }

    /// Whether the groups are kept out of the switch, because its flows are not read yet.
    pub fn is_reading(&self) -> bool {
        matches!(self.state, State::Reading { .. })
    }

    /// Whether the plan has what the clients of groups need.
    pub fn is_ready(&self) -> bool {
        matches!(self.state, State::Ready)
    }

    /// The time of the next [`tick`](Self::tick).
    pub fn deadline(&self) -> Option<Duration> {
        match self.state {
            State::Reading { until, .. } | State::AwaitingGateways { until } => Some(until),
            State::Starting | State::StartingWithReader(_) | State::Restored | State::Ready => None,
        }
    }

    /// Whether a packet that nothing in the switch receives has really no receiver. Before that, the switch may only
    /// lack the entries for a flow that it has kept, and a reset would end that flow.
    pub fn may_refuse_packets(&self, cx: &Context, now: Duration) -> bool {
        cx.reconciler.is_fully_programmed() && self.complete_since.is_some_and(|since| now >= since + SETTLING_TIME)
    }

    /// Takes the steps after the restoration. `has_heard_gateways` says whether the plan has the members that other
    /// gateways have reported.
    pub fn tick(&mut self, cx: &mut Context, has_heard_gateways: bool, now: Duration) {
        match self.state {
            State::Restored => {
                let is_withheld = false;
                cx.replan(|planner, model| planner.withhold_groups(model, is_withheld));
                self.state = State::AwaitingGateways { until: now + MAX_WAIT_FOR_GATEWAYS };
            }
            State::AwaitingGateways { until } if has_heard_gateways || now >= until => self.state = State::Ready,
            _ => {}
        }

        if cx.reconciler.is_fully_programmed() && self.is_ready() {
            self.complete_since.get_or_insert(now);
        } else {
            self.complete_since = None;
        }
    }
}
