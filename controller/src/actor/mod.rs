//! The actor: one task that owns the controller's state machines and handles one input at a time.
//!
//! Each subsystem is a struct in a module of its own. The actor passes inputs to its `on…` methods, and calls its `tick`
//! after each batch of inputs. `tick` returns the time of the next call. All of them get the [`Context`], which has the
//! plan, the replicated state and the outputs, and the other subsystems that they need.

pub(crate) mod access;
pub(crate) mod client_view;
pub(crate) mod clock;
pub(crate) mod cluster;
mod context;
pub(crate) mod event_bus;
pub(crate) mod evidence;
pub(crate) mod groups;
pub(crate) mod inbox;
pub(crate) mod inspection;
mod observations;
pub(crate) mod routers;

pub(crate) mod site;
mod status;
mod switch_events;
mod trust;
mod witness;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::client::Session;
use dmux_raft_store::Store;
use dmux_tables::internal::GroupFilterTable;
use dmux_tables::internal::Ipv6AddressTable;
use dmux_tables::internal::SecondChanceTable;
use dmux_tables::{GroupTable, Table};
use tokio::sync::{mpsc, watch};

use self::access::attachment::EndpointAttachment;
use self::access::lending::MetalinkLending;
use self::access::mac_learning::MacLearning;
use self::access::provisioning::Caller;
use self::access::renewals::LeaseRenewals;
use self::client_view::ClientView;
use self::clock::{Clock, WallClock};
use self::cluster::probing::GatewayProbing;
use self::context::Context;
use self::event_bus::EventBus;
use self::groups::members::AnycastGroups;
use self::groups::peer_exchange;
use self::groups::peer_exchange::PeerExchange;
use self::inbox::{Input, PeerMessage, Snapshot};
use self::inspection::ActorView;
use self::observations::Observations;
use self::routers::checks;
use self::routers::checks::RouterChecking;
use self::routers::probe_calls::Probes;
use self::routers::registration::RouterRegistration;
use self::site::announcement::{AnnouncementStatus, PrefixAnnouncement};
use self::site::arp_takeover::ArpTakeover;
use self::site::next_hops::NextHops;
use self::site::punts::PuntReplies;
use self::site::reconciliation::Reconciliation;
use self::site::reload::{SiteReload, SiteUsers};
use self::status::StatusPublisher;
use self::trust::{Trust, TrustChange};
use self::witness::Witness;
use crate::announce::Announcement;
use crate::attachment::AttachmentsConfig;
use crate::calls::PeerServices;
use crate::config::{ControllerConfig, RoutingConfig};
use crate::explain::all_not_programmed;
use crate::internal::ClockUnit;
use crate::internal::Ipv6Announcement;
use crate::internal::messages::decode_unheard_request;
use crate::known_state::KnownState;
use crate::plan::{Planner, Reconciler, ReconcilerOptions};
use crate::random::random_u64;
use crate::registration::{Authorities, LISTEN_EVERY};
use crate::replicated::Replicated;
use crate::selection::{LocalState, Selection};
use crate::speaker::Sessions;
use crate::switch::io;
use crate::switch::links::PortsDown;
use crate::switch::session::{PacketOutSink, SwitchAction, SwitchInput};

/// Maximum number of inputs between two runs of the state machines. It bounds the delay of a deadline.
const MAX_INPUTS_PER_RUN: usize = 256;

/// The actor's channels to the other tasks.
pub(crate) struct ActorChannels {
    pub actions: mpsc::Sender<SwitchAction>,
    /// For outcomes of tasks that the actor spawns.
    pub inputs: mpsc::Sender<Input>,
    /// Sink of packet-outs.
    pub frames: Arc<dyn PacketOutSink>,
    /// The session with the switch, for reading counters; `None` without one.
    pub session: watch::Receiver<Option<Session>>,
    pub wall: WallClock,
    /// Event bus for `Watch` subscribers.
    pub hub: EventBus,
    /// Pending `Probe` calls, by source port.
    pub probes: Probes,
    /// Handle of the task that batches lease renewals.
    pub renewals: LeaseRenewals,
    /// Table sizes of the switch's program; empty if unknown.
    pub sizes: io::Sizes,
    /// Whether the program supports policies of anycast groups; see [`LocalState::choices`].
    pub choices: bool,
    /// Whether the program distinguishes the groups of a server.
    pub group_numbers: bool,
    /// Whether the program keeps flows, as it must to translate addresses.
    pub has_flows: bool,
    /// Whether the program punts the answers to checks over IPv6.
    pub checks_over_ipv6: bool,
    /// Bytes that a metalink's meter counts for each packet from a router, in addition to its frame on the LAN.
    pub meter_overhead: u32,
    /// Whether the program reports signs that routers and members have failed.
    pub suspicions: bool,
    pub clock_unit: ClockUnit,
    /// gRPC services offered to peer controllers.
    pub offered: PeerServices,
    pub routing: RoutingConfig,
    /// A drain or undrain of this gateway that the cluster has not recorded yet.
    pub local_drain: watch::Receiver<Option<bool>>,
}

pub(crate) struct Actor {
    cx: Context,
    /// Unit of the switch's clock.
    clock_unit: ClockUnit,
    registration: RouterRegistration,
    probing: GatewayProbing,
    arp_takeover: ArpTakeover,
    trust: Trust,
    router_checks: RouterChecking,
    observations: Observations,
    mac_learning: MacLearning,
    next_hops: NextHops,
    announcement: PrefixAnnouncement,
    attachment: EndpointAttachment,
    groups: AnycastGroups,
    peers: PeerExchange,
    lending: MetalinkLending,
    punts: PuntReplies,
    reconciliation: Reconciliation,
    reload: SiteReload,
    status: StatusPublisher,
    witness: Witness,
}

impl Actor {
    pub(crate) fn new(
        config: Arc<ControllerConfig>,
        store: Store<Replicated>,
        authorities: Authorities,
        secret: [u8; 32],
        channels: ActorChannels,
    ) -> Self {
        let ActorChannels { actions, inputs, frames, session, wall, hub, probes, renewals, .. } = channels;
        let ActorChannels { sizes, choices, group_numbers, clock_unit, offered, mut routing, local_drain, .. } =
            channels;
        let gateway = config.gateway_id();
        let options = ReconcilerOptions {
            audit_every: Duration::from_secs(config.timers.audit_s),
            ..ReconcilerOptions::default()
        };
        let flow_addresses = config.gateway.flow_addresses;
        let (proxies, scopes) = (peer_exchange::supports_tunnels(&sizes), peer_exchange::supports_scopes(&sizes));
        let local = LocalState { proxies, scopes, choices, flow_addresses, ..LocalState::new(gateway) };
        let mut planner = store.read(|r| Planner::new(config.site.clone(), r, local, &Selection::default()));
        if channels.suspicions {
            store.read(|r| planner.enable_suspicions(r));
        }
        if !sizes.is_empty() && !sizes.contains_key(&GroupTable::TABLE_ID) {
            planner.disable_groups();
        }
        if let Some(classes) = site::reload::traffic_classes(&sizes, &routing) {
            store.read(|r| planner.set_traffic_classes(r, classes));
        }
        if sizes.contains_key(&SecondChanceTable::TABLE_ID) {
            planner.enable_second_chance();
        }
        if sizes.contains_key(&GroupFilterTable::TABLE_ID) {
            store.read(|r| planner.enable_filters(r));
        }
        if !sizes.is_empty() && !sizes.contains_key(&Ipv6AddressTable::TABLE_ID) {
            routing.ipv6 = None;
        }
        if !group_numbers {
            planner.share_member_entries();
        }
        let port_addresses = routing.port_addresses.values().map(|own| own.address).collect();
        store.read(|r| planner.set_port_addresses(r, port_addresses));
        let of_lan: Vec<_> = routing.arp_gateways.iter().copied().map(dmux_wire::GatewayId).collect();
        let reconciler = Reconciler::new(options);
        let clock = Clock::start(wall);
        let trust = store.read(|r| Trust::new(gateway, authorities, r));
        let admission = AttachmentsConfig { gateway, authorities: trust.authorities(), secret };
        Self {
            clock_unit,
            registration: RouterRegistration::new(admission.clone()),
            probing: GatewayProbing::new(gateway, config.timers.probes(), of_lan.clone()),
            arp_takeover: ArpTakeover::new(of_lan),
            trust,
            router_checks: RouterChecking::new(session.clone()),
            observations: Observations::default(),
            mac_learning: MacLearning::new(&config.site),
            next_hops: NextHops::new(&config, &routing),
            announcement: PrefixAnnouncement::new(
                routing.announce.map(|announce| announce.via),
                session.clone(),
                clock.mono(),
                clock.unix_ms(),
            ),
            attachment: EndpointAttachment::new(admission, &config.site, renewals),
            groups: AnycastGroups::default(),
            peers: PeerExchange::new(gateway, clock.mono(), random_u64(), offered),
            lending: MetalinkLending::new(gateway, session),
            punts: PuntReplies::new(probes),
            reconciliation: Reconciliation::new(actions),
            reload: SiteReload::default(),
            status: StatusPublisher::new(reconciler.status()),
            witness: Witness::default(),
            cx: Context {
                config,
                state: KnownState::new(store.clone()),
                store,
                local_drain,
                clock,
                planner,
                reconciler,
                watch_selection_dirty: true,
                checked_routers_dirty: true,
                sizes,
                has_flows: channels.has_flows,
                checks_over_ipv6: channels.checks_over_ipv6,
                meter_overhead: channels.meter_overhead,
                answer_tunnel_checks: BTreeSet::new(),
                switch_clock: None,
                is_switch_overloaded: false,
                frames,
                packet_outs: 0,
                inputs,
                hub,
            },
        }
    }

    pub(crate) fn reconciler(&mut self) -> &mut Reconciler {
        &mut self.cx.reconciler
    }

    /// Receiver of the snapshots for the operator API.
    pub(crate) fn snapshot(&self) -> watch::Receiver<Snapshot> {
        self.status.subscribe()
    }

    /// The state from which this gateway serves, for the operator API.
    pub(crate) fn known_state(&self) -> KnownState {
        self.cx.state.clone()
    }

    /// Receivers of the prefixes for the neighbours, and of the state for the operator API.
    pub(crate) fn announcement(&self) -> (watch::Receiver<Announcement>, watch::Receiver<AnnouncementStatus>) {
        (self.announcement.announcement(), self.announcement.status())
    }

    pub(crate) fn ipv6_announcement(&self) -> watch::Receiver<Ipv6Announcement> {
        self.announcement.ipv6.subscribe()
    }

    /// Sender for the states of the BGP sessions.
    pub(crate) fn sessions(&self) -> watch::Sender<Sessions> {
        self.announcement.sessions()
    }

    /// Runs until all senders of inputs are dropped.
    pub(crate) async fn run(mut self, mut inputs: mpsc::Receiver<Input>) {
        let mut changed = self.cx.store.changed();
        let mut local_drain = self.cx.local_drain.clone();
        self.peers.register_handler(&self.cx);
        self.replicated_changed();
        loop {
            let wake = self.run_state_machines();
            let wake = self.cx.clock.at(wake);
            tokio::select! {
                input = inputs.recv() => {
                    let Some(input) = input else { return };
                    self.on(input);
                    for _ in 1..MAX_INPUTS_PER_RUN {
                        match inputs.try_recv() {
                            Ok(input) => self.on(input),
                            Err(_) => break,
                        }
                    }
                }
                alive = changed.changed() => {
                    if alive.is_err() {
                        return;
                    }
                    changed.mark_unchanged();
                    self.replicated_changed();
                }
                Ok(()) = local_drain.changed() => self.registration.follow_drains(&self.cx, self.cx.clock.mono()),
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    /// Runs all state machines. Returns the earliest deadline.
    fn run_state_machines(&mut self) -> Duration {
        let RouterRegistration { provisional, registrar, .. } = &mut self.registration;
        let now = self.cx.clock.mono();
        let (provisional_due, has_changed) = provisional.tick(&mut self.cx, registrar, now);
        if has_changed {
            self.known_state_changed();
        }
        let Self { cx, registration, probing, observations, mac_learning, next_hops, attachment, .. } = self;
        let Self { announcement, groups, peers, lending, reconciliation, reload, router_checks, status, .. } = self;
        let now = cx.clock.now();
        let mut wake = Deadline(now.mono + LISTEN_EVERY);
        wake.add(provisional_due);

        let is_owner = cx.owns_gateway();
        registration.report_reception(cx, now.mono, is_owner);
        // Otherwise another controller owns the gateway, or none does yet.
        if is_owner {
            wake.add(registration.tick(cx, groups, now));
            wake.add(probing.tick(cx, now.mono));
            registration.report_rtts(cx, now.mono);
            wake.add(next_hops.tick(cx, observations, now.mono));
            wake.add(router_checks.tick(cx, &registration.registrar, now.mono));
            wake.add(observations.tick(cx, &mut registration.registrar, probing, router_checks, peers, now.mono));
            wake.add(probing.select_watched(cx, now.mono));
            wake.add(self.arp_takeover.tick(cx, now.mono));
            mac_learning.tick(cx);
            wake.add(attachment.tick(cx, now));
            wake.add(groups.tick(cx, &registration.registrar, peers, now.mono));
            wake.add(peers.tick(cx, now.mono));
            wake.add(lending.tick(cx, attachment, now));
            wake.add(attachment.provision(cx, now, |cx, attachment| lending.revoke_refused(cx, attachment, now)));
            wake.add(reconciliation.tick(cx, now.mono));
        }
        wake.add(reload.tick(cx, SiteUsers { next_hops, observations, mac_learning, attachment }, now.mono));
        wake.add(announcement.tick(cx, next_hops, groups.kept_flows.is_ready(), now.mono));
        self.witness.follow_switch(now.mono, is_owner && cx.reconciler.is_fully_programmed());
        status.provisional = registration.provisional.len();
        status.groups = groups.statistics();
        status.publish(cx, attachment, &probing.prober, now.mono);
        wake.0
    }

    /// Passes an input to its subsystem, or answers the operator API.
    fn on(&mut self, input: Input) {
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

    /// Ends the service of members and endpoints whose keys are revoked, or whose authorities are removed.
    fn trust_changed(&mut self, change: TrustChange) {
        if change == TrustChange::Withdrawn {
            self.groups.distrust_restored();
        }
        self.attachment.endpoints.set_authorities(self.trust.authorities());
        self.registration.registrar.set_authorities(self.trust.authorities());

        let cx = &self.cx;
        for (group, member) in cx.store.read(|r| self.registration.registrar.distrusted_members(&r.0)) {
            self.groups.remove(group, member);
        }

        let endpoints = self.attachment.endpoints.detach_distrusted();
        let ended: Vec<_> = cx.store.read(|r| {
            r.metalinks_of(cx.gateway())
                .filter(|known| endpoints.contains(&known.endpoint))
                .map(|known| known.id())
                .collect()
        });
        for metalink in ended {
            cx.propose_detached(
                crate::model::Command::ReleaseMetalink { at: cx.clock.unix_ms(), metalink },
                "a metalink of a removed authority ends only with its lease",
            );
        }
    }

    fn replicated_changed(&mut self) {
        if let Some(change) = self.cx.store.read(|r| self.trust.follow(r)) {
            self.trust_changed(change);
        }
        self.registration.provisional.replicated_changed(&self.cx);
        self.registration.follow_drains(&self.cx, self.cx.clock.mono());
        self.known_state_changed();
    }

    /// Plans the changes of the state and passes them to all subsystems.
    fn known_state_changed(&mut self) {
        let cx = &mut self.cx;
        let chosen = cx.choices_for_events();
        cx.replan(|planner, model| planner.update(model));
        cx.publish_choices(chosen);
        cx.selection_changed();
        let now = cx.clock.now();
        self.probing.select_peers(cx, now.mono);
        self.peers.sync(cx, now.mono);
        self.attachment.replicated_changed(cx, now);
    }
}

/// The earliest of several deadlines.
struct Deadline(Duration);

impl Deadline {
    fn add(&mut self, due: Option<Duration>) {
        self.0 = due.map_or(self.0, |due| self.0.min(due));
    }
}
