//! The start of a controller, for [`Controller::start`].
//!
//! All steps that can fail come first: reading files, listening, and opening the store. Only then are the tasks
//! spawned, so a failed start has not touched the switch.

use std::sync::Arc;

use dmux_raft_store::Start;
use parking_lot::RwLock;
use tokio::sync::watch;

use super::credentials::{self, LoadedFiles};
use super::listeners::{Listeners, listen};
use super::reload::Configuration;
use super::tasks::{self, Resources};
use super::wiring::{self, Shared};
use super::{Controller, ControllerError, renewal, store, trust};
use crate::actor::clock::WallClock;
use crate::api::audit_log::AuditLog;
use crate::api::status_memory::StatusMemory;
use crate::config::{ConfigFile, ControllerConfig};
use crate::local_drain::LocalDrain;
use crate::random::random_bytes;

/// Starts a controller. `started_by` says whether it founds a cluster, joins one, or is a member already.
pub(super) async fn start(mut file: ConfigFile, started_by: Start) -> Result<Controller, ControllerError> {
    let wall = WallClock::system();
    // The watch begins before the files are read, so that a certificate which is replaced meanwhile is noticed.
    let certificate_files = renewal::watch_files(&file);
    let LoadedFiles { pipeline, mut authorities, own, expiries, .. } = load_files(&file, &wall)?;
    // The key of the cookies by which routers and hosts prove that they receive at their addresses.
    let secret = random_bytes().ok_or(ControllerError::Random)?;

    let (api_listener, api) = listen("api.listen", file.api.listen).await?;
    let status = Arc::new(StatusMemory::open(&file.data, wall.unix_ms()));
    let listeners = Listeners::open(&file, api_listener, &wall, &status).await?;

    let store = store::open(&file, started_by.clone()).await?;
    // A machine that has replaced a lost one runs that one's gateway, whatever id its own file has.
    if let Some(gateway) = store::inherited_gateway(&file, &store) {
        tracing::warn!(
            "this controller has taken over gateway {gateway}; the gateway id {} in its file is ignored",
            file.gateway.id
        );
        file.controller.gateway.id = gateway.0;
    }

    // The data directory has copies of the gateways' CAs. They are rewritten from the replicated state now, before a
    // router is refused because of a damaged copy. If that fails, `trust::follow` tries again and logs it.
    let has_repaired = trust::write_files(&store, &file.data).await.unwrap_or(false);
    if has_repaired {
        (authorities, _) = credentials::authorities(&file, &wall)?;
    }
    // An operator's drain of this gateway that the cluster had not recorded when the last process ended.
    let local_drain = LocalDrain::open(&file.data);
    let audit_log = open_audit_log(&file)?;
    let switch_target = credentials::switch_target(&file)?;

    // Nothing can fail from here on.
    let shared = Shared {
        config: Arc::new(file.controller.clone()),
        current: watch::Sender::new(Arc::new(file)),
        store,
        wall,
        pipeline: Arc::new(pipeline),
        status,
        expiries: Arc::new(RwLock::new(expiries)),
        local_drain,
    };
    let (handles, channel_ends) = wiring::connect(&shared, switch_target, listeners.peering_files.network());
    let replaces = if let Start::Join { replaces, .. } = started_by { replaces } else { None };
    let resources =
        Resources { listeners, certificate_files, own_certificates: own, authorities, secret, audit_log, replaces };
    let tasks = tasks::spawn_all(&shared, &handles, channel_ends, resources);

    let Shared { config, current, store, status, .. } = shared;
    let configuration = Configuration { current, actor: handles.inputs, status };
    Ok(Controller { config, configuration, started_by, store, tasks, api })
}

/// Reads the switch's program and the certificates, and logs what the operator should know about them.
fn load_files(file: &ConfigFile, wall: &WallClock) -> Result<LoadedFiles, ControllerError> {
    let has_ipv6 = file.routing.ipv6.is_some();
    let loaded = LoadedFiles::of(file, credentials::peering_tls(file), has_ipv6, wall)?;
    if let Some(missing) = loaded.pipeline.missing_features() {
        tracing::info!("{missing}");
    }
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    Ok(loaded)
}

fn open_audit_log(config: &ControllerConfig) -> Result<AuditLog, ControllerError> {
    AuditLog::open(&config.data).map_err(|source| ControllerError::File {
        key: "data",
        path: config.data.clone(),
        source,
    })
}
