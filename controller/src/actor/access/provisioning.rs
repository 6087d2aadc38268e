//! Provisioning: holds answers back until the switch has the table entries that they promise. `attachment` calls it in
//! each run of the actor.
//!
//! An *endpoint* is a host on an access LAN. A *metalink* is its link with a guaranteed rate, and a *claim* is the
//! command by which the cluster has reserved that rate. Frames name their metalink by a number, the *MLI*; the *control
//! MLI* carries the endpoints' requests to the gateway. The *plan* is the set of entries that the switch should have.
//!
//!  - An endpoint hears that it is attached only when the switch accepts its frames.
//!  - Whoever has claimed a metalink hears of it only when the switch has the metalink. If the switch refuses the
//!    entries, the claim is rolled back in the cluster.
//!
//! It also counts the switch's reports of endpoints that exceed their rates.

use std::time::Duration;

use dmux_p4rt::p4::v1::DigestList;
use dmux_tables::ViolationDigest;
use tokio::sync::oneshot;

use crate::actor::context::Context;
use crate::arp_icmp::Outgoing;
use crate::attachment::{NotProgrammed, PROGRAM_DEADLINE, Token};
use crate::events::ClusterEvent;
use crate::internal::model::{Endpoint, MetalinkId, Mli};
use crate::provisioning::{Programming, RolledBack, Violations, Waiter};
use crate::registration::Now;

/// Maximum number of pending replies. Further ones are dropped, and the endpoint attaches again.
const MAX_PENDING_ATTACH_REPLIES: usize = 1_024;

/// The recipient of a provisioning result.
#[derive(Debug)]
pub(crate) enum Caller {
    /// A caller of the operator API.
    Operator(oneshot::Sender<Result<(), NotProgrammed>>),
    /// The endpoint that claimed the metalink.
    Endpoint(Token),
}

/// A reply to an attached endpoint that waits for the endpoint's entries in the switch.
#[derive(Debug)]
struct PendingAttachReply {
    endpoint: Endpoint,
    frame: Outgoing,
    /// The time after which the reply is dropped.
    until: Duration,
}

/// Requests that wait until the switch has the entries of an endpoint or a metalink.
#[derive(Debug, Default)]
pub(crate) struct Provisioning {
    /// Replies that wait until the switch accepts the endpoint's frames on the control MLI.
    attach_replies: Vec<PendingAttachReply>,
    /// Callers that wait for a metalink, and claims that are rolled back.
    pub programming: Programming<Caller>,
    /// Endpoints that exceed their rate.
    pub violations: Violations,
    /// The plan, the switch or the replicated state has changed since replies and metalinks were checked.
    is_dirty: bool,
}

impl Provisioning {
    /// Notes that the switch, the plan or the replicated state has changed.
    pub fn mark_changed(&mut self) {
        self.is_dirty = true;
    }

    /// Sends the frame once the switch has the endpoint's entries.
    pub fn queue_attach_reply(&mut self, now: Duration, endpoint: Endpoint, frame: Outgoing) {
        if self.attach_replies.len() < MAX_PENDING_ATTACH_REPLIES {
            self.attach_replies.push(PendingAttachReply { endpoint, frame, until: now + PROGRAM_DEADLINE });
            self.is_dirty = true;
        }
    }

    /// Answers `who` once the switch has the metalink, which was claimed at log index `applied`.
    pub fn await_metalink(&mut self, now: Duration, metalink: MetalinkId, applied: u64, who: Caller) {
        let until = now + PROGRAM_DEADLINE;
        // If the queue is full, a caller of the API sees its channel close, and an endpoint tries again.
        let _ = self.programming.wait(Waiter { metalink, applied, until, who });
        self.is_dirty = true;
    }

    /// Sends the replies to endpoints whose entries have arrived. Returns whether the caller has to call
    /// [`Self::take_answers`] and [`Self::roll_back`], because something has changed or a deadline has passed.
    pub fn tick(&mut self, cx: &mut Context, now: Duration) -> bool {
        let has_changed = std::mem::take(&mut self.is_dirty);
        if has_changed {
            self.send_attach_replies(cx, now);
        }
        has_changed || self.programming.next_deadline().is_some_and(|due| due <= now)
    }

    fn send_attach_replies(&mut self, cx: &mut Context, now: Duration) {
        for reply in std::mem::take(&mut self.attach_replies) {
            let keys = cx.planner.keys_of_endpoint(&reply.endpoint);
            let is_programmed = !keys.is_empty() && cx.reconciler.has_as_planned(cx.planner.plan(), &keys);
            if is_programmed {
                cx.send(&reply.frame);
            } else if reply.until > now {
                self.attach_replies.push(reply);
            }
        }
    }

    /// Ends the wait of the callers whose metalink the switch has, or will not have, and returns them.
    pub fn take_answers(&mut self, cx: &Context, now: Duration) -> Vec<(Caller, Result<(), NotProgrammed>)> {
        cx.store.read(|replica| self.programming.answers(now, replica, &cx.planner, &cx.reconciler))
    }

    /// Rolls back claims that cannot be programmed.
    pub fn roll_back(&mut self, cx: &Context, now: Now) {
        let rolled_back = cx.store.read(|replica| {
            // Wait until the plan is up to date, because a later claim may have resolved the failure.
            if cx.planner.plan().applied() != replica.applied() {
                return Vec::new();
            }
            self.programming.rollbacks(now, replica, &cx.planner, &cx.reconciler)
        });
        for RolledBack { metalink, owner, why, command } in rolled_back {
            tracing::warn!(mli = metalink.mli.0, endpoint = %owner.endpoint, %why, "a metalink cannot be programmed: the claim is rolled back");
            cx.events.publish([ClusterEvent::GivenBack { metalink, endpoint: owner.endpoint, why }]);
            cx.propose_detached(command, "a claim could not be rolled back yet; retrying");
        }
    }

    /// Counts endpoints that exceed their rate. The switch reports each metalink at most once a second.
    pub fn on_violations(&mut self, cx: &Context, list: &DigestList) {
        for message in &list.data {
            match ViolationDigest::decode(message) {
                Ok(violation) => self.on_violation(cx, violation),
                Err(error) => tracing::debug!(%error, "a digest cannot be decoded"),
            }
        }
    }

    fn on_violation(&mut self, cx: &Context, ViolationDigest { cell, mli, port }: ViolationDigest) {
        // All endpoints send their requests on the same MLI, so there only the meter's cell shows the sender.
        let (metalink, endpoint) = if mli == dmux_tables::Mli::CONTROL {
            (None, cx.planner.endpoint_of_control_cell(cell))
        } else {
            let id = MetalinkId { gateway: cx.gateway(), mli: Mli(mli.get()) };
            (Some(id), cx.store.read(|replica| replica.metalink(id).map(|metalink| metalink.endpoint)))
        };
        // The entry may have been deleted since, or written by another P4Runtime client.
        let Some(endpoint) = endpoint.filter(|endpoint| endpoint.port == port.get()) else { return };

        let times = self.violations.count(endpoint, metalink);
        tracing::debug!(%endpoint, mli = mli.get(), times, "an endpoint exceeds its rate");
        cx.events.publish([ClusterEvent::Violation { metalink, endpoint, times }]);
    }
}
