//! Makes the actor from its channels and from the features of the switch's program. `runtime` calls it, for real
//! controllers and for simulated ones.
//!
//! The switch may run the P4 program of another target or of an earlier release. [`ProgramFeatures`] says what that
//! program can do, and the planner is set up to plan no entries for tables that it lacks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::client::Session;
use dmux_raft_store::Store;
use dmux_tables::internal::{GroupFilterTable, GroupScopeTable, Ipv6AddressTable, ProxySourceTable, SecondChanceTable};
use dmux_tables::{GroupTable, Table};
use dmux_wire::GatewayId;
use tokio::sync::{mpsc, watch};

use super::access::attachment::EndpointAttachment;
use super::access::lending::MetalinkLending;
use super::access::mac_learning::MacLearning;
use super::access::renewals::LeaseRenewals;
use super::clock::{Clock, WallClock};
use super::cluster::probing::GatewayProbing;
use super::context::Context;
use super::event_bus::EventBus;
use super::groups::count_exchange::CountExchange;
use super::groups::members::AnycastGroups;
use super::inbox::Input;
use super::observations::Observations;
use super::routers::checks::RouterChecking;
use super::routers::probe_calls::Probes;
use super::routers::registration::RouterRegistration;
use super::site::announcement::PrefixAnnouncement;
use super::site::arp_takeover::ArpTakeover;
use super::site::next_hops::NextHops;
use super::site::punts::PuntReplies;
use super::site::reconciliation::Reconciliation;
use super::site::reload::SiteReload;
use super::status::StatusPublisher;
use super::trust::Trust;
use super::witness::Witness;
use crate::attachment::AttachmentsConfig;
use crate::calls::PeerServices;
use crate::config::{ControllerConfig, RoutingConfig};
use crate::internal::ClockUnit;
use crate::internal::plan::{Planner, Reconciler, ReconcilerOptions};
use crate::known_state::KnownState;
use crate::random::random_u64;
use crate::registration::Authorities;
use crate::replicated::Replicated;
use crate::selection::{LocalState, Selection};
use crate::switch::session::{PacketOutSink, SwitchAction};
use crate::switch::{Pipeline, io};

use super::{Actor, site};

/// The actor's channels to the other tasks, and what it has to know about the switch and the site.
pub(crate) struct ActorChannels {
    /// To the session task, which reads and writes the switch.
    pub actions: mpsc::Sender<SwitchAction>,
    /// For outcomes of tasks that the actor spawns.
    pub inputs: mpsc::Sender<Input>,
    /// Sink of packet-outs.
    pub frames: Arc<dyn PacketOutSink>,
    /// The session with the switch, for reading counters; `None` without one.
    pub session: watch::Receiver<Option<Session>>,
    pub wall: WallClock,
    /// The events for `dmux watch`.
    pub events: EventBus,
    /// Pending `Probe` calls, by source port.
    pub probes: Probes,
    /// Handle of the task that batches lease renewals.
    pub renewals: LeaseRenewals,
    /// The gRPC services for controllers of earlier releases.
    pub peer_services: PeerServices,
    /// A drain or undrain of this gateway that the cluster has not recorded yet.
    pub local_drain: watch::Receiver<Option<bool>>,
    pub program: ProgramFeatures,
    pub routing: RoutingConfig,
}

/// What the switch's program supports. Programs differ by their target, their profile and their release.
pub(crate) struct ProgramFeatures {
    /// The sizes of its tables. Empty for a simulated switch, whose program is unknown.
    pub sizes: io::Sizes,
    /// Whether it supports policies of anycast groups; see [`LocalState::choices`].
    pub has_group_policies: bool,
    /// Whether a server that serves several anycast groups has a separate entry for each.
    pub has_group_numbers: bool,
    /// Whether it keeps flows, as it must to translate addresses.
    pub has_flows: bool,
    /// Whether it reports signs that routers and members have failed.
    pub has_suspicions: bool,
    /// Whether it punts the answers to checks over IPv6.
    pub checks_over_ipv6: bool,
    /// Bytes that a metalink's meter counts for each packet from a router, in addition to its frame on the LAN.
    pub meter_overhead: u32,
    pub clock_unit: ClockUnit,
}

impl ProgramFeatures {
    /// The features of a compiled program.
    pub(crate) fn of(pipeline: &Pipeline) -> Self {
        Self {
            sizes: pipeline.p4info().tables().iter().map(|table| (table.id, table.size)).collect(),
            has_group_policies: pipeline.supports_group_policies(),
            has_group_numbers: pipeline.has_group_numbers(),
            has_flows: pipeline.flow_addresses() > 0,
            has_suspicions: pipeline.has_suspicions(),
            checks_over_ipv6: pipeline.punts_ipv6_check_answers(),
            meter_overhead: pipeline.meter_overhead(),
            clock_unit: pipeline.clock_unit(),
        }
    }

    /// Whether the program is known to have a table. False for an unknown program.
    fn has_table(&self, id: u32) -> bool {
        self.sizes.contains_key(&id)
    }

    /// Whether the program is known to lack a table. Also false for an unknown program.
    fn lacks_table(&self, id: u32) -> bool {
        !self.sizes.is_empty() && !self.has_table(id)
    }
}

impl Actor {
    /// `authorities` certify routers, members and endpoints, and `secret` is the key of the cookies for them.
    pub(crate) fn new(
        config: Arc<ControllerConfig>,
        store: Store<Replicated>,
        authorities: Authorities,
        secret: [u8; 32],
        channels: ActorChannels,
    ) -> Self {
        let ActorChannels { session, program, mut routing, .. } = channels;
        if program.lacks_table(Ipv6AddressTable::TABLE_ID) {
            routing.ipv6 = None;
        }
        let planner = new_planner(&config, &routing, &program, &store);
        let reconciler = Reconciler::new(ReconcilerOptions {
            audit_every: Duration::from_secs(config.timers.audit_s),
            ..ReconcilerOptions::default()
        });

        let gateway = config.gateway_id();
        let lan_gateways: Vec<_> = routing.arp_gateways.iter().copied().map(GatewayId).collect();
        let clock = Clock::start(channels.wall);
        let trust = store.read(|replica| Trust::new(gateway, authorities, replica));
        // Routers and endpoints are admitted by the same CAs and cookies.
        let admission = AttachmentsConfig { gateway, authorities: trust.authorities(), secret };

        // Several subsystems draw random numbers. Simulated clusters are reproduced from seeds, so their order matters.
        Self {
            clock_unit: program.clock_unit,
            registration: RouterRegistration::new(admission.clone()),
            probing: GatewayProbing::new(gateway, config.timers.probes(), lan_gateways.clone()),
            arp_takeover: ArpTakeover::new(lan_gateways),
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
            attachment: EndpointAttachment::new(admission, &config.site, channels.renewals),
            groups: AnycastGroups::default(),
            count_exchange: CountExchange::new(gateway, clock.mono(), random_u64(), channels.peer_services),
            lending: MetalinkLending::new(gateway, session),
            punts: PuntReplies::new(channels.probes),
            reconciliation: Reconciliation::new(channels.actions),
            reload: SiteReload::default(),
            status: StatusPublisher::new(reconciler.status()),
            witness: Witness::default(),
            cx: Context {
                config,
                known_state: KnownState::new(store.clone()),
                store,
                local_drain: channels.local_drain,
                clock,
                planner,
                reconciler,
                watch_selection_dirty: true,
                checked_routers_dirty: true,
                table_sizes: program.sizes,
                switch_keeps_flows: program.has_flows,
                checks_over_ipv6: program.checks_over_ipv6,
                meter_overhead: program.meter_overhead,
                tunnel_check_responders: BTreeSet::new(),
                switch_clock: None,
                is_switch_overloaded: false,
                switch: channels.frames,
                packet_outs: 0,
                inputs: channels.inputs,
                events: channels.events,
            },
        }
    }
}

/// A planner that plans only the entries for which the switch's program has tables.
fn new_planner(
    config: &ControllerConfig,
    routing: &RoutingConfig,
    program: &ProgramFeatures,
    store: &Store<Replicated>,
) -> Planner {
    let can_tunnel_to_gateways = !program.lacks_table(ProxySourceTable::TABLE_ID);
    let can_redirect_to_groups = !program.lacks_table(GroupScopeTable::TABLE_ID);
    let local = LocalState {
        proxies: can_tunnel_to_gateways,
        scopes: can_redirect_to_groups,
        choices: program.has_group_policies,
        flow_addresses: config.gateway.flow_addresses,
        ..LocalState::new(config.gateway_id())
    };
    let mut planner = store.read(|replica| Planner::new(config.site.clone(), replica, local, &Selection::default()));

    if program.has_suspicions {
        store.read(|replica| planner.enable_suspicions(replica));
    }
    if program.lacks_table(GroupTable::TABLE_ID) {
        planner.disable_groups();
    }
    if let Some(classes) = site::reload::traffic_classes(&program.sizes, routing) {
        store.read(|replica| planner.set_traffic_classes(replica, classes));
    }
    // With this table, a packet of an unknown connection is passed on to a gateway that may know it.
    if program.has_table(SecondChanceTable::TABLE_ID) {
        planner.enable_second_chance();
    }
    if program.has_table(GroupFilterTable::TABLE_ID) {
        store.read(|replica| planner.enable_filters(replica));
    }
    if !program.has_group_numbers {
        planner.share_member_entries();
    }

    let port_addresses = routing.port_addresses.values().map(|own| own.address).collect();
    store.read(|replica| planner.set_port_addresses(replica, port_addresses));
    planner
}
