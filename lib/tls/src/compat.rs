//! Names of earlier releases, for programs that use this crate.

use std::net::IpAddr;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Instant;

pub use crate::TlsIdentity as Shown;
use crate::{Acceptor, Refusals};

impl Refusals {
    #[deprecated(note = "renamed to `record`")]
    #[must_use]
    pub fn to_tell(&self, source: Option<IpAddr>, now: Instant) -> Option<u64> {
        self.record(source, now)
    }
}

// Locks of the standard library implied these traits in earlier releases, which ignored poisoning.
impl UnwindSafe for Acceptor {}
impl RefUnwindSafe for Acceptor {}
impl UnwindSafe for Refusals {}
impl RefUnwindSafe for Refusals {}
