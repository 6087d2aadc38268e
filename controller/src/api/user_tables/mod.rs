//! The `Tables` service, behind `dmux entry …`: the entries of the tables that users add to dmux's P4 program
//! (proto/dmux/api/v1/tables.proto). The cluster stores them, and each controller keeps them in its switch.
//!
//! ```text
//!   a call ─▶ messages ─▶ changes, checked against this gateway's program ─▶ proposals ─▶ installation
//!                                     `dmux apply` ──┘
//! ```
//!
//! The names in the drawing are modules. "Installation" is the wait until the switches have the change. A `Scope` is
//! the set of gateways for which an entry holds.

pub(super) mod changes;
mod installation;
mod list;
mod messages;

use std::sync::Arc;

use dmux_api::TRIED_KEY;
use dmux_api::v1::tables_server::Tables;
use dmux_api::v1::{self, GetRequest};
use dmux_wire::units::counted;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use self::changes::{Removal, Scope};
pub(super) use self::installation::{Concern, fault_sentence};
use super::audit::{self, describe};
use super::parts::{self, Parts};
use super::proposal::{propose, propose_all};
use super::services::GroupsService;
use super::{backend, names};
use crate::internal::model::{Command, Level};
use crate::internal::user_tables::user_entries;
use crate::switch::user_tables::UserTables;

/// Maximum number of changes that an answer describes.
const MAX_DESCRIBED: usize = 10_000;

/// The implementation of the `Tables` service.
pub(crate) struct TablesService {
    /// Used only for its handles to the store, the switch and the other controllers.
    pub cluster: Arc<GroupsService>,
    /// The task that keeps the entries in this gateway's switch.
    pub own: Arc<UserTables>,
}

/// The status of a request that is wrong. The audit log gets a general description, because there is no command to
/// describe.
fn refused(why: impl std::fmt::Display) -> Status {
    audit::note_change("an entry of a user's table");
    Status::invalid_argument(format!("{why}. Nothing is changed"))
}

impl TablesService {
    /// Waits for the latest state, checks that the cluster can store entries, and looks up the gateways of a request.
    async fn prepare(&self, gateways: &[String]) -> Result<Scope, Status> {
        let GroupsService { store, proposal_deadline, .. } = &*self.cluster;
        backend::catch_up_with_cluster(store, *proposal_deadline).await?;
        backend::require_format(store, Level::V29).await?;
        store.read(|r| Scope::named(gateways, &names::GatewayNames::of(r))).map_err(refused)
    }

    /// Proposes commands step by step, and waits for the switches.
    async fn change(&self, steps: Vec<Vec<Command>>, concern: Concern) -> Result<Response<v1::Installation>, Status> {
        let GroupsService { store, proposal_deadline, .. } = &*self.cluster;
        let total: usize = steps.iter().map(Vec::len).sum();
        let described = steps.iter().flatten().take(MAX_DESCRIBED);
        let changes: Vec<String> = store.read(|r| described.map(|command| describe(r, command)).collect());
        let summary = match changes.as_slice() {
            [] => "nothing to change".to_owned(),
            [only] => only.clone(),
            [first, ..] => format!("{}; {first}", counted(total, "change")),
        };
        audit::note_change(&summary);

        if audit::dry_run().is_some() {
            let mut status = Status::aborted(format!("the cluster would accept it\nchange: {summary}"));
            status.metadata_mut().insert(TRIED_KEY, MetadataValue::from_static("yes"));
            return Err(status);
        }

        match steps.iter().flatten().next() {
            // A single command is proposed directly, so that its error has no count of the changes that are made.
            Some(only) if total == 1 => propose(store, only.clone(), *proposal_deadline).await.map(drop)?,
            _ => propose_all(store, steps, *proposal_deadline).await?,
        }
        let installation = self.await_switches(concern).await;
        Ok(Response::new(v1::Installation { changes, total: total as u64, ..installation }))
    }
}

#[tonic::async_trait]
impl Tables for TablesService {
    type StreamEntriesStream = Parts<v1::UserEntryList>;

    async fn put_entry(&self, request: Request<v1::UserEntry>) -> Result<Response<v1::Installation>, Status> {
        let message = request.into_inner();
        let written = messages::entry(&message).map_err(refused)?;
        let program = self.own.program();
        let mut checked = program.check(&written).map_err(refused)?;
        let scope = self.prepare(&message.gateways).await?;

        // An entry is stored under its slot, the canonical form of its key. An earlier P4 program may have given the
        // same key another slot. That one is kept, so that the entry is replaced and not doubled.
        let GroupsService { store, gateway, .. } = &*self.cluster;
        let earlier_slot = store.read(|r| {
            let mut stored = user_entries(r).of(&checked.resource);
            stored.find(|(_, entry)| entry.key == checked.entry.key).map(|(id, _)| id.slot.clone())
        });
        if let Some(slot) = earlier_slot {
            checked.slot = slot;
        }

        let wanted = scope.entries(checked);
        let commands = store.read(|r| changes::additions(user_entries(r), &wanted, program, *gateway));
        let ids = wanted.into_iter().map(|(id, _)| id).collect();
        self.change(vec![commands.map_err(refused)?], Concern::Entries { scope, ids }).await
    }

    async fn remove_entries(
        &self,
        request: Request<v1::RemoveEntriesRequest>,
    ) -> Result<Response<v1::Installation>, Status> {
        let v1::RemoveEntriesRequest { entry, all } = request.into_inner();
        let message = entry.unwrap_or_default();
        let key = messages::key(&message).map_err(refused)?;
        let scope = self.prepare(&message.gateways).await?;

        let removal = Removal { key, is_whole: all, scope };
        let ids = self.cluster.store.read(|r| removal.select(user_entries(r), self.own.program())).map_err(refused)?;
        if ids.is_empty() {
            return Err(Status::not_found(
                "there is no such entry; `dmux get entries` lists all, and one for all gateways cannot be removed at one",
            ));
        }

        let scope = Scope::of_all(&ids);
        self.change(changes::removal_steps(ids.into_iter()), Concern::Removal { scope }).await
    }

    async fn stream_entries(
        &self,
        request: Request<GetRequest>,
    ) -> Result<Response<Self::StreamEntriesStream>, Status> {
        let v1::UserEntryList { entries, silent } = self.list(request.into_inner()).await?;
        let first = v1::UserEntryList { entries: Vec::new(), silent };
        let rest = parts::split_list(entries.into_iter(), |entries| v1::UserEntryList { entries, silent: Vec::new() });
        Ok(parts::stream(std::iter::once(first).chain(rest)))
    }

    async fn get_installation(
        &self,
        request: Request<v1::InstallationRequest>,
    ) -> Result<Response<v1::Installation>, Status> {
        Ok(Response::new(self.await_own_switch(request.get_ref()).await))
    }
}
