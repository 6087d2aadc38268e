//! Names of earlier releases, for programs that use this crate.

use std::net::IpAddr;
use std::time::Instant;

use crate::Refusals;
pub use crate::TlsIdentity as Shown;

impl Refusals {
    #[deprecated(note = "renamed to `record`")]
    #[must_use]
    pub fn to_tell(&self, source: Option<IpAddr>, now: Instant) -> Option<u64> {
        self.record(source, now)
    }
}
