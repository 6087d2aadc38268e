//! Publishes the actor's state as a [`Snapshot`] in a watch channel, so that the operator API and the metrics can read
//! it without waiting for the actor.
//!
//! The actor writes the public fields of [`StatusPublisher`] as things happen, and calls `publish` after each run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dmux_api::v1::{EndpointCount, TableUse};
use dmux_wire::GatewayId;
use dmux_wire::control::RefusalCode;
use tokio::sync::watch;
use tokio::time::Instant;

use super::access::attachment::EndpointAttachment;
use super::context::Context;
use super::inbox::Snapshot;
use crate::attachment::Counts;
use crate::events::ClusterEvent;
use crate::internal::plan::{State, Status};
use crate::internal::statistics::GroupStatistics;
use crate::probing::{PeerView, Prober};
use crate::switch::io;

/// Minimum interval between copies of the results of the probes to other gateways.
const PROBE_RESULTS_INTERVAL: Duration = Duration::from_millis(200);

/// Publishes a [`Snapshot`] after each run of the state machines. Parts that are expensive to make are kept until they
/// change.
#[derive(Debug)]
pub(super) struct StatusPublisher {
    snapshot: watch::Sender<Snapshot>,
    /// Number of routers that this gateway has accepted without a quorum.
    pub provisional: usize,
    /// Packet-ins since the start.
    pub packet_ins: u64,
    /// Those of them with a wrong checksum.
    pub bad_checksums: u64,
    pub last_bad_checksum: Option<Instant>,
    /// Usage of the switch's tables.
    tables: Vec<TableUse>,
    /// The switch was written or read since `tables` was made.
    pub table_use_dirty: bool,
    /// The results of the probes, for each other gateway.
    probe_results: Arc<BTreeMap<GatewayId, PeerView>>,
    /// The earliest time of the next copy of `probe_results`.
    next_probe_results: Duration,
    /// Counts of answers to endpoints (hosts on an access LAN).
    endpoints: Arc<Vec<EndpointCount>>,
    /// The counts from which `endpoints` was made.
    published_counts: Counts,
    /// Figures about anycast groups with members here.
    pub groups: Arc<GroupStatistics>,
    /// The last published state of the switch.
    published_switch_state: State,
}

impl StatusPublisher {
    pub fn new(switch: Status) -> Self {
        Self {
            snapshot: watch::channel(Snapshot::new(switch)).0,
            provisional: 0,
            packet_ins: 0,
            bad_checksums: 0,
            last_bad_checksum: None,
            tables: Vec::new(),
            table_use_dirty: true,
            probe_results: Arc::default(),
            next_probe_results: Duration::ZERO,
            endpoints: Arc::default(),
            published_counts: Counts::default(),
            groups: Arc::default(),
            published_switch_state: State::Disconnected,
        }
    }

    /// Receiver of the snapshots.
    pub fn subscribe(&self) -> watch::Receiver<Snapshot> {
        self.snapshot.subscribe()
    }

    /// Publishes the present state.
    pub fn publish(&mut self, cx: &Context, attachment: &EndpointAttachment, prober: &Prober, now: Duration) {
        if std::mem::take(&mut self.table_use_dirty) {
            self.tables = io::table_use(cx.reconciler.table_use(), &cx.table_sizes);
        }
        if now >= self.next_probe_results {
            self.next_probe_results = now + PROBE_RESULTS_INTERVAL;
            self.probe_results = Arc::new(prober.view());
        }
        // Publish at once, because the next call may be much later.
        if *attachment.endpoints.counts() != self.published_counts {
            self.published_counts = attachment.endpoints.counts().clone();
            self.endpoints = Arc::new(answer_counts(&self.published_counts));
        }

        let plan = cx.planner.plan();
        let provisioning = &attachment.provisioning;
        let silent_since = cx.switch.silent_since();
        let switch = self.report_switch_status(cx, silent_since.is_some());
        self.snapshot.send_replace(Snapshot {
            switch,
            planned: plan.table_entries().len(),
            applied: plan.applied(),
            peers: self.probe_results.clone(),
            tables: self.tables.clone(),
            provisional: self.provisional,
            packet_ins: self.packet_ins,
            bad_checksums: self.bad_checksums,
            last_bad_checksum: self.last_bad_checksum,
            packet_outs: cx.packet_outs,
            attached: attachment.endpoints.len(),
            endpoints: self.endpoints.clone(),
            violations: provisioning.violations.at_ports().clone(),
            violators: provisioning.violations.violators(),
            given_back: provisioning.programming.rollback_count(),
            groups: self.groups.clone(),
            switch_clock: cx.switch_clock,
            silent_since,
        });
    }

    /// Logs and publishes the changes of the switch's status, and returns it. A switch `is_silent` while it is
    /// connected but answers no calls.
    fn report_switch_status(&mut self, cx: &Context, is_silent: bool) -> Status {
        let mut switch = cx.reconciler.status();
        if is_silent {
            // The reconciler's last state would hide the cause.
            switch.state = State::Disconnected;
            switch.detail = "the process hangs or is stopped: its connection is open, and calls get no answer".into();
        }

        let was_silent = self.snapshot.borrow().silent_since.is_some();
        if is_silent && !was_silent {
            tracing::warn!(switch = cx.config.switch.p4runtime, "the switch hangs: {}", switch.detail);
        } else if was_silent && !is_silent {
            tracing::info!(switch = cx.config.switch.p4runtime, "the switch answers again");
        }

        let before = std::mem::replace(&mut self.published_switch_state, switch.state);
        if before != switch.state {
            cx.events.publish([ClusterEvent::Switch { before, now: switch.state, detail: switch.detail.clone() }]);
        }
        switch
    }
}

/// Counts of answers to endpoints, for the operator API.
fn answer_counts(counts: &Counts) -> Vec<EndpointCount> {
    let mut rows = Vec::new();
    for (what, count) in [("offer", counts.offers), ("attached", counts.attached), ("connected", counts.connected)] {
        if count > 0 {
            rows.push(EndpointCount { what: what.to_owned(), count });
        }
    }
    for (&code, &count) in &counts.refused {
        let name = RefusalCode::try_from(code).unwrap_or_default().as_str_name().trim_start_matches("REFUSAL_CODE_");
        rows.push(EndpointCount { what: format!("refused {name}"), count });
    }
    for (reason, &count) in &counts.dropped {
        rows.push(EndpointCount { what: format!("dropped {reason}"), count });
    }
    rows
}
