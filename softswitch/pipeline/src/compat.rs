//! Methods and traits of earlier releases. They must be in the crate of their type.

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

// Locks of the standard library implied these traits in earlier releases, which ignored poisoning.
impl RefUnwindSafe for Digests {}
impl UnwindSafe for EgressQueues {}
impl RefUnwindSafe for EgressQueues {}
impl UnwindSafe for Program {}
impl RefUnwindSafe for Program {}
impl RefUnwindSafe for Replication {}
impl UnwindSafe for Worker {}
impl RefUnwindSafe for Worker {}
