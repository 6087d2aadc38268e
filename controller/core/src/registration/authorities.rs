//! The CA that has certified each router, so that the removal of a CA ends its routers' registrations.
//!
//! Only the gateway at which a router registers sees its chain. So that gateway has the cluster record the CA with the
//! registration, and a gateway that adopts the router reads the record. (A gateway *adopts* a router when anycast
//! routing brings it the keepalives, which have no certificates.) Without a record, a gateway has only its own notes:
//! the chain that it has verified, or else the CA that the router names in its keepalives.

use super::RegistrationView;
use super::registrar::Registrar;
use crate::model::certified::{AuthorityRecord, Certified};
use crate::model::{Command, Fingerprint, Level, RegistrationKey};

#[doc(hidden)]
impl Registrar {
    /// Declares that the caller passes each proposed command through [`with_authority`](Self::with_authority). From
    /// then on, routers without a record of their CA are asked to register again.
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
        // `level` is the version of the replicated log's format. Earlier versions have no records of CAs.
        match self.notes.verified_authority(&registration.key) {
            Some(authority) if level >= Level::V28 => {
                Certified::Router { registration: registration.clone(), signed: signed.cloned() }.by(authority, *at)
            }
            _ => command,
        }
    }
}

impl Registrar {
    /// The [short fingerprint](Fingerprint::short) of a router's CA, or 0 if the CA is unknown.
    pub(super) fn authority_of(&self, view: &dyn RegistrationView, key: &RegistrationKey) -> u64 {
        match view.authority(key) {
            AuthorityRecord::Known(authority) => authority.short(),
            AuthorityRecord::Missing | AuthorityRecord::NotKept => self.notes.authority_of(key),
        }
    }

    /// Whether a result of [`authority_of`](Self::authority_of) names a CA that is not trusted any more.
    pub(super) fn is_authority_removed(&self, authority: u64) -> bool {
        let is_known = authority != 0;
        is_known && !self.authorities.has(authority)
    }

    /// Whether the cluster should have a record of a router's CA, and has none. It is false while this gateway has
    /// provisional registrations: those that it has accepted without a quorum, and that so cannot have a record.
    pub(super) fn lacks_authority(&self, view: &dyn RegistrationView, key: &RegistrationKey) -> bool {
        self.records_authorities && !self.has_provisional && view.authority(key) == AuthorityRecord::Missing
    }

    /// Whether the record of a router's CA is missing, or names another CA than the `verified` one. The registration
    /// has to be proposed then, even if its attributes are unchanged.
    pub(super) fn is_authority_unrecorded(
        &self,
        view: &dyn RegistrationView,
        key: &RegistrationKey,
        verified: Fingerprint,
    ) -> bool {
        let names_another = matches!(view.authority(key), AuthorityRecord::Known(recorded) if recorded != verified);
        names_another || self.lacks_authority(view, key)
    }
}
