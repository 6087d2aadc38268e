//! The CA that has certified the endpoint of each metalink, so that the removal of a CA ends its metalinks.
//!
//! A *metalink* is a channel with a promised rate for an *endpoint*, a station on a LAN; a *claim* is the command that
//! creates it. The endpoint shows its certificates only when it *attaches* to the gateway.
//!
//! A metalink outlasts a restart of the controller, but the attachment with the endpoint's chain does not. So the
//! cluster records the CA with the metalink. The replicated log has such records from version [`Level::V28`] of its
//! format on.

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
            && let Some(authority) = self.attached.authority(&claim.endpoint)
        {
            return Certified::Claim(claim.clone()).by(authority, *at);
        }
        command
    }

    /// The commands that record the CAs of this gateway's metalinks, and that release the metalinks of removed CAs.
    /// They follow from the state alone, so they are repeated until the cluster has applied them, also after a restart
    /// or a lost quorum.
    pub fn authority_commands(&self, model: &Model, at: u64) -> Vec<Command> {
        if model.level() < Level::V28 {
            return Vec::new();
        }

        let mut commands = Vec::new();
        let mut unrecorded: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for metalink in model.metalinks_of(self.gateway) {
            let has_certificate = !metalink.chain.is_empty();
            if !has_certificate {
                continue;
            }

            // The CA of an attached endpoint is the current one. For any other endpoint, only the record is known.
            let recorded = model.authority_of_metalink(metalink.id());
            if let Some(verified) = self.attached.authority(&metalink.endpoint) {
                if recorded != Some(verified) {
                    unrecorded.entry(verified).or_default().push(metalink.id());
                }
            } else if let Some(recorded) = recorded
                && !self.authorities.has(recorded.short())
            {
                commands.push(Command::ReleaseMetalink { at, metalink: metalink.id() });
            }
        }

        for (authority, metalinks) in unrecorded {
            for batch in metalinks.chunks(MAX_RENEWALS) {
                commands.push(Certified::Metalinks(batch.to_vec()).by(authority, at));
            }
        }
        commands
    }
}
