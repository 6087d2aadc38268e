//! `Renew` and `Release`: lease renewal and release of metalinks.
//!
//! A *metalink* is a channel with a promised rate between an endpoint on a LAN and a *metanet*, the network of one
//! protocol and provider. The MLI is its number. It lasts until its lease ends, so its endpoint renews the lease again
//! and again. The cluster records renewals and releases; `connect` handles its replies. Without a quorum, the gateway
//! extends leases by itself for a short time, so that endpoints keep their metalinks.

use std::mem::discriminant;

use dmux_wire::Now;
use dmux_wire::control::RefusalCode;
use dmux_wire::metalink::{Kind, Released};

use super::answers::Recipient;
use super::pending::{PendingRequest, Purpose, Subject};
use super::{Attachments, Dropped, Effect, Token};
use crate::admission::Refused;
use crate::model::policy::PolicyEffect;
use crate::model::{Command, Metalink, MetalinkId, Mli, Model};

/// The cluster is asked to renew a lease only after a quarter of it has passed. An earlier request is answered with the
/// present state. That makes repetitions cheap, and also the renewals by which endpoints confirm a gateway's notice of
/// a change. Endpoints renew automatically after more than a third.
const RENEWAL_AGE_DIVISOR: u64 = 4;
/// Maximum extension of a lease without a quorum, ms. The capacity stays promised meanwhile, because only this gateway
/// ends its leases.
const MAX_EXTENSION_MS: u64 = 60_000;

impl Attachments {
    /// Handles a `Renew` request for the metalink with this number.
    pub(super) fn renew(
        &mut self,
        now: Now,
        model: &Model,
        recipient: Recipient,
        mli: u32,
    ) -> Result<Vec<Effect>, Dropped> {
        let found = match self.own_metalink(model, &recipient, Mli(mli)) {
            Ok(found) => found,
            Err(refusal) => return self.refuse(&recipient, refusal),
        };
        // Without a quorum, the replicated lease may have ended while this gateway extends it.
        let renewable = found.filter(|metalink| now.unix_ms() < metalink.until || !self.has_quorum);
        let Some(mut metalink) = renewable.cloned() else {
            let mut refusal = no_such_metalink();
            if now.unix_ms() < self.extended_until {
                // The cluster has ended a lease that only this gateway had extended, so the endpoint need not pause.
                refusal = Refused::retry(refusal.code, refusal.text);
            }
            return self.refuse(&recipient, refusal);
        };

        let lease_ms = model.access_link(&metalink.link).map_or(0, |link| link.lease_ms(metalink.lease));
        // A clock that was set back must not promise more than a lease.
        metalink.until = metalink.until.min(now.unix_ms().saturating_add(lease_ms));
        // The metanet's rules for admission may have changed since the metalink was granted.
        let policy_effect = PolicyEffect::at_next_renewal(model, &metalink);

        if !self.has_quorum {
            if policy_effect == PolicyEffect::Ends {
                let text = "the metanet no longer admits the endpoint automatically, so its lease is not extended";
                return self.refuse(&recipient, Refused::new(RefusalCode::NotAdmitted, text));
            }
            let extended = now.unix_ms().saturating_add(lease_ms.min(MAX_EXTENSION_MS));
            self.extended_until = self.extended_until.max(extended);
            metalink.until = metalink.until.max(extended);
            return Ok(self.send_connected(now, &recipient, &metalink));
        }

        let left_ms = metalink.until.saturating_sub(now.unix_ms());
        let is_fresh = left_ms > lease_ms - lease_ms / RENEWAL_AGE_DIVISOR;
        // A metalink yields when a long-term claim needs its capacity, and the cluster then refuses the renewal.
        let is_unchanged = !metalink.yields && policy_effect == PolicyEffect::Keeps;
        if is_fresh && is_unchanged {
            return Ok(self.send_connected(now, &recipient, &metalink));
        }

        let id = metalink.id();
        let token = self.begin_unless_repeated(now, recipient, Mli(mli), Purpose::Renew(Box::new(metalink)))?;
        Ok(token.map(|token| Effect::Renew { token, metalink: id }).into_iter().collect())
    }

    /// Handles a `Release` request for the metalink with this number.
    pub(super) fn release(
        &mut self,
        now: Now,
        model: &Model,
        recipient: Recipient,
        mli: u32,
    ) -> Result<Vec<Effect>, Dropped> {
        match self.own_metalink(model, &recipient, Mli(mli)) {
            Ok(Some(metalink)) => {
                let command = Command::ReleaseMetalink { at: now.unix_ms(), metalink: metalink.id() };
                let token = self.begin_unless_repeated(now, recipient, Mli(mli), Purpose::Release(Mli(mli)))?;
                Ok(token.map(|token| Effect::Propose { token, command }).into_iter().collect())
            }
            // The metalink was released before, or its lease has ended, so the request is fulfilled.
            Ok(None) => Ok(recipient.answer(&Kind::Released(Released { mli })).into_iter().collect()),
            Err(refusal) => self.refuse(&recipient, refusal),
        }
    }

    /// Confirms a release that the cluster has committed.
    pub(super) fn send_released(&mut self, model: &Model, recipient: &Recipient, mli: Mli) -> Vec<Effect> {
        // The endpoint needs no notice of its own release. But the number may already belong to another endpoint.
        if self.own_metalink(model, recipient, mli).is_ok() {
            self.notified.forget(mli);
        }
        recipient.answer(&Kind::Released(Released { mli: mli.0 })).into_iter().collect()
    }

    /// Adds a pending request; `None` if the same one is pending, because its outcome answers this one, too.
    fn begin_unless_repeated(
        &mut self,
        now: Now,
        recipient: Recipient,
        mli: Mli,
        purpose: Purpose,
    ) -> Result<Option<Token>, Dropped> {
        let subject = Subject::Mli(mli);
        let is_repeated = |pending: &Purpose| discriminant(pending) == discriminant(&purpose);
        if self.pending.redirect_answer(&recipient, subject, is_repeated)? {
            return Ok(None);
        }
        self.pending.begin(now.mono, PendingRequest::answering(recipient, subject, purpose)).map(Some)
    }

    /// The endpoint's metalink with this number; `None` if the number is free.
    ///
    /// # Errors
    /// The metalink belongs to another endpoint. The refusal does not reveal that it exists.
    fn own_metalink<'a>(
        &self,
        model: &'a Model,
        recipient: &Recipient,
        mli: Mli,
    ) -> Result<Option<&'a Metalink>, Refused> {
        match model.metalink(MetalinkId { gateway: self.gateway, mli }) {
            Some(metalink) if metalink.endpoint != recipient.endpoint => Err(no_such_metalink()),
            found => Ok(found),
        }
    }
}

fn no_such_metalink() -> Refused {
    let text = "the endpoint has no such metalink: its lease has ended, or it was revoked; connect anew";
    Refused::new(RefusalCode::NoSuchMetalink, text)
}
