//! A background task that periodically counts the flows of anycast group members, for `dmux get members` and the
//! metrics.
//!
//! A member is a server behind a load-balanced address. The switch keeps each flow to one in a cell, which is one index
//! of its registers, with an expiry by the switch's own clock. The task reads the used cells, lets a `FlowCensus`
//! compare them with the last reading, and sends the counts to the actor, the controller's central task, which keeps
//! the statistics. The comparison shows which flows are new.

use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::client::Session;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::actor::groups::membership::Membership;
use crate::actor::inbox::Input;
use crate::api::backend;
use crate::api::services::GroupsService;
use crate::internal::census::{FlowCensus, FlowCounts, INTERVAL, UsedCells};
use crate::switch::flow_cells;

/// Number of intervals that the task waits after a switch has refused to show its flows, as BMv2 does.
const INTERVALS_AFTER_REFUSAL: u32 = 6;

/// Maximum flows that are counted on the runtime's thread. Counting more there would delay the probes that the actor
/// sends to other gateways.
const MAX_INLINE_FLOWS: usize = 10_000;

/// Counts one reading. `now` is the time since the task began, and `clock_us` the switch's time. `None` if the thread
/// fails.
async fn count_flows(census: &mut FlowCensus, now: Duration, clock_us: u64, used: UsedCells) -> Option<FlowCounts> {
    if used.cells.len() <= MAX_INLINE_FLOWS {
        return Some(census.count(now, clock_us, &used));
    }

    // The other thread takes the census, and hands it back.
    let mut moved = std::mem::take(census);
    let counting = tokio::task::spawn_blocking(move || {
        let counts = moved.count(now, clock_us, &used);
        (counts, moved)
    });
    let (counts, returned) = counting.await.ok()?;
    *census = returned;
    Some(counts)
}

/// The task that reads the switch's flow cells.
pub(crate) struct FlowCensusTask {
    session: watch::Receiver<Option<Session>>,
    inputs: mpsc::Sender<Input>,
}

impl FlowCensusTask {
    pub(crate) fn new(service: &GroupsService) -> Self {
        Self { session: service.session.clone(), inputs: service.inputs.clone() }
    }

    /// Runs until the controller stops. Without members at this gateway, the switch is not read.
    pub(crate) async fn run(self) {
        self.report_kept_flows().await;

        let began = Instant::now();
        let mut census = FlowCensus::default();
        let mut pause = INTERVAL;
        let mut actor_has_counts = false;
        loop {
            tokio::time::sleep(pause).await;
            pause = INTERVAL;

            // The actor returns a clock only if there is something to count.
            let clock = backend::ask_actor(&self.inputs, |reply| Input::Membership(Membership::FlowClock(reply))).await;
            let Ok(clock) = clock else { return };
            let session = self.session.borrow().clone();

            let mut counts = None;
            if let (Some(clock), Some(session)) = (clock, session) {
                match flow_cells::read(&session, || clock.now_us()).await {
                    Ok(used) => {
                        counts = count_flows(&mut census, began.elapsed(), clock.now_us(), used).await.map(Arc::new)
                    }
                    Err(why) => {
                        tracing::debug!(%why, "the switch does not show the flows of group members");
                        if why.is_lasting() {
                            pause = INTERVAL * INTERVALS_AFTER_REFUSAL;
                        }
                    }
                }
            }
            if counts.is_none() {
                // After a gap, the last census does not show which flows are new.
                census = FlowCensus::default();
            }

            // The lack of counts is reported once, so that the actor drops the old ones.
            let is_news = counts.is_some() || actor_has_counts;
            actor_has_counts = counts.is_some();
            if is_news && !self.report(counts).await {
                return;
            }
        }
    }

    /// Once at the start: tells the actor which flows a restarted switch has kept, if the actor needs that.
    async fn report_kept_flows(&self) {
        let (reply, is_needed) = oneshot::channel();
        if self.inputs.send(Input::Membership(Membership::CanReadFlows(reply))).await.is_err() {
            return;
        }
        if is_needed.await != Ok(true) {
            return;
        }

        let session = self.session.borrow().clone();
        // Without a result, the actor gives up after a while.
        let Some(session) = session else { return };
        let kept = match flow_cells::read_all(&session).await {
            Ok(kept) => kept,
            // A switch that cannot show its flows, such as an old BMv2, keeps none either.
            Err(why) if why.is_lasting() => UsedCells::default(),
            Err(why) => return tracing::warn!(%why, "the flows that the switch has kept cannot be read"),
        };
        // Fails only when the controller stops.
        let _ = self.inputs.send(Input::Membership(Membership::FlowsKept(kept))).await;
    }

    /// Passes the counts on. Returns whether the controller still runs.
    async fn report(&self, counts: Option<Arc<FlowCounts>>) -> bool {
        self.inputs.send(Input::Membership(Membership::FlowsCounted(counts))).await.is_ok()
    }
}
