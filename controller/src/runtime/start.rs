//! The start of a controller.

use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::client::Session;
use dmux_raft_store::{Start, StoreBuilder};
use dmux_tls::internal::Recheck;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::credentials::{Loaded, switch_target};
use super::listeners::{listen, remote_api};
use super::peering::PeeringFiles;
use super::reload::Configuration;
use crate::actor::access::{leases, renewals, uplink};
use crate::actor::cluster::clock_offsets::{self, Comparison};
use crate::actor::cluster::gateway_claim;
use crate::actor::inbox::{ACTION_QUEUE, INPUT_QUEUE};
use crate::actor::routers::probe_calls;
use crate::actor::{Actor, ActorChannels, event_bus};
use crate::api::audit_log::AuditLog;
use crate::api::site::own_announcement::OwnAnnouncement;
use crate::api::status_memory::StatusMemory;
use crate::api::{self, DmuxService, metrics};
use crate::calls::PeerServices;
use crate::certificates::{self, Endings};
use crate::config::{ConfigFile, ControllerConfig};
use crate::kernel_rules;
use crate::local_drain::LocalDrain;
use crate::peering::Peering;
use crate::random::random_bytes;
use crate::speaker;
use crate::switch::counters::RedCounters;
use crate::switch::links::{self, ActorSwitch};
use crate::switch::session::SwitchTask;
use crate::switch::shaping;
use crate::switch::user_tables::UserTables;

use super::store::{MAX_VOTERS, inherited_gateway, store_config};
use super::{Controller, ControllerError, Replicated, WallClock, credentials, listeners, renewal, trust};

impl Controller {
    pub(super) async fn start_tasks(mut file: ConfigFile, start: Start) -> Result<Self, ControllerError> {
        let started_by = start.clone();
        let ConfigFile { controller: config, routing, .. } = file.clone();
        let config = Arc::new(config);
        let wall = WallClock::system();
        let certificates = renewal::watch(&file);
        let Loaded { pipeline, mut authorities, warnings, own, endings } =
            Loaded::of(&config, credentials::peering_tls(&file), routing.ipv6.is_some(), &wall)?;
        let endings: Endings = Arc::new(RwLock::new(endings));
        if let Some(missing) = pipeline.missing_features() {
            tracing::info!("{missing}");
        }
        let pipeline = Arc::new(pipeline);
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let secret = random_bytes().ok_or(ControllerError::Random)?;
        let (listener, api) = listen("api.listen", config.api.listen).await?;
        let memory = Arc::new(StatusMemory::open(&config.data, wall.unix_ms()));
        let recheck = Recheck::default();
        let issuer = listeners::issuer(&file)?;
        let (remote, renewed) = match &config.api.remote {
            Some(remote) => Some(remote_api(remote, config.gateway_id(), &wall, &recheck, &memory).await?).unzip(),
            None => (None, None),
        };
        let scrapes = match &config.metrics {
            Some(metrics) => Some(listen("metrics.listen", metrics.listen).await?.0),
            None => None,
        };
        let peering_files = PeeringFiles::load(&file)?;
        let peering_socket = match &file.peering {
            Some(peering) => Some(listen("peering.listen", peering.listen).await?.0),
            None => None,
        };
        let store = StoreBuilder::new(store_config(&config, start)?).max_voters(Some(MAX_VOTERS));
        let store = store.read_if_unwritable().open(Replicated::default()).await?;
        let config = match inherited_gateway(&config, &store) {
            Some(gateway) => {
                tracing::warn!(
                    "this controller has taken over gateway {gateway}; the gateway id {} in its file is ignored",
                    config.gateway.id
                );
                let mut config = ControllerConfig::clone(&config);
                config.gateway.id = gateway.0;
                Arc::new(config)
            }
            None => config,
        };

        file.controller.clone_from(&config);
        let current = watch::Sender::new(Arc::new(file));

        // Before a router is refused because of a damaged copy. The revocations' task reports a failure.
        if trust::write_files(&store, &config.data).await.unwrap_or(false) {
            (authorities, _) = credentials::authorities(&config, &wall)?;
        }
        let local_drain = LocalDrain::open(&config.data);
        let audit_log = AuditLog::open(&config.data).map_err(|source| ControllerError::File {
            key: "data",
            path: config.data.clone(),
            source,
        })?;
        let (epoch_tx, epoch) = watch::channel(None);
        let (outbid_tx, outbid) = watch::channel(0);
        let (session_tx, session) = watch::channel::<Option<Session>>(None);
        let (inputs, input_rx) = mpsc::channel(INPUT_QUEUE);
        let (actions, action_rx) = mpsc::channel(ACTION_QUEUE);
        let (switch_renewed, target) = watch::channel(switch_target(&config)?);
        let tables = pipeline.readable_ids();
        let sizes = pipeline.p4info().tables().iter().map(|table| (table.id, table.size)).collect();
        let client_seen = pipeline.client_seen(config.site.ports.iter().map(|port| port.number));
        let (clock_unit, choices) = (pipeline.clock_unit(), pipeline.supports_group_policies());
        let group_numbers = pipeline.has_group_numbers();
        let has_flows = pipeline.flow_addresses() > 0;
        let checks_over_ipv6 = pipeline.punts_ipv6_check_answers();
        let meter_overhead = pipeline.meter_overhead();
        let red_counters = RedCounters::of(pipeline.p4info());
        let is_tofino = pipeline.is_for_tofino();
        let suspicions = pipeline.has_suspicions();
        let user_tables = UserTables::new(config.gateway_id(), store.clone(), pipeline.clone());
        let switch = SwitchTask {
            target,
            node: config.node,
            pipeline,
            user_tables: user_tables.clone(),
            cpu_port: config.site.cpu_port,
            epoch: epoch.clone(),
            accepted_epoch: outbid_tx,
            actions: action_rx,
            inputs: inputs.clone(),
            session: session_tx,
        };
        let within = Duration::from_millis(config.timers.propose_ms);
        let (renewals, renewing) = renewals::LeaseRenewals::new(store.clone(), wall.clone(), within, inputs.clone());
        let access = api::AccessService {
            gateway: config.gateway_id(),
            current: current.subscribe(),
            session: session.clone(),
            red_counters,
            store: store.clone(),
            wall: wall.clone(),
            renewals: renewals.clone(),
            inputs: inputs.clone(),
            within,
        };
        let registry =
            api::routers::registry::RegistryService::new(config.clone(), store.clone(), inputs.clone(), wall.clone());
        let hub = event_bus::EventBus::new(config.gateway.id.into(), wall.clone());
        let (follow, door) = event_bus::ChangeFeed::new(store.clone(), hub.clone());
        let probes = probe_calls::Probes::default();
        let (cut_off, wan) = watch::channel(false);
        let wired = ActorSwitch { session: session.clone(), cut_off: wan };
        let sessions = session.clone();
        let offered = PeerServices::default();
        let links = ActorChannels {
            actions,
            inputs: inputs.clone(),
            frames: Arc::new(wired),
            session: session.clone(),
            wall: wall.clone(),
            hub,
            probes: probes.clone(),
            renewals: renewals.clone(),
            sizes,
            choices,
            group_numbers,
            has_flows,
            checks_over_ipv6,
            meter_overhead,
            suspicions,
            clock_unit,
            offered: offered.clone(),
            routing: routing.clone(),
            local_drain: local_drain.subscribe(),
        };
        let actor = Actor::new(config.clone(), store.clone(), authorities, secret, links);

        let renewal = renewal::Renewal {
            status: memory.clone(),
            config: current.borrow().clone(),
            store: store.clone(),
            wall: wall.clone(),
            endings: endings.clone(),
            own: Mutex::new(own),
            remote: renewed,
            switch: switch_renewed,
            actor: inputs.clone(),
        };
        let (comparisons, clocks) = watch::channel(Comparison::default());
        let (announced, status) = actor.announcement();
        let session_states = actor.sessions();
        let announced_ipv6 = actor.ipv6_announcement();
        let via = routing.announce.as_ref().map(|announce| announce.via);
        let announcement = OwnAnnouncement { via, status, sessions: session_states.subscribe() };
        let groups = api::GroupsService {
            current: current.subscribe(),
            snapshot: actor.snapshot(),
            gateway: config.gateway_id(),
            store: store.clone(),
            session: session.clone(),
            inputs: inputs.clone(),
            wall: wall.clone(),
            within,
        };
        let mut peering = Peering::new(store.clone(), wall.clone(), Arc::new(peering_files.network()));
        peering.certificates = memory.peers.clone();
        let service = DmuxService {
            peering: peering.clone(),
            config: config.clone(),
            current: current.subscribe(),
            store: store.clone(),
            session,
            client_seen,
            red_counters,
            epoch,
            snapshot: actor.snapshot(),
            state: actor.known_state(),
            local_drain: local_drain.clone(),
            audit_log,
            inputs: inputs.clone(),
            door,
            probes,
            wall: wall.clone(),
            tables,
            user_tables: user_tables.clone(),
            is_tofino,
            endings: endings.clone(),
            clocks: clocks.clone(),
            announcement: announcement.clone(),
            status: memory.clone(),
        };

        let mut tasks = JoinSet::new();
        if let Some(listener) = scrapes {
            let config = current.subscribe();
            let store = store.clone();
            let snapshot = actor.snapshot();
            let endings = endings.clone();
            let clocks = clocks.clone();
            let status = service.status.clone();
            let peering = peering.clone();
            let render = move || {
                let config = config.borrow().clone();
                let endings = [endings.read().clone(), status.certificates.lock().clone()].concat();
                metrics::scrape(&config, &store, &snapshot, &announcement, &endings, clocks.borrow().own)
                    + &metrics::disk(&status, &store)
                    + &metrics::findings(&status)
                    + &metrics::peers::peers(&store, &peering)
            };
            let file = current.subscribe();
            let is_allowed = move |client| file.borrow().may_scrape(client);
            tasks.spawn(named("metrics", dmux_metrics::serve_to(listener, is_allowed, render)));
        }
        tasks.spawn(named("renewal of certificates", renewal.follow(certificates, current.subscribe())));
        let (clock, endings) = (wall.clone(), move || endings.read().clone());
        tasks.spawn(named("certificates' task", certificates::warn_daily(endings, move || clock.now())));
        tasks.spawn(named("revocations' task", trust::follow(store.clone(), config.clone(), recheck)));
        tasks.spawn(named("switch session", switch.run()));
        tasks.spawn(named("user tables' task", user_tables.keep()));
        let (speeds_tx, speeds) = watch::channel(None);
        let shapers = shaping::keep(sessions.clone(), current.subscribe(), store.clone(), speeds_tx);
        tasks.spawn(named("shapers' task", shapers));
        let capacity = uplink::record_capacity(current.subscribe(), speeds, store.clone(), wall.clone());
        tasks.spawn(named("uplink's task", capacity));
        tasks.spawn(named("links' task", links::follow(sessions, current.subscribe(), cut_off, inputs.clone())));
        tasks.spawn(named("actor", actor.run(input_rx)));
        let missing_rule = service.status.missing_rule.clone();
        tasks.spawn(named("rules' task", kernel_rules::keep(current.subscribe(), store.clone(), missing_rule)));
        if via.is_some() {
            tasks.spawn(named(
                "BGP speaker",
                speaker::run(current.subscribe(), announced, announced_ipv6, session_states),
            ));
        }
        tasks
            .spawn(named("operator API", service.serve((listener, remote, issuer), offered, registry, access, groups)));
        let peering = peering_files.run(peering, config.gateway_id(), peering_socket, current.subscribe());
        tasks.spawn(named("peering", peering));
        tasks.spawn(named("watchers' task", follow.run()));
        tasks.spawn(named("clocks' task", clock_offsets::keep_synchronised(store.clone(), wall.clone(), comparisons)));
        let leases = leases::expire_leases(config.clone(), store.clone(), wall.clone());
        // With a clock that is ahead, this controller would end all leases.
        let leases = async {
            clock_offsets::settled(clocks).await;
            leases.await;
        };
        tasks.spawn(named("leases' task", leases));
        tasks.spawn(named("renewals' task", renewing));
        tasks.spawn(named("drain's task", local_drain.run(store.clone(), config.gateway_id(), wall.clone(), within)));
        let replaces = if let Start::Join { replaces, .. } = started_by { replaces } else { None };
        let claimed = gateway_claim::claim_gateway(config.clone(), replaces, store.clone(), epoch_tx, outbid, wall);
        // Not in `tasks`, because the end of any of those stops the controller, and the claim's task may end without a
        // fault.
        tokio::spawn(claimed);
        Ok(Self {
            config,
            configuration: Configuration { current, actor: inputs, status: memory },
            started_by,
            store,
            tasks,
            api,
        })
    }
}

async fn named(name: &'static str, task: impl Future<Output = ()>) -> &'static str {
    task.await;
    name
}
