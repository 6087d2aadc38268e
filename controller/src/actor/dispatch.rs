//! Passes each [`Input`] of the actor's loop to the subsystem that it concerns, and answers the operator API's requests
//! for the actor's state.
//!
//! Nothing here waits, and nothing is written to the switch: the loop runs the state machines after each batch of
//! inputs.
//!
//! The subsystems are the fields of [`Actor`], and `inbox` describes each input. `cx` is the state that they share.

use std::time::Duration;

use dmux_wire::GatewayId;

use super::access::provisioning::Caller;
use super::client_view::ClientView;
use super::inbox::{ControllerMessage, Input, answer};
use super::inspection::ActorView;
use super::routers::checks;
use crate::internal::explain::all_not_programmed;
use crate::internal::messages::decode_unheard_request;
use crate::internal::model::GroupAddress;
use crate::switch::links::PortsDown;
use crate::switch::session::SwitchInput;

use super::{Actor, client_view, groups};

impl Actor {
    /// Handles one input.
    pub(super) fn on(&mut self, input: Input) {
        let cx = &mut self.cx;
        let now = cx.clock.now();
        match input {
            // The switch and the site.
            Input::Switch(SwitchInput { generation, event }) => self.on_switch(now, generation, event),
            Input::PortsDown(PortsDown(ports)) => self.observations.ports_down = ports,
            Input::SwitchAnswers => self.announcement.on_api_answer(),
            Input::MachineShutsDown => self.announcement.shut_down(),
            Input::Reload(file, adopted) => self.reload.on_file(cx, &mut self.next_hops, now.mono, file, adopted),
            Input::Reconcile => cx.reconciler.audit_now(),

            // Routers.
            Input::RegistryCall(kind, reply) => self.registration.on_call(cx, &mut self.groups, now, &kind, reply),
            Input::RegistrationProposed(token, command, outcome) => {
                self.registration.on_proposal(cx, &mut self.groups, now, token, &command, outcome);
            }
            Input::RoutersVouchedFor(routers) => {
                for router in &routers {
                    self.router_checks.rounds.vouch(router);
                }
            }
            Input::RoutersCounted { counters, other_entries } => {
                self.router_checks.on_counted(&self.registration.registrar, now.mono, counters, other_entries);
            }

            // Access LANs.
            Input::MetalinkProposed(token, outcome) => self.attachment.on_proposal(cx, now, token, outcome),
            Input::LeasesRenewed(outcomes) => {
                for (token, outcome) in outcomes {
                    self.attachment.on_renewal(cx, now, token, outcome);
                }
            }
            Input::AwaitMetalink(metalink, claim_index, reply) => {
                let caller = Caller::Operator(reply);
                self.attachment.provisioning.await_metalink(now.mono, metalink, claim_index, caller);
            }
            Input::Operator(owner, message) => self.attachment.on_metanet_owner(cx, now, owner, message),
            Input::MetalinksCounted(counted) => self.lending.on_counted(cx, &mut self.attachment, now, counted),

            // Anycast groups.
            Input::Membership(request) => {
                // The leases of members run on a clock that stands still while this gateway can receive nothing.
                let listening = self.registration.registrar.listening_clock(now.mono);
                self.groups.on(cx, listening, request);
            }
            Input::FlowsEnded(flows) => groups::notify_ends_of_cleared_flows(cx, &flows),
            Input::ControllerStops => self.groups.end_idle_leases(cx, &self.registration.registrar),

            // The cluster.
            Input::FromController(message) => self.on_controller(now.mono, message),
            Input::LatenciesReported { is_accepted: true, .. } | Input::CoordinatePublished { is_accepted: true } => {}
            Input::LatenciesReported { gateways, is_accepted: false } => self.probing.prober.report_failed(gateways),
            Input::CoordinatePublished { is_accepted: false } => self.probing.mapper.publish_failed(),
            Input::SwitchTables { smallest, answering } => {
                self.registration.smallest_tables = smallest;
                cx.tunnel_check_responders = answering;
            }
            Input::Authorities(authorities) => {
                let change = self.trust.on_files(authorities);
                self.trust_changed(change);
            }

            // Requests that change nothing.
            Input::Explain(question) => question.answer(&cx.planner, &cx.reconciler),
            Input::Endpoints(reply) => {
                let violations = self.attachment.provisioning.violations.clone();
                answer(reply, (cx.planner.local().attached.clone(), violations));
            }
            Input::NotProgrammed(metalinks, reply) => {
                answer(reply, all_not_programmed(&cx.planner, &cx.reconciler, metalinks));
            }
            Input::Local(reply) => answer(reply, cx.planner.local().clone()),
            Input::Clients(reply) => answer(reply, self.client_view(now.mono)),
            Input::Evidence(reply) => answer(reply, self.evidence(now.mono)),
            Input::ServedTcpGroups { most, reply } => {
                answer(reply, client_view::served_tcp_groups(cx.planner.local(), most));
            }
            Input::Certificates(reply) => {
                let of_routers_and_members = self.registration.registrar.certificates();
                answer(reply, of_routers_and_members.chain(self.attachment.endpoints.certificates()).collect());
            }
            Input::NextHops(reply) => answer(reply, self.next_hops.list(cx, &self.observations, now.mono)),
            Input::Loans(reply) => answer(reply, self.lending.loans().clone()),
            Input::Inspect(inspection) => inspection.run(ActorView {
                registrar: &self.registration.registrar,
                planner: &cx.planner,
                reconciler: &cx.reconciler,
            }),
        }
    }

    /// Handles a message of another gateway's controller. One kind of request asks which routers of this gateway have
    /// not been heard since an outage. All other messages are about the members (backend servers) of anycast groups.
    fn on_controller(&mut self, now: Duration, message: ControllerMessage) {
        match message {
            ControllerMessage::Request { question, reply, .. }
                if let Some(in_doubt) = decode_unheard_request(&question) =>
            {
                checks::answer_unheard(&self.cx, &self.registration.registrar, now, in_doubt, reply);
            }
            message => self.count_exchange.on(&self.cx, now, message, |query| self.groups.sample(query)),
        }
    }

    /// How this gateway's clients fare, for `dmux status`.
    fn client_view(&self, now: Duration) -> ClientView {
        let fails_at = |group, gateway| self.do_checks_fail(group, gateway);
        let is_delivered_to = |gateway| self.count_exchange.through_gateways.tunnels.delivers_to(now, gateway);
        let planner = &self.cx.planner;
        ClientView {
            local: planner.local().clone(),
            groups: self
                .cx
                .known_state
                .read(|model| client_view::group_faults(planner, model, fails_at, is_delivered_to)),
            unrouted: self.punts.unrouted(now),
            diagnosis: self.registration.registrar.diagnosis(),
        }
    }

    /// Whether the checks of a group's members at a gateway fail.
    fn do_checks_fail(&self, group: GroupAddress, gateway: GatewayId) -> bool {
        if gateway == self.cx.gateway() {
            self.groups.has_failing(group)
        } else {
            self.count_exchange.through_gateways.checks.failed().contains(&(group, gateway))
        }
    }
}
