//! Makes the actor.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::client::Session;
use dmux_raft_store::Store;
use dmux_tables::internal::{GroupFilterTable, Ipv6AddressTable, SecondChanceTable};
use dmux_tables::{GroupTable, Table};
use tokio::sync::{mpsc, watch};

use super::access::attachment::EndpointAttachment;
use super::access::lending::MetalinkLending;
use super::access::mac_learning::MacLearning;
use super::access::renewals::LeaseRenewals;
use super::clock::{Clock, WallClock};
use super::cluster::probing::GatewayProbing;
use super::context::Context;
use super::event_bus::EventBus;
use super::groups::members::AnycastGroups;
use super::groups::peer_exchange;
use super::groups::peer_exchange::PeerExchange;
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
use crate::known_state::KnownState;
use crate::plan::{Planner, Reconciler, ReconcilerOptions};
use crate::random::random_u64;
use crate::registration::Authorities;
use crate::replicated::Replicated;
use crate::selection::{LocalState, Selection};
use crate::switch::io;
use crate::switch::session::{PacketOutSink, SwitchAction};

use super::{Actor, site};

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
}
