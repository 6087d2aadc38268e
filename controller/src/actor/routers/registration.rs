//! Registration of protocol routers: the daemons to which the switch tunnels the packets of clients. They send
//! datagrams through the switch, or call the gRPC service `Registry`. Members (backend servers) of anycast groups join
//! by the same datagrams.
//!
//! The pure [`Registrar`] decides. This module gives it the actor's inputs, and performs the [`Effect`]s that it
//! returns:
//!
//! ```text
//!   datagram, call, timeout ──▶ Registrar ──┬─▶ an answer to the router
//!                                  ▲        ├─▶ a member's request ──▶ AnycastGroups
//!                                  │        └─▶ a proposal ──▶ the cluster, or without a quorum `provisional`
//!                                  └───────────── its outcome ◀──┘
//! ```
//!
//! Without a quorum, a registration becomes *provisional*: this gateway serves the router at once, and has the cluster
//! record it later. A [`Token`] identifies the request to which the outcome of a proposal belongs.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_wire::control::{Kind, RefusalCode};
use tokio::sync::oneshot;

use super::provisional::ProvisionalRegistrations;
use crate::actor::context::Context;
use crate::actor::groups::members::AnycastGroups;
use crate::actor::inbox::{Input, answer};
use crate::events::ClusterEvent;
use crate::internal::model::table_sizes::TableSizes;
use crate::internal::model::{Command, Reply};
use crate::internal::{Ipv6View, Refused};
use crate::registration::{
    CallId, Effect, Level, MemberRequest, Now, ProposalFailed, Registrar, RegistrarConfig, Token,
};
use crate::switch::packets;

/// Maximum number of pending calls of the `Registry` service. Each waits for at most one proposal.
const MAX_CALLS: usize = 1024;

/// Executes requests of routers. `groups` handles those of group members.
pub(crate) struct RouterRegistration {
    /// Sessions and keepalives of routers.
    pub registrar: Registrar,
    pub provisional: ProvisionalRegistrations,
    /// The smallest tables among the cluster's switches. A registration must fit all of them.
    pub smallest_tables: TableSizes,
    /// Pending calls of the `Registry` service.
    calls: BTreeMap<CallId, oneshot::Sender<Kind>>,
    last_call: u64,
}

impl RouterRegistration {
    pub fn new(config: RegistrarConfig) -> Self {
        let mut registrar = Registrar::new(config);
        // `propose` adds each router's CA to its registration, and the registrar relies on that from now on.
        registrar.record_authorities();
        Self {
            registrar,
            provisional: ProvisionalRegistrations::default(),
            smallest_tables: TableSizes::UNLIMITED,
            calls: BTreeMap::new(),
            last_call: 0,
        }
    }

    /// Handles a control message that was sent by `from` to `to`.
    pub fn on_message(
        &mut self,
        cx: &mut Context,
        groups: &mut AnycastGroups,
        now: Now,
        from: SocketAddrV4,
        to: SocketAddrV4,
        message: &[u8],
    ) {
        // Answers to routers depend on the rates of metalinks (links of LAN hosts), which loans may have raised.
        self.registrar.set_meters(cx.planner.local().loans.clone(), cx.meter_overhead);
        let effects = cx.known_state.read(|model| self.registrar.handle(now, model, from, to, message));
        self.perform(cx, groups, effects);
    }

    /// Handles a call of the `Registry` service.
    pub fn on_call(
        &mut self,
        cx: &mut Context,
        groups: &mut AnycastGroups,
        now: Now,
        kind: &Kind,
        reply: oneshot::Sender<Kind>,
    ) {
        if !cx.owns_gateway() {
            let text = "this controller has no gateway at present, according to its log; use another controller";
            answer(reply, Refused::retry(RefusalCode::ClusterUnavailable, text).to_router());
            return;
        }
        if self.calls.len() >= MAX_CALLS {
            // Dropping `reply` ends the call with an error.
            return;
        }

        self.last_call += 1;
        let call = CallId(self.last_call);
        self.calls.insert(call, reply);
        let effects = cx.known_state.read(|model| self.registrar.handle_call(now, model, call, kind));
        self.perform(cx, groups, effects);
    }

    /// Handles the outcome of a proposal. A registration that the cluster has not taken becomes a provisional one.
    pub fn on_proposal(
        &mut self,
        cx: &mut Context,
        groups: &mut AnycastGroups,
        now: Now,
        token: Token,
        command: &Command,
        outcome: Result<Reply, ProposalFailed>,
    ) {
        let outcome = outcome.or_else(|failed| self.provisional.accept(cx, &mut self.registrar, command).ok_or(failed));
        let effects = self.registrar.on_committed(now, token, outcome);
        self.perform(cx, groups, effects);
    }

    /// Passes the drained gateways to the registrar.
    pub fn follow_drains(&mut self, cx: &Context, now: Duration) {
        let drained = cx.store.read(|replica| {
            replica.gateways().map(|gateway| gateway.id).filter(|id| cx.is_drained(replica, *id)).collect()
        });
        self.registrar.set_drained(now, &drained);
    }

    /// Proposes a command of the registrar, whose outcome reaches [`Self::on_proposal`] now or later.
    fn propose(&mut self, cx: &mut Context, groups: &mut AnycastGroups, token: Token, command: Command) {
        // A router that leaves must not stay as a provisional registration.
        if let Command::Expire { key, .. } | Command::ExpireExcused { key, .. } | Command::Deregister { key, .. } =
            &command
        {
            self.provisional.withdraw(cx, key);
        }
        // A registration that some switch of the cluster has no room for is refused without a proposal.
        if let Command::Register { registration, .. } | Command::RegisterSigned { registration, .. } = &command
            && let Err(refusal) = cx.known_state.read(|model| self.smallest_tables.check(model, registration))
        {
            return self.on_proposal(cx, groups, cx.clock.now(), token, &command, Ok(Reply::Refused(refusal)));
        }

        if cx.store.has_quorum() {
            let proposed = Box::new(command.clone());
            let command = self.registrar.with_authority(cx.store.read(|replica| replica.level()), command);
            cx.propose(command, move |outcome| {
                Input::RegistrationProposed(token, proposed, outcome.map(|(_, reply)| reply))
            });
        } else {
            let failed = ProposalFailed("this controller has no quorum".to_owned());
            self.on_proposal(cx, groups, cx.clock.now(), token, &command, Err(failed));
        }
    }

    /// Tells the registrar whether routers' messages can arrive at all. Missing keepalives count against a router only
    /// then.
    pub fn report_reception(&mut self, cx: &Context, now: Duration, is_owner: bool) {
        let is_connected = cx.switch.is_connected() && !cx.switch.is_cut_off() && !cx.is_switch_overloaded;
        self.registrar.report_reception(now, is_owner && is_connected && cx.reconciler.is_fully_programmed());
    }

    /// Handles timeouts. Returns when to call again.
    pub fn tick(&mut self, cx: &mut Context, groups: &mut AnycastGroups, now: Now) -> Option<Duration> {
        let (effects, due) = cx.known_state.read(|model| self.registrar.tick(now, model));
        self.perform(cx, groups, effects);
        due
    }

    /// Reports the round-trip times between this gateway and its routers to the cluster.
    pub fn report_rtts(&mut self, cx: &Context, now: Duration) {
        let samples = self.registrar.report_rtts(now);
        if !samples.is_empty() {
            let command = Command::RecordRouterRtts { at: cx.clock.unix_ms(), gateway: cx.gateway(), samples };
            let failure = "round-trip times to routers were not recorded; they are reported again";
            cx.propose_detached(command, failure);
        }
    }

    #[deny(clippy::wildcard_enum_match_arm, reason = "the enum is non-exhaustive, and each variant needs an arm")]
    fn perform(&mut self, cx: &mut Context, groups: &mut AnycastGroups, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Reply { from, to, bytes } => match packets::control(from, to, &bytes) {
                    Ok(outgoing) => cx.send(&outgoing),
                    Err(error) => tracing::error!(%error, "a control message cannot be built"),
                },
                Effect::Answer { call, kind } => {
                    if let Some(reply) = self.calls.remove(&call) {
                        answer(reply, *kind);
                    }
                }
                Effect::Propose { token, command } => self.propose(cx, groups, token, command),
                // The registrar keeps the set of silent routers; `Observations` compares it with what was planned.
                Effect::Liveness { key, alive } => {
                    tracing::info!(router = %key.router, alive, "liveness");
                    cx.events.publish([ClusterEvent::Liveness(key, alive)]);
                }
                Effect::Join(request) => self.join_group(cx, groups, request),
                Effect::Log { level, text } => match level {
                    Level::Info => tracing::info!("{text}"),
                    Level::Warn => tracing::warn!("{text}"),
                },
            }
        }
    }

    /// Carries out the request of a group's member that the registrar has authenticated, and answers it.
    fn join_group(&mut self, cx: &mut Context, groups: &mut AnycastGroups, mut request: MemberRequest) {
        request.ipv6 = cx.store.read(|replica| Ipv6View(replica).address_of(*request.group.address.ip()));
        let now = cx.clock.now();
        let outcome = groups.on_request(cx, self.registrar.listening_clock(now.mono), &request);
        let answers = self.registrar.joined(now, &request, cx.config.gateway.address, outcome);
        self.perform(cx, groups, answers);
    }
}
