//! Keeps the cluster's record of the CA behind each metalink, and ends the metalinks of CAs that the files no longer have.

use std::collections::BTreeMap;

use super::Attachments;
use crate::model::certified::Certified;
use crate::model::{Command, Level, MAX_RENEWALS, Model};

#[doc(hidden)]
impl Attachments {
    /// Adds the endpoint's CA to a claim. Any other command stays as it is.
    pub fn with_authority(&self, model: &Model, command: Command) -> Command {
        if let Command::ClaimMetalink { at, claim } = &command
            && model.level() >= Level::V28
            && let Some(authority) = self.members.authority(&claim.endpoint)
        {
            return Certified::Claim(claim.clone()).by(authority, *at);
        }
        command
    }

    /// The commands that are due for this gateway's metalinks. They follow from the state alone, so they are repeated until
    /// the cluster has applied them, also after a restart or a lost quorum.
    pub fn authority_commands(&self, model: &Model, at: u64) -> Vec<Command> {
        if model.level() < Level::V28 {
            return Vec::new();
        }

        let mut commands = Vec::new();
        let mut unrecorded: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for metalink in model.metalinks_of(self.gateway).filter(|metalink| !metalink.chain.is_empty()) {
            let recorded = model.authority_of_metalink(metalink.id());
            match self.members.authority(&metalink.endpoint) {
                Some(verified) if Some(verified) != recorded => {
                    unrecorded.entry(verified).or_default().push(metalink.id())
                }
                None if recorded.is_some_and(|authority| !self.authorities.has(authority.short())) => {
                    commands.push(Command::ReleaseMetalink { at, metalink: metalink.id() });
                }
                _ => {}
            }
        }

        for (authority, ids) in unrecorded {
            commands.extend(ids.chunks(MAX_RENEWALS).map(|ids| Certified::Metalinks(ids.to_vec()).by(authority, at)));
        }
        commands
    }
}
