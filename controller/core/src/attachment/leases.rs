//! `Renew` and `Release`: lease renewal and release of metalinks.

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

/// A lease is not renewed again while less than this fraction (a quarter) of it has passed; the answer is the present
/// state. This makes repeated renewals, and renewals that confirm a notice, cheap. Endpoints renew automatically after
/// more than a third.
const MIN_RENEWAL_FRACTION: u64 = 4;
/// Maximum extension of a lease without a quorum, ms. The capacity stays promised meanwhile, because only this gateway
/// ends its leases.
const MAX_EXTENSION_MS: u64 = 60_000;

impl Attachments {
    pub(super) fn renew(
        &mut self,
        now: Now,
        model: &Model,
        asker: Recipient,
        mli: u32,
    ) -> Result<Vec<Effect>, Dropped> {
        let metalink = match self.own_metalink(model, &asker, Mli(mli)) {
            Ok(Some(metalink)) if now.unix_ms() < metalink.until || !self.has_quorum => metalink.clone(),
            // The cluster has ended a lease that only this gateway had extended, so the endpoint need not pause.
            Ok(_) if now.unix_ms() < self.extended_until => {
                return self.refuse(&asker, Refused::retry(RefusalCode::NoSuchMetalink, no_such_metalink().text));
            }
            Ok(_) => return self.refuse(&asker, no_such_metalink()),
            Err(refusal) => return self.refuse(&asker, refusal),
        };
        let lasts = model.access_link(&metalink.link).map_or(0, |link| link.lease_ms(metalink.lease));
        // A clock that was set back must not promise more than a lease.
        let metalink = Metalink { until: metalink.until.min(now.unix_ms().saturating_add(lasts)), ..metalink };
        let by_policy = PolicyEffect::at_next_renewal(model, &metalink);

        if !self.has_quorum {
            if by_policy == PolicyEffect::Ends {
                let text = "the metanet no longer admits the endpoint automatically, so its lease is not extended";
                return self.refuse(&asker, Refused::new(RefusalCode::NotAdmitted, text));
            }
            let extended = now.unix_ms().saturating_add(lasts.min(MAX_EXTENSION_MS));
            self.extended_until = self.extended_until.max(extended);
            let metalink = Metalink { until: metalink.until.max(extended), ..metalink };
            return Ok(self.send_connected(now, &asker, &metalink));
        }

        let is_fresh = metalink.until.saturating_sub(now.unix_ms()) > lasts - lasts / MIN_RENEWAL_FRACTION;
        let is_unchanged = !metalink.yields && by_policy == PolicyEffect::Keeps;
        if is_fresh && is_unchanged {
            return Ok(self.send_connected(now, &asker, &metalink));
        }
        let id = metalink.id();
        let token = self.begin(now, asker, Mli(mli), Purpose::Renew(Box::new(metalink)))?;
        Ok(token.map(|token| Effect::Renew { token, metalink: id }).into_iter().collect())
    }

    pub(super) fn release(
        &mut self,
        now: Now,
        model: &Model,
        asker: Recipient,
        mli: u32,
    ) -> Result<Vec<Effect>, Dropped> {
        match self.own_metalink(model, &asker, Mli(mli)) {
            Ok(Some(metalink)) => {
                let command = Command::ReleaseMetalink { at: now.unix_ms(), metalink: metalink.id() };
                let token = self.begin(now, asker, Mli(mli), Purpose::Release(Mli(mli)))?;
                Ok(token.map(|token| Effect::Propose { token, command }).into_iter().collect())
            }
            // The metalink was released before, or its lease has ended, so the request is fulfilled.
            Ok(None) => Ok(asker.answer(&Kind::Released(Released { mli })).into_iter().collect()),
            Err(refusal) => self.refuse(&asker, refusal),
        }
    }

    pub(super) fn send_released(&mut self, model: &Model, asker: &Recipient, mli: Mli) -> Vec<Effect> {
        if self.own_metalink(model, asker, mli).is_ok() {
            self.notified.forget(mli);
        }
        asker.answer(&Kind::Released(Released { mli: mli.0 })).into_iter().collect()
    }

    /// Adds a pending request; `None` if the same one is pending, because its outcome answers this one, too.
    fn begin(&mut self, now: Now, asker: Recipient, mli: Mli, purpose: Purpose) -> Result<Option<Token>, Dropped> {
        let (endpoint, subject) = (asker.endpoint, Subject::Mli(mli));
        let is_repeated = |pending: &Purpose| discriminant(pending) == discriminant(&purpose);
        if self.flights.redirect_answer(&asker, subject, is_repeated)? {
            return Ok(None);
        }
        self.flights.begin(now.mono, PendingRequest { asker: Some(asker), endpoint, subject, purpose }).map(Some)
    }

    /// The endpoint's metalink with this number; `None` if the number is free.
    ///
    /// # Errors
    /// The metalink belongs to another endpoint. The refusal does not reveal that it exists.
    fn own_metalink<'a>(&self, model: &'a Model, asker: &Recipient, mli: Mli) -> Result<Option<&'a Metalink>, Refused> {
        match model.metalink(MetalinkId { gateway: self.gateway, mli }) {
            Some(metalink) if metalink.endpoint != asker.endpoint => Err(no_such_metalink()),
            found => Ok(found),
        }
    }
}

fn no_such_metalink() -> Refused {
    let text = "the endpoint has no such metalink: its lease has ended, or it was revoked; connect anew";
    Refused::new(RefusalCode::NoSuchMetalink, text)
}
