//! The CA behind each router: the registrar has the cluster record it, and believes that record more than the router.

use super::RegistrationView;
use super::registrar::Registrar;
use crate::model::certified::{AuthorityRecord, Certified};
use crate::model::{Command, Fingerprint, Level, RegistrationKey};

#[doc(hidden)]
impl Registrar {
    /// Promises that each proposal passes [`with_authority`](Self::with_authority). Routers without a record are then asked
    /// to register again.
    pub fn record_authorities(&mut self) {
        self.records_authorities = true;
    }

    /// Adds the router's CA to a registration that this registrar has verified. Any other command stays as it is.
    pub fn with_authority(&self, level: Level, command: Command) -> Command {
        let (at, registration, signed) = match &command {
            Command::Register { at, registration } => (at, registration, None),
            Command::RegisterSigned { at, registration, signed } => (at, registration, Some(signed)),
            _ => return command,
        };
        match self.notes.verified_authority(&registration.key) {
            Some(authority) if level >= Level::V28 => {
                Certified::Router { registration: registration.clone(), signed: signed.cloned() }.by(authority, *at)
            }
            _ => command,
        }
    }
}

impl Registrar {
    /// The start of the key of a router's CA, or 0 if it is unknown.
    pub(super) fn authority_of(&self, view: &dyn RegistrationView, key: &RegistrationKey) -> u64 {
        match view.authority(key) {
            AuthorityRecord::Known(authority) => authority.short(),
            AuthorityRecord::Missing | AuthorityRecord::NotKept => self.notes.authority_of(key),
        }
    }

    /// Whether the cluster should have a record of a router's CA, and has none. Provisional registrations never have one.
    pub(super) fn lacks_authority(&self, view: &dyn RegistrationView, key: &RegistrationKey) -> bool {
        self.records_authorities && !self.has_provisional && view.authority(key) == AuthorityRecord::Missing
    }

    /// Whether a registration has to be proposed for its CA alone.
    pub(super) fn is_authority_news(
        &self,
        view: &dyn RegistrationView,
        key: &RegistrationKey,
        new: Fingerprint,
    ) -> bool {
        self.lacks_authority(view, key) || matches!(view.authority(key), AuthorityRecord::Known(known) if known != new)
    }
}
