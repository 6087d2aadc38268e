//! Lending of unused bandwidth between the metalinks of an access LAN. A *metalink* is the link of an endpoint (a host
//! on that LAN) with a promised rate, which a meter in the switch enforces. A *loan* raises that meter above the
//! promised rate. The actor calls `tick` in each run of its loop.
//!
//! The pure [`Lending`] calculates the loans once in each period. This module reads the switch's counters for it, and
//! applies the result:
//!
//! ```text
//!   tick ──▶ a task reads the counters ──▶ on_counted ──▶ new rates in the plan, and notices to the endpoints
//! ```

use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::client::Session;
use dmux_wire::GatewayId;
use tokio::sync::watch;

use super::attachment::EndpointAttachment;
use crate::actor::context::Context;
use crate::actor::inbox::Input;
use crate::internal::plan::Key;
use crate::lending::{ByteCounters, Lending, Loans};
use crate::provisioning;
use crate::registration::Now;
use crate::switch::counters;

/// Lends metalinks the bandwidth that others leave unused.
pub(crate) struct MetalinkLending {
    lending: Lending,
    /// The session with the switch, for reading counters; `None` without one.
    session: watch::Receiver<Option<Session>>,
}

impl MetalinkLending {
    pub fn new(gateway: GatewayId, session: watch::Receiver<Option<Session>>) -> Self {
        Self { lending: Lending::new(gateway), session }
    }

    /// The current loans.
    pub fn loans(&self) -> &Arc<Loans> {
        self.lending.loans()
    }

    /// Starts a reading of the counters when one is due. Returns when the next one is.
    pub fn tick(&mut self, cx: &mut Context, attachment: &mut EndpointAttachment, now: Now) -> Option<Duration> {
        if self.lending.next_period().is_some_and(|due| due <= now.mono) {
            let metalinks = cx.store.read(|replica| self.lending.start_period(now.mono, replica));
            if metalinks.is_empty() {
                // There is nothing to measure, but earlier loans may have ended.
                self.plan_loans(cx, attachment, now);
            } else {
                let keys = metalinks.iter().flat_map(|mli| cx.planner.keys_of_metalink(*mli));
                let counted_keys = keys.filter(|key| matches!(key, Key::MetalinkRx(_) | Key::MetalinkTx(_)));
                self.start_reading(cx, counted_keys.collect());
            }
        }
        self.lending.next_period()
    }

    /// Reads the counters of these entries in a task, whose result reaches [`Self::on_counted`].
    fn start_reading(&self, cx: &Context, keys: Vec<Key>) {
        let session = self.session.borrow().clone();
        let inputs = cx.inputs.clone();
        tokio::spawn(async move {
            let counted = match session {
                Some(session) => counters::count(&session, &keys).await.map_err(|error| error.to_string()),
                None => Err("it is not connected".into()),
            };
            // Fails only when the controller stops.
            let _ = inputs.send(Input::MetalinksCounted(counted)).await;
        });
    }

    /// Handles a reading of the counters.
    pub fn on_counted(
        &mut self,
        cx: &mut Context,
        attachment: &mut EndpointAttachment,
        now: Now,
        counted: Result<ByteCounters, String>,
    ) {
        if let Err(why) = &counted {
            tracing::debug!(%why, "the counters of metalinks cannot be read; loans stay unchanged");
        }
        cx.store.read(|replica| self.lending.end_period(now.mono, replica, counted.ok()));
        self.plan_loans(cx, attachment, now);
    }

    /// Revokes the loans whose raised rates the switch refuses. Otherwise it would seem to refuse the promised rate,
    /// and the whole metalink would be rolled back.
    pub fn revoke_refused(&mut self, cx: &mut Context, attachment: &mut EndpointAttachment, now: Now) {
        let refused = provisioning::refused_loans(&cx.planner, &cx.reconciler);
        if !refused.is_empty() {
            tracing::warn!(
                metalinks = refused.len(),
                "the switch refuses the raised rates of metalinks: their loans are revoked"
            );
            self.lending.refused(refused);
            self.plan_loans(cx, attachment, now);
        }
    }

    /// Plans the current loans and notifies the borrowers.
    fn plan_loans(&self, cx: &mut Context, attachment: &mut EndpointAttachment, now: Now) {
        let loans = self.lending.loans().clone();
        // While the plan shares the loans, any change of them makes a new allocation.
        let is_planned = Arc::ptr_eq(&loans, &cx.planner.local().loans);
        if is_planned {
            return;
        }
        cx.replan(|planner, _| planner.update_loans(loans.clone()));
        attachment.lend(cx, now, loans);
    }
}
