//! The start of a controller whose switch has restarted as well, and has kept its flows but no entries.
//!
//! Nobody knows the members until they renew their leases, and the switch would end the flows of each member that lacks an
//! entry. So the groups stay out of the switch, and their clients' packets are lost, until those members are back.
//!
//! ```text
//!   the switch has no groups ──▶ Reading ──▶ Awaiting the members that the flows name ──▶ Over
//! ```

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_tables::internal::MemberKey;
use tokio::sync::oneshot;

use crate::actor::context::Context;
use crate::groups::{Cell, tunnel_number};
use crate::internal::census::UsedCells;
use crate::model::GroupAddress;

/// Maximum wait. A member with direct return needs several requests to join a gateway that does not know it.
const MAX_WAIT: Duration = Duration::from_secs(6);
/// Time in which the last entries reach the switch, and the packets that it has punted without them reach the controller.
const SETTLES_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
enum State {
    /// The switch's entries have not been read.
    #[default]
    Starting,
    /// The same, and the task that can read flows waits to hear whether it has to.
    StartingWithReader(oneshot::Sender<bool>),
    Reading {
        until: Duration,
    },
    Awaiting {
        members: BTreeSet<MemberKey>,
        /// The flows, until the switch's clock is known and shows which of them have expired.
        undated: Option<UsedCells>,
        until: Duration,
    },
    Over,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeptWay {
    NotReadYet,
    /// No flow waits for the server.
    None,
    Direct,
    Translated,
}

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
        let State::StartingWithReader(reader) = std::mem::replace(&mut self.state, State::Over) else { return };
        let may_have_kept_flows = !has_groups && cx.has_flows && cx.state.read(|model| model.has_groups());
        if reader.send(may_have_kept_flows).is_ok() && may_have_kept_flows {
            self.state = State::Reading { until: now + MAX_WAIT };
            cx.replan(|planner, model| planner.withhold_groups(model, true));
        }
    }

    /// Handles the switch's flows, which lead to members and to other gateways.
    pub fn on_flows(&mut self, flows: UsedCells) {
        if let State::Reading { until } = self.state {
            let members = flows.members(None);
            if !members.is_empty() {
                tracing::info!(members = members.len(), "the switch has kept flows, so groups wait for their members");
            }
            self.state = State::Awaiting { members, undated: Some(flows), until };
        }
    }

    /// How the kept flows reach a server.
    pub(super) fn way_to(&self, group: GroupAddress, server: SocketAddrV4) -> KeptWay {
        let members = match &self.state {
            State::Reading { .. } => return KeptWay::NotReadYet,
            State::Awaiting { members, .. } => members,
            State::Starting | State::StartingWithReader(_) | State::Over => return KeptWay::None,
        };
        let key = |dst_port| MemberKey { dst: *server.ip(), dst_port, group: Cell::group_number(group) };
        if members.contains(&key(tunnel_number(group))) {
            KeptWay::Direct
        } else if members.contains(&key(server.port())) {
            KeptWay::Translated
        } else {
            KeptWay::None
        }
    }

    /// The end of the wait, while there is one.
    pub fn deadline(&self) -> Option<Duration> {
        match self.state {
            State::Reading { until } | State::Awaiting { until, .. } => Some(until),
            State::Starting | State::StartingWithReader(_) | State::Over => None,
        }
    }

    /// Whether a packet that nothing in the switch receives has really no receiver. Before that, the switch may only lack the
    /// entries for a flow that it has kept, and a reset would end that flow.
    pub fn may_refuse_packets(&self, cx: &Context, now: Duration) -> bool {
        cx.reconciler.is_fully_programmed() && self.complete_since.is_some_and(|since| now >= since + SETTLES_WITHIN)
    }

    /// Returns whether the wait has just ended.
    pub fn tick(&mut self, cx: &mut Context, now: Duration) -> bool {
        let has_ended = self.end_wait_if_due(cx, now);
        if cx.reconciler.is_fully_programmed() && self.deadline().is_none() {
            self.complete_since.get_or_insert(now);
        } else {
            self.complete_since = None;
        }
        has_ended
    }

    fn end_wait_if_due(&mut self, cx: &mut Context, now: Duration) -> bool {
        let Some(until) = self.deadline() else { return false };
        let mut are_all_back = false;
        if let State::Awaiting { members, undated, .. } = &mut self.state {
            if let Some(clock) = cx.switch_clock
                && let Some(flows) = undated.take()
            {
                *members = flows.members(Some(clock.now_us()));
            }

            let planned = cx.planner.plan().table_entries();
            members.retain(|member| !planned.contains_key(&(*member).into()));
            are_all_back = members.is_empty();
        }
        if !are_all_back && now < until {
            return false;
        }

        if let State::Awaiting { members, .. } = &self.state {
            tracing::info!(missing = members.len(), "groups take clients now, and the flows of missing members end");
        }
        self.state = State::Over;
        cx.replan(|planner, model| planner.withhold_groups(model, false));
        true
    }
}
