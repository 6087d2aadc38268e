//! What keeps applications compiling that were written for earlier releases: a method under its former name, and marker
//! traits that these types had automatically. Nothing in the switch uses them. They are in this crate because Rust
//! allows such implementations only beside their types.

use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::digest::Digests;
use crate::replication::Replication;
use crate::{Batch, EgressQueues, Program, Worker};

impl Batch<'_, '_> {
    #[deprecated(note = "renamed to `prefetch`")]
    pub fn coming(&mut self, frame: &[u8]) {
        self.prefetch(frame)
    }
}

// In earlier releases these types had locks of the standard library, which imply these traits; those of `parking_lot`
// do not. The types are as safe after a panic as before, because poisoning was ignored.
impl RefUnwindSafe for Digests {}
impl UnwindSafe for EgressQueues {}
impl RefUnwindSafe for EgressQueues {}
impl UnwindSafe for Program {}
impl RefUnwindSafe for Program {}
impl RefUnwindSafe for Replication {}
impl UnwindSafe for Worker {}
impl RefUnwindSafe for Worker {}
