//! The two steps by which the operators of two clusters begin a peering.
//!
//!  1. `dmux peer invite` makes a token with this cluster's addresses, its CAs and a secret. The operator sends it to
//!     the other one.
//!  2. `dmux peer accept`, at the other cluster, connects to those addresses and presents the secret.
//!
//! Each step returns a change of the replicated state. The operator API proposes it, so that it is in the audit log.

use std::time::Duration;

use dmux_controller_core::peering::Token;

use super::connection::unavailable;
use super::service::{Peering, Welcomed, at_address, more_informative};
use crate::internal::model::peering::{PeeringChange, PeeringRefusal, Reason};
use crate::random::random_bytes;

impl Peering {
    /// A token, and the change that makes it valid.
    pub fn invite(&self, valid_for: Duration, name: Option<String>) -> Result<(Token, PeeringChange), PeeringRefusal> {
        let secret = random_bytes().ok_or_else(|| unavailable("the operating system provides no random numbers"))?;
        let expires_at = self.clock.unix_ms().saturating_add(valid_for.as_millis() as u64);
        let token = Token::new(self.store.read(|replica| replica.description(None))?, secret, expires_at);
        let change = PeeringChange::Invite { invitation: token.invitation(), expires_at, name };
        Ok((token, change))
    }

    /// Presents a token to its cluster. Returns the change that completes the peering here.
    pub async fn accept(&self, token: &Token, name: Option<String>) -> Result<PeeringChange, PeeringRefusal> {
        self.store.read(|replica| token.check(replica, self.clock.unix_ms(), name.as_deref()))?;
        let mut failure = None;
        for address in &token.addresses {
            match self.greet(address, token.cluster, &token.authorities, Some(token)).await {
                Ok(Welcomed { description, authority, .. }) => {
                    return Ok(PeeringChange::Accept { invitation: token.invitation(), description, authority, name });
                }
                Err(refusal) => failure = Some(more_informative(failure, at_address(address, &refusal))),
            }
        }

        let PeeringRefusal { reason, text } = failure.unwrap_or_else(|| unavailable("the token has no address"));
        let remedy = if reason == Reason::Unavailable { "; the token stays valid, so repeat the command" } else { "" };
        Err(reason.because(format!("cluster {} at {text}{remedy}", token.name)))
    }
}
