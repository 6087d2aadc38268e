//! The dry run of a command: what the cluster would answer, and which entries this gateway's switch would get or lose.
//!
//! The command is applied to a copy of the replicated state. The plan, which is the set of table entries that the
//! switch should have, is then computed for both states and compared. `proposal.rs` calls this in place of the
//! proposal.

use std::sync::Arc;

use dmux_api::TRIED_KEY;
use dmux_raft_store::Store;
use tokio::sync::{mpsc, watch};
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::descriptions::describe;
use crate::actor::inbox::Input;
use crate::api::backend;
use crate::api::refusals::status_with_name;
use crate::config::ConfigFile;
use crate::internal::model::Command;
use crate::internal::plan::{Difference, plan};
use crate::replicated::Replicated;
use crate::selection::Selection;
use crate::site::SiteConfig;

/// Maximum number of entries in the answer to a dry run.
const MAX_NAMED: usize = 16;

/// Maximum length of a change's description, in characters.
pub(super) const MAX_DESCRIPTION: usize = 400;

/// What a plan needs beside the replicated state: the site's configuration, and the inbox of the actor, the task that
/// has this controller's own observations.
#[derive(Clone)]
pub(crate) struct DryRun {
    pub(super) config: watch::Receiver<Arc<ConfigFile>>,
    pub(super) inputs: mpsc::Sender<Input>,
}

impl DryRun {
    /// Applies a command to a copy of the state. The result is always a status, so that the service stops as after a
    /// failed proposal: the cluster's refusal, or `Aborted` with the effects and the metadata key [`TRIED_KEY`].
    pub(crate) async fn try_command(&self, store: &Store<Replicated>, command: Command) -> Status {
        let local = match backend::ask_actor(&self.inputs, Input::Local).await {
            Ok(local) => local,
            Err(status) => return status,
        };
        let (before, applied) = store.read(|r| (r.clone(), *store.changed().borrow()));
        let site: SiteConfig = self.config.borrow().site.clone();
        let description: String = describe(&before, &command).chars().take(MAX_DESCRIPTION).collect();

        // Two whole plans take too long for the runtime's thread.
        let trial = tokio::task::spawn_blocking(move || {
            let mut after = before.clone();
            let reply = after.0.apply_command(applied + 1, &command);
            if let Some(refusal) = reply.refusal() {
                return Err(status_with_name(&before, refusal));
            }

            let (old_plan, _) = plan(&before, &local, &site, &Selection::default());
            let (new_plan, _) = plan(&after, &local, &site, &Selection::default());
            Ok(old_plan.changed_keys(&new_plan).map(|(how, key)| (how, key.to_string())).collect::<Vec<_>>())
        });

        match trial.await {
            Ok(Ok(changes)) => {
                let mut status = Status::aborted(format!("{}\nchange: {description}", self.summary(&changes)));
                status.metadata_mut().insert(TRIED_KEY, MetadataValue::from_static("yes"));
                status
            }
            Ok(Err(refused)) => refused,
            Err(error) => Status::internal(error.to_string()),
        }
    }

    /// Counts the table entries that this gateway's switch would get, lose and change, and lists the keys of the first
    /// ones.
    fn summary(&self, changes: &[(Difference, String)]) -> String {
        let count = |wanted| changes.iter().filter(|(how, _)| *how == wanted).count();
        let added = count(Difference::Missing);
        let removed = count(Difference::Unexpected);
        let changed = count(Difference::Different);
        let mut text = format!(
            "the cluster would accept it; the switch of {} would get {added} {}, lose {removed}, and change {changed}",
            self.config.borrow().gateway.name,
            if added == 1 { "entry" } else { "entries" }
        );

        for (how, what) in changes.iter().take(MAX_NAMED) {
            let sign = match how {
                Difference::Missing => '+',
                Difference::Unexpected => '-',
                Difference::Different => '~',
            };
            text += &format!("\n  {sign} {what}");
        }
        if changes.len() > MAX_NAMED {
            text += &format!("\n  and {} more", changes.len() - MAX_NAMED);
        }
        text
    }
}
