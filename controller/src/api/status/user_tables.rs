//! The findings of `dmux status` about the entries of users' own P4 tables: those that this gateway's switch lacks, and
//! a failure of the task that writes them.
//!
//! Users may add tables to the P4 program. The cluster stores their entries, and a task of each controller writes them
//! to its switch. An entry that the switch does not get is called a fault.

use dmux_api::states::FindingKind as Kind;

use super::own::OwnChecks;
use crate::api::user_tables::fault_sentence;
use crate::switch::user_tables::SyncError;

impl OwnChecks<'_> {
    /// Reports the outcome of that task's last attempt.
    pub fn check_user_tables(&mut self) {
        let outcome = self.controller.user_tables.outcome().borrow().clone();
        if let Some(cause) = self.controller.store.read(|r| fault_sentence(r, outcome.faults.iter())) {
            let remedy = format!(
                "`dmux get entries --gateway {}` lists them; change the program or the entries, or `dmux entry remove`",
                self.name
            );
            self.warn(Kind::UserEntries, &cause, &remedy);
        }

        match &outcome.error {
            // The switch itself has a finding then.
            None | Some(SyncError::Disconnected | SyncError::NoProgram) => {}
            Some(error) => {
                let cause = format!("the entries of your own tables are not in order, because {error}");
                self.warn(Kind::UserEntries, &cause, "the controller tries again; if it lasts, read the switch's log");
            }
        }
    }
}
