//! The gRPC server of the operator API. `runtime/tasks.rs` starts it as one task.
//!
//! ```text
//!   local listener ──▶ LocalUserCheck ───┬─▶ audit layer ─┬─▶ all services
//!   remote listener ─▶ PermissionCheck ──┘                │
//!   other controllers, over the cluster's connections ────┘
//! ```
//!
//! The same task owns the API's background tasks, and the listener at which machines join.

use std::sync::Arc;

use dmux_api::DESCRIPTORS;
use dmux_api::v1::access_server::AccessServer;
use dmux_api::v1::dmux_server::DmuxServer;
use dmux_api::v1::filters_server::FiltersServer;
use dmux_api::v1::groups_server::GroupsServer;
use dmux_api::v1::machines_server::MachinesServer;
use dmux_api::v1::metanet_service_server::MetanetServiceServer;
use dmux_api::v1::nodes_server::NodesServer;
use dmux_api::v1::peering_server::PeeringServer;
use dmux_api::v1::registry_server::RegistryServer;
use dmux_api::v1::settings_server::SettingsServer;
use dmux_api::v1::tables_server::TablesServer;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tower_layer::layer_fn;

use super::access::metanets::MetanetApi;
use super::audit::AuditLayer;
use super::cluster::nodes::NodesService;
use super::cluster::settings::{MAX_REQUEST_BYTES, SettingsService};
use super::groups::ended_flows::EndedFlowsTask;
use super::groups::flow_census::FlowCensusTask;
use super::local_users::LocalUserCheck;
use super::machines::service::MachinesService;
use super::peering::PeersService;
use super::remote::Remote;
use super::routers::registry::RegistryService;
use super::services::{AccessService, DmuxService, GroupsService};
use super::site::table_sizes;
use super::status;
use super::user_tables::TablesService;
use crate::calls::PeerServices;
use crate::config::ConfigFile;
use crate::machines::SiteIssuer;

impl DmuxService {
    /// Serves until a listener fails. `remote` is there if the remote API is configured. `issuer` is there if this
    /// gateway has CAs for machines that join with a token, and comes with the socket for those machines.
    /// `for_earlier_releases` passes the services to the actor, which serves them to controllers of those releases.
    pub(crate) async fn serve(
        self,
        (listener, remote, issuer): (TcpListener, Option<Remote>, Option<(TcpListener, SiteIssuer)>),
        for_earlier_releases: PeerServices,
        registry: RegistryService,
        access: AccessService,
        groups: GroupsService,
    ) {
        let controller = Arc::new(self);
        let groups = Arc::new(groups);
        let DmuxService { current_config, store, wall, inputs, audit_log, .. } = &*controller;
        let audit = AuditLayer::new(current_config, store.clone(), wall, inputs.clone(), audit_log.clone());

        // These tasks end with this function.
        let mut background = JoinSet::new();
        background.spawn(FlowCensusTask::new(&groups).run());
        background.spawn(EndedFlowsTask::new(&groups).run());
        background.spawn(table_sizes::follow(controller.clone()));
        background.spawn(status::refresh(controller.clone()));
        if let Some((socket, issuer)) = issuer {
            background.spawn(super::machines::listener::serve(controller.clone(), groups.clone(), socket, issuer));
        }

        // `mount` serves the other controllers, over Raft's connections. Their calls pass no layers, because the
        // controller that forwards a call has checked and logged it.
        let services = all_services(&controller, groups, registry, access);
        store.mount(services.clone());
        for_earlier_releases.offer(services.clone());

        let services = with_reflection(services);
        let local = serve_local(listener, services.clone(), current_config.clone(), audit.clone());
        match remote {
            Some(remote) => tokio::select! {
                () = local => {}
                () = remote.serve(services, store.clone(), audit) => {}
            },
            None => local.await,
        }
    }
}

fn all_services(
    controller: &Arc<DmuxService>,
    groups: Arc<GroupsService>,
    registry: RegistryService,
    access: AccessService,
) -> Routes {
    let metanets = MetanetApi::new(controller.store.clone(), controller.config.gateway_id(), controller.inputs.clone());
    let nodes = NodesService {
        config: controller.config.clone(),
        store: controller.store.clone(),
        wall: controller.wall.clone(),
        proposal_deadline: controller.proposal_deadline(),
        expiries: controller.expiries.clone(),
        status_memory: controller.status_memory.clone(),
        inputs: controller.inputs.clone(),
        clocks: controller.clocks.clone(),
    };
    let machines = MachinesService { cluster: groups.clone(), status_memory: controller.status_memory.clone() };
    let tables = Arc::new(TablesService { cluster: groups.clone(), own: controller.user_tables.clone() });
    let settings = SettingsService::new(groups.clone(), tables.clone());

    Routes::new(DmuxServer::from_arc(controller.clone()))
        .add_service(MachinesServer::new(machines))
        .add_service(FiltersServer::from_arc(groups.clone()))
        .add_service(PeeringServer::new(PeersService { controller: controller.clone() }))
        .add_service(RegistryServer::new(registry))
        .add_service(AccessServer::new(access))
        .add_service(GroupsServer::from_arc(groups))
        .add_service(SettingsServer::new(settings).max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(TablesServer::from_arc(tables))
        .add_service(MetanetServiceServer::new(metanets))
        .add_service(NodesServer::new(nodes))
}

/// Adds gRPC reflection. Old clients use its version v1alpha, and recent ones v1.
fn with_reflection(services: Routes) -> Routes {
    let builder = || tonic_reflection::server::Builder::configure().register_encoded_file_descriptor_set(DESCRIPTORS);
    match (builder().build_v1(), builder().build_v1alpha()) {
        (Ok(v1), Ok(v1alpha)) => services.add_service(v1).add_service(v1alpha),
        (Err(error), _) | (_, Err(error)) => {
            tracing::error!(%error, "gRPC reflection is not available");
            services
        }
    }
}

/// Serves the users of this machine, without TLS.
async fn serve_local(
    listener: TcpListener,
    services: Routes,
    config: watch::Receiver<Arc<ConfigFile>>,
    audit: AuditLayer,
) {
    // With Nagle's algorithm, concurrent calls of a connection would wait for delayed acknowledgements.
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let server = Server::builder()
        .layer(layer_fn(move |services| LocalUserCheck { services, config: config.clone() }))
        .layer(layer_fn(move |services| audit.around(services)))
        .add_routes(services);

    if let Err(error) = server.serve_with_incoming(incoming).await {
        tracing::error!(%error, "the operator API stopped");
    }
}
