//! Methods of earlier releases. They must be in the crate of their type.

use crate::Batch;

impl Batch<'_, '_> {
    #[deprecated(note = "renamed to `prefetch`")]
    pub fn coming(&mut self, frame: &[u8]) {
        self.prefetch(frame)
    }
}
