//! The tasks of a controller. `start` calls [`spawn_all`] with the channels of `wiring`.
//!
//! ```text
//!   gateway's claim ──epoch──▶ switch session ◀──actions──┌───────┐──prefixes──▶ BGP speaker
//!                                 │     └───────events───▶│       │──events────▶ `dmux watch` ◀── watchers' task
//!                         session ├─▶ links' task ─ports─▶│ actor │──snapshot──▶ operator API, metrics
//!                                 ├─▶ user tables' task   │       │◀─requests─── operator API
//!                                 └─▶ shapers' task       │       │◀─CAs──────── renewal of certificates
//!                                          │ speeds       └───────┘                   ▲ files of CAs
//!                                          ▼                │   ▲                revocations' task
//!                                     uplink's task  leases ▼   │ outcomes
//!                                                       renewals' task
//!
//!   clocks' task ──agreed time──▶ leases' task      drain's task    rules' task    peering    certificates' task
//! ```
//!
//! The replicated store is not drawn: nearly every task reads it or proposes commands to it. The controller stops when
//! any task ends, except the gateway's claim.
//!
//! The names are those that an error gives if a task ends:
//!
//! | task | job |
//! | --- | --- |
//! | actor | handles all inputs one at a time, and plans the switch's entries |
//! | gateway's claim | makes this controller its switch's owner, with the next epoch; the switch obeys the latest |
//! | switch session | keeps the P4Runtime connection |
//! | links' task | follows the link states of the switch's ports |
//! | user tables' task | writes the entries of the tables that users have added to the P4 program |
//! | shapers' task, uplink's task | set the ports' rates; record in the cluster what the uplink can carry |
//! | renewals' task, leases' task | extend, and end, the leases of metalinks: the rates that LAN hosts reserve |
//! | renewal of certificates | loads certificate files that have been replaced; unrelated to leases |
//! | certificates' task | warns daily of certificates that expire |
//! | revocations' task | applies the cluster's revoked keys and CAs to TLS |
//! | clocks' task | compares this machine's clock with those of the voters |
//! | drain's task | proposes a drain of this gateway that was requested without a quorum |
//! | rules' task | keeps the kernel's routing rules |
//! | watchers' task | turns changes of the replicated state into events for `dmux watch` |
//! | peering | talks to other operators' clusters |
//! | operator API, metrics | serve the gRPC calls and the machines that join; serve Prometheus |
//! | BGP speaker | announces this gateway's prefixes, if `routing.announce` is set |
//!
//! A task gets `config`, the configuration at the start, for keys that no reload changes. For the others it
//! subscribes to `current`, the configuration after the last reload.

use std::sync::Arc;

use dmux_tls::FileWatch;
use dmux_tls::internal::Recheck;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::listeners::{ApiListeners, Listeners};
use super::own_certificates::OwnCertificates;
use super::renewal::CertificateRenewal;
use super::trust;
use super::wiring::{ChannelEnds, ClusterEnds, Handles, Shared};
use crate::actor::access::{leases, uplink};
use crate::actor::cluster::{clock_offsets, gateway_claim};
use crate::actor::event_bus::{ChangeFeed, SubscribeHandle};
use crate::actor::inbox::Input;
use crate::actor::{Actor, ActorOutputs};
use crate::api::audit_log::AuditLog;
use crate::api::routers::registry::RegistryService;
use crate::api::site::own_announcement::OwnAnnouncement;
use crate::api::{AccessService, DmuxService, GroupsService, metrics};
use crate::internal::model::NodeId;
use crate::registration::Authorities;
use crate::switch::counters::RedCounters;
use crate::switch::session::SwitchTask;
use crate::switch::{links, shaping};
use crate::{certificates, kernel_rules, speaker};

/// What the start has loaded or opened for a single task.
pub(super) struct Resources {
    pub listeners: Listeners,
    /// The state of the certificates' files before they were read.
    pub certificate_files: FileWatch,
    pub own_certificates: OwnCertificates,
    /// The CAs of routers, members and endpoints.
    pub authorities: Authorities,
    /// The key of the cookies for routers and endpoints.
    pub secret: [u8; 32],
    pub audit_log: AuditLog,
    /// The lost node whose gateway this one takes over.
    pub replaces: Option<NodeId>,
}

/// Spawns all tasks. A task of the result that ends returns its name.
///
/// Each task gets clones from `shared`, the state that several use, and from `handles`, by which it reaches other
/// tasks. The items of `channel_ends` and `resources` each move into one task.
pub(super) fn spawn_all(
    shared: &Shared,
    handles: &Handles,
    channel_ends: ChannelEnds,
    resources: Resources,
) -> JoinSet<&'static str> {
    let Resources { listeners, certificate_files, own_certificates, authorities, secret, audit_log, replaces } =
        resources;
    let actor = Actor::new(shared.config.clone(), shared.store.clone(), authorities, secret, channel_ends.actor);
    let outputs = actor.outputs();
    let certificate_renewal = CertificateRenewal {
        config: shared.current.borrow().clone(),
        store: shared.store.clone(),
        wall: shared.wall.clone(),
        expiries: shared.expiries.clone(),
        own: Mutex::new(own_certificates),
        remote: listeners.remote_identity,
        switch: channel_ends.switch_target,
        actor: handles.inputs.clone(),
        status: shared.status.clone(),
    };

    let mut spawner = Spawner { shared, handles, actor: &outputs, tasks: JoinSet::new() };
    if let Some(listener) = listeners.metrics {
        spawner.spawn_metrics(listener);
    }
    spawner.spawn_certificates(certificate_renewal, certificate_files, listeners.operator_recheck);
    spawner.spawn_switch(channel_ends.switch_session, channel_ends.all_wan_ports_down);
    spawner.spawn("actor", actor.run(channel_ends.inputs));
    spawner.spawn_routing();

    let (change_feed, subscriptions) = ChangeFeed::new(shared.store.clone(), handles.events.clone());
    spawner.spawn_operator_api(listeners.api, audit_log, subscriptions);
    let peering = listeners.peering_files.run(
        handles.peering.clone(),
        shared.config.gateway_id(),
        listeners.peering,
        shared.current.subscribe(),
    );
    spawner.spawn("peering", peering);
    spawner.spawn("watchers' task", change_feed.run());

    spawner.spawn_cluster(channel_ends.cluster, replaces);
    spawner.tasks
}

/// Each method spawns the tasks of one subject.
struct Spawner<'a> {
    shared: &'a Shared,
    handles: &'a Handles,
    actor: &'a ActorOutputs,
    tasks: JoinSet<&'static str>,
}

impl Spawner<'_> {
    /// `name` is for the error if the task ends.
    fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(async move {
            task.await;
            name
        });
    }

    /// The HTTP server for Prometheus.
    fn spawn_metrics(&mut self, listener: TcpListener) {
        let current = self.shared.current.subscribe();
        let store = self.shared.store.clone();
        let status = self.shared.status.clone();
        let expiries = self.shared.expiries.clone();
        let clocks = self.handles.clocks.clone();
        let peering = self.handles.peering.clone();
        let snapshot = self.actor.snapshot.clone();
        let announcement = self.own_announcement();
        let render = move || {
            let config = current.borrow().clone();
            // The certificates that this controller has loaded, and those that others have presented to it.
            let all_expiries = [expiries.read().clone(), status.certificates.lock().clone()].concat();
            let own_clock_offset = clocks.borrow().own;
            metrics::scrape(&config, &store, &snapshot, &announcement, &all_expiries, own_clock_offset)
                + &metrics::disk(&status, &store)
                + &metrics::findings(&status)
                + &metrics::peers::peers(&store, &peering)
        };

        let current = self.shared.current.subscribe();
        let is_allowed = move |client| current.borrow().may_scrape(client);
        self.spawn("metrics", dmux_metrics::serve_to(listener, is_allowed, render));
    }

    /// The tasks that load replaced certificates, warn of expiring ones, and refuse revoked ones. After a
    /// revocation, `operator_recheck` makes the remote operator API check its open connections again.
    fn spawn_certificates(&mut self, renewal: CertificateRenewal, files: FileWatch, operator_recheck: Recheck) {
        let Shared { config, current, store, wall, expiries, .. } = self.shared;
        self.spawn("renewal of certificates", renewal.follow(files, current.subscribe()));

        let expiries = expiries.clone();
        let wall = wall.clone();
        self.spawn("certificates' task", certificates::warn_daily(move || expiries.read().clone(), move || wall.now()));
        self.spawn("revocations' task", trust::follow(store.clone(), config.clone(), operator_recheck));
    }

    /// The session with the switch, and the tasks that use it beside the actor.
    fn spawn_switch(&mut self, session_task: SwitchTask<Input>, all_wan_ports_down: watch::Sender<bool>) {
        let Shared { current, store, wall, .. } = self.shared;
        let Handles { inputs, session, user_tables, .. } = self.handles;
        self.spawn("switch session", session_task.run());
        self.spawn("user tables' task", Arc::clone(user_tables).keep());

        let (speeds_tx, speeds_rx) = watch::channel(None);
        self.spawn("shapers' task", shaping::keep(session.clone(), current.subscribe(), store.clone(), speeds_tx));
        let capacity = uplink::record_capacity(current.subscribe(), speeds_rx, store.clone(), wall.clone());
        self.spawn("uplink's task", capacity);
        self.spawn(
            "links' task",
            links::follow(session.clone(), current.subscribe(), all_wan_ports_down, inputs.clone()),
        );
    }

    /// The tasks that lead packets to the switch: the kernel's routing rules, and the announcement of the prefixes.
    fn spawn_routing(&mut self) {
        let Shared { current, store, status, .. } = self.shared;
        self.spawn("rules' task", kernel_rules::keep(current.subscribe(), store.clone(), status.missing_rule.clone()));

        let announces = current.borrow().routing.announce.is_some();
        if announces {
            let ActorOutputs { prefixes, ipv6_prefix, bgp_sessions, .. } = self.actor;
            let speaker =
                speaker::run(current.subscribe(), prefixes.clone(), ipv6_prefix.clone(), bgp_sessions.clone());
            self.spawn("BGP speaker", speaker);
        }
    }

    /// The gRPC services, on all their listeners.
    fn spawn_operator_api(&mut self, listeners: ApiListeners, audit_log: AuditLog, subscriptions: SubscribeHandle) {
        let Shared { config, current, store, wall, pipeline, .. } = self.shared;
        let Handles { inputs, session, .. } = self.handles;
        let service = self.dmux_service(audit_log, subscriptions);
        let registry = RegistryService::new(config.clone(), store.clone(), inputs.clone(), wall.clone());
        let access = AccessService {
            gateway: config.gateway_id(),
            current_config: current.subscribe(),
            session: session.clone(),
            red_counters: RedCounters::of(pipeline.p4info()),
            store: store.clone(),
            wall: wall.clone(),
            renewals: self.handles.lease_renewals.clone(),
            inputs: inputs.clone(),
            proposal_deadline: self.shared.proposal_deadline(),
        };
        let groups = GroupsService {
            current_config: current.subscribe(),
            snapshot: self.actor.snapshot.clone(),
            gateway: config.gateway_id(),
            store: store.clone(),
            session: session.clone(),
            inputs: inputs.clone(),
            wall: wall.clone(),
            proposal_deadline: self.shared.proposal_deadline(),
        };

        // For operators on this machine, for those elsewhere, and for machines that join with a token.
        let ApiListeners { local, remote, issuer: for_machines } = listeners;
        // Controllers of earlier releases reach these services through the actor.
        let for_earlier_releases = self.handles.peer_services.clone();
        self.spawn(
            "operator API",
            service.serve((local, remote, for_machines), for_earlier_releases, registry, access, groups),
        );
    }

    fn dmux_service(&self, audit_log: AuditLog, subscriptions: SubscribeHandle) -> DmuxService {
        let Self { shared, handles, actor, .. } = self;
        let ports = shared.config.site.ports.iter().map(|port| port.number);

        DmuxService {
            config: shared.config.clone(),
            current_config: shared.current.subscribe(),
            store: shared.store.clone(),
            wall: shared.wall.clone(),
            status_memory: shared.status.clone(),
            expiries: shared.expiries.clone(),
            local_drain: shared.local_drain.clone(),
            client_seen: shared.pipeline.client_seen(ports),
            red_counters: RedCounters::of(shared.pipeline.p4info()),
            program_table_ids: shared.pipeline.readable_ids(),
            is_tofino: shared.pipeline.is_for_tofino(),
            inputs: handles.inputs.clone(),
            session: handles.session.clone(),
            epoch: handles.epoch.clone(),
            clocks: handles.clocks.clone(),
            user_tables: handles.user_tables.clone(),
            probes: handles.probes.clone(),
            peering: handles.peering.clone(),
            snapshot: actor.snapshot.clone(),
            known_state: actor.known_state.clone(),
            announcement: self.own_announcement(),
            audit_log,
            event_subscriptions: subscriptions,
        }
    }

    /// The state of this gateway's announcement, for the operator API and the metrics.
    fn own_announcement(&self) -> OwnAnnouncement {
        OwnAnnouncement {
            via: self.shared.current.borrow().routing.announce.as_ref().map(|announce| announce.via),
            status: self.actor.announcement_status.clone(),
            sessions: self.actor.bgp_sessions.subscribe(),
        }
    }

    /// The tasks that talk only to the cluster.
    fn spawn_cluster(&mut self, channel_ends: ClusterEnds, replaces: Option<NodeId>) {
        let Shared { config, store, wall, local_drain, .. } = self.shared;
        self.spawn("clocks' task", clock_offsets::keep_synchronised(store.clone(), wall.clone(), channel_ends.clocks));

        let clocks = self.handles.clocks.clone();
        let expire_leases = leases::expire_leases(config.clone(), store.clone(), wall.clone());
        self.spawn("leases' task", async move {
            // With a clock that is ahead, this controller would end all leases.
            clock_offsets::settled(clocks).await;
            expire_leases.await;
        });
        self.spawn("renewals' task", channel_ends.lease_renewal_task);
        let deadline = self.shared.proposal_deadline();
        self.spawn("drain's task", local_drain.clone().run(store.clone(), config.gateway_id(), wall.clone(), deadline));

        // Not in `tasks`, because the end of any of those stops the controller, and the claim may end without a fault.
        tokio::spawn(gateway_claim::claim_gateway(
            config.clone(),
            replaces,
            store.clone(),
            channel_ends.epoch,
            channel_ends.accepted_epoch,
            wall.clone(),
        ));
    }
}
