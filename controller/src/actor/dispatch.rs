//! Passes inputs to their subsystems.

use std::time::Duration;

use super::access::provisioning::Caller;
use super::client_view::ClientView;
use super::inbox::{Input, PeerMessage};
use super::inspection::ActorView;
use super::routers::checks;
use crate::explain::all_not_programmed;
use crate::internal::messages::decode_unheard_request;
use crate::switch::links::PortsDown;
use crate::switch::session::SwitchInput;

use super::{Actor, client_view, groups};

impl Actor {
    /// Passes an input to its subsystem, or answers the operator API.
    pub(super) fn on(&mut self, input: Input) {
        let cx = &mut self.cx;
        let now = cx.clock.now();
        match input {
            Input::Switch(SwitchInput { generation, event }) => self.on_switch(now, generation, event),
            Input::PortsDown(PortsDown(ports)) => self.observations.ports_down = ports,
            Input::Proposed(token, command, outcome) => {
                self.registration.on_proposal(cx, &mut self.groups, now, (token, &command), outcome);
            }
            Input::Vouched(routers) => routers.iter().for_each(|key| self.router_checks.rounds.vouch(key)),
            Input::RoutersCounted(counters, others) => {
                self.router_checks.on_counted(&self.registration.registrar, now.mono, counters, others)
            }
            Input::RegistryCall(kind, reply) => self.registration.on_call(cx, &mut self.groups, now, &kind, reply),
            Input::Claimed(token, outcome) => self.attachment.on_proposal(cx, now, token, outcome),
            Input::Renewed(outcomes) => {
                for (token, outcome) in outcomes {
                    self.attachment.on_renewal(cx, now, token, outcome);
                }
            }
            Input::AwaitMetalink(metalink, applied, reply) => {
                let caller = Caller::Operator(reply);
                self.attachment.provisioning.await_metalink(now.mono, metalink, applied, caller);
            }
            Input::Operator(owner, message) => self.attachment.on_metanet_owner(cx, now, owner, message),
            Input::Counted(counted) => self.lending.on_counted(cx, &mut self.attachment, now, counted),
            Input::Membership(request) => {
                self.groups.on(cx, self.registration.registrar.listening_clock(now.mono), request);
            }
            Input::Controller(PeerMessage::Request { question, reply, .. })
                if let Some(in_doubt) = decode_unheard_request(&question) =>
            {
                checks::answer_unheard(cx, &self.registration.registrar, now.mono, in_doubt, reply);
            }
            Input::Controller(message) => self.peers.on(cx, now.mono, message, |query| self.groups.sample(query)),
            Input::Reported(peers, accepted) => {
                if !accepted {
                    self.probing.prober.report_failed(peers);
                }
            }
            Input::Published(accepted) => {
                if !accepted {
                    self.probing.mapper.publish_failed();
                }
            }
            Input::Authorities(authorities) => {
                let change = self.trust.on_files(authorities);
                self.trust_changed(change);
            }
            Input::Reload(file, adopted) => self.reload.on_file(cx, &mut self.next_hops, now.mono, file, adopted),
            Input::Reconcile => cx.reconciler.audit_now(),
            Input::Explain(question) => question.answer(&cx.planner, &cx.reconciler),
            // The receivers of the following answers may have been dropped.
            Input::Endpoints(reply) => {
                let violations = self.attachment.provisioning.violations.clone();
                let _ = reply.send((cx.planner.local().attached.clone(), violations));
            }
            Input::NotProgrammed(metalinks, reply) => {
                let _ = reply.send(all_not_programmed(&cx.planner, &cx.reconciler, metalinks));
            }
            Input::Local(reply) => {
                let _ = reply.send(cx.planner.local().clone());
            }
            Input::Clients(reply) => {
                let _ = reply.send(self.client_view(now.mono));
            }
            Input::Evidence(reply) => {
                let _ = reply.send(self.evidence(now.mono));
            }
            Input::ServedTcpGroups { most, reply } => {
                let _ = reply.send(client_view::served_tcp_groups(cx.planner.local(), most));
            }
            Input::Certificates(reply) => {
                let _ = reply.send(
                    self.registration
                        .registrar
                        .certificates()
                        .chain(self.attachment.endpoints.certificates())
                        .collect(),
                );
            }
            Input::SwitchAnswers => self.announcement.on_api_answer(),
            Input::Ends => self.groups.end_idle_leases(cx, &self.registration.registrar),
            Input::FlowsEnded(flows) => groups::prod_ends(cx, &flows),
            Input::ShutDown => self.announcement.shut_down(),
            Input::SwitchTables { smallest, answering } => {
                self.registration.smallest_tables = smallest;
                cx.answer_tunnel_checks = answering;
            }
            Input::NextHops(reply) => {
                let _ = reply.send(self.next_hops.list(cx, &self.observations, now.mono));
            }
            Input::Loans(reply) => {
                let _ = reply.send(self.lending.loans().clone());
            }
            Input::Inspect(inspection) => inspection.at(ActorView {
                registrar: &self.registration.registrar,
                planner: &cx.planner,
                reconciler: &cx.reconciler,
            }),
        }
    }

    fn client_view(&self, now: Duration) -> ClientView {
        let fails_at = |group, gateway| match gateway == self.cx.gateway() {
            true => self.groups.has_failing(group),
            false => self.peers.through_gateways.checks.failed().contains(&(group, gateway)),
        };
        let is_delivered_to = |gateway| self.peers.through_gateways.tunnels.delivers_to(now, gateway);
        let planner = &self.cx.planner;
        ClientView {
            local: planner.local().clone(),
            groups: self.cx.state.read(|model| client_view::group_faults(planner, model, fails_at, is_delivered_to)),
            unrouted: self.punts.unrouted(now),
            diagnosis: self.registration.registrar.diagnosis(),
        }
    }
}
