//! The `Settings` service: `dmux apply` and `dmux export` (proto/dmux/api/v1/settings.proto).
//!
//! An operator keeps the cluster's groups, prefixes and other objects in files. `apply` makes the cluster match the
//! files; with `prune` it also removes the objects that they omit. `export` writes the present objects as such a file.
//!
//! ```text
//!   TOML ─▶ pieces ─▶ file ─▶ wanted ─▶ differences ─▶ changes, tried on a copy of the state ─▶ proposals
//!   TOML ◀─────────── file ◀─ export ◀─ the state
//! ```
//!
//! `entries/` has the same steps for the entries of users' tables.
//!
//! The names in the drawing are the modules. A fault in the files changes nothing, because all commands are tried
//! before the first is proposed. The proposals are not atomic, however: after a failure among them, the operator
//! repeats the command.

mod changes;
mod differences;
mod entries;
mod error;
mod export;
mod file;
mod pieces;
mod place;
#[cfg(test)]
mod tests;
mod wanted;

use std::sync::Arc;

use dmux_api::v1::settings_server::Settings;
use dmux_api::v1::{self, GetRequest};
use dmux_wire::units::counted;
use tonic::{Request, Response, Status};

use self::changes::{Changes, NewPrefix};
use self::entries::Target;
use self::error::{Fault, SettingsError};
use self::wanted::Wanted;
use crate::api::proposal::propose_all;
use crate::api::services::GroupsService;
use crate::api::user_tables::{Concern, TablesService};
use crate::api::{audit, backend};
use crate::internal::model::{Level, Model};

/// Maximum size of the files of one call, in bytes: several times that of the largest cluster's settings.
pub(crate) const MAX_REQUEST_BYTES: usize = 64 << 20;
/// Number of changes that the audit log describes, as far as its entry has room.
const LOGGED_CHANGES: usize = 8;

/// The implementation of the `Settings` service.
pub(crate) struct SettingsService {
    /// Used for its handles to the store and the other controllers, and for its check of new prefixes.
    cluster: Arc<GroupsService>,
    tables: Arc<TablesService>,
    /// Held during a call, so that the large copy of the state exists only once.
    one_call_at_a_time: tokio::sync::Mutex<()>,
}

impl SettingsService {
    pub fn new(cluster: Arc<GroupsService>, tables: Arc<TablesService>) -> Self {
        Self { cluster, tables, one_call_at_a_time: tokio::sync::Mutex::default() }
    }

    /// Computes something from a copy of the state, on a thread that may block.
    async fn compute_on_copy<T: Send + 'static>(
        &self,
        compute: impl FnOnce(Model) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let store = self.cluster.store.clone();
        let computed = tokio::task::spawn_blocking(move || compute(store.read(|r| r.0.clone()))).await;
        computed.map_err(|error| Status::internal(error.to_string()))
    }
}

#[tonic::async_trait]
impl Settings for SettingsService {
    async fn get_settings(&self, request: Request<GetRequest>) -> Result<Response<v1::SettingsFile>, Status> {
        if request.get_ref().up_to_date {
            backend::catch_up_with_cluster(&self.cluster.store, self.cluster.proposal_deadline).await?;
        }
        let _guard = self.one_call_at_a_time.lock().await;
        let text = self.compute_on_copy(|model| export::text(&model)).await?;
        let text = text.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(v1::SettingsFile { name: String::new(), text }))
    }

    async fn apply(&self, request: Request<v1::ApplyRequest>) -> Result<Response<v1::ApplyReply>, Status> {
        let v1::ApplyRequest { files, prune, gateways } = request.into_inner();
        let GroupsService { store, proposal_deadline, gateway, .. } = &*self.cluster;
        let guard = self.one_call_at_a_time.lock().await;
        backend::catch_up_with_cluster(store, *proposal_deadline).await?;
        // Gives a new cluster the time to reach this format version. A failure is ignored: only some settings need the
        // version, and their refusal names the line.
        let _ = backend::require_format(store, Level::V20).await;

        let at = self.cluster.wall.unix_ms();
        let own_tables = self.tables.own.clone();
        let gateway = *gateway;
        let changes = self.compute_on_copy(move |model| {
            let target = Target { program: own_tables.program(), gateway, default_gateways: &gateways };
            let wanted = Wanted::read(&files, &model, prune, target)?;
            Changes::between(model, &wanted, prune, at)
        });
        let changes = changes.await?.map_err(refused)?;

        // This check asks other controllers, so it cannot be a part of the trial on the copy.
        for NewPrefix { prefix, line } in &changes.new_prefixes {
            if let Err(status) = self.cluster.check_prefix_has_no_hosts(*prefix).await {
                let fault = Fault::other(status.message());
                return Err(refused(SettingsError::InFile { line: line.clone(), fault }));
            }
        }

        let total = changes.total();
        let Changes { steps, descriptions, mut warnings, concerns_entries, .. } = changes;
        let mut summary = counted(total, "change");
        for description in descriptions.iter().take(LOGGED_CHANGES) {
            summary += &format!("; {description}");
        }
        audit::note_change(&summary);

        if audit::dry_run().is_none() {
            propose_all(store, steps, *proposal_deadline).await?;
            // The next call need not wait for the switches.
            drop(guard);
            if concerns_entries {
                let installation = self.tables.await_switches(Concern::Everything).await;
                warnings.extend(installation.faults);
                warnings.extend(installation.silent);
            }
        }
        Ok(Response::new(v1::ApplyReply { changes: descriptions, total: total as u64, warnings }))
    }
}

fn refused(error: SettingsError) -> Status {
    Status::invalid_argument(format!("{error}. Nothing is changed"))
}
