//! Names of earlier releases, for programs that use this crate.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use crate::engine::{CrashEngine, SledEngine};
use crate::{Application, Store, StoreConfig};

pub use crate::{CallFuture as Carried, RequestHandler as Answering, Transport as Wire, TransportError as Lost};

impl<A: Application> Store<A> {
    #[deprecated(note = "renamed to `reachable_members`")]
    pub async fn answering(&self, within: Duration) -> BTreeSet<u64> {
        self.reachable_members(within).await
    }
}

/// Fields that [`StoreConfig`] had in one release. They can only be read, and are `None`, because a store has no limits
/// unless [`StoreBuilder`](crate::StoreBuilder) sets them.
#[derive(Debug)]
#[non_exhaustive]
pub struct StoreLimits {
    #[deprecated(note = "replaced by `StoreBuilder::level_limit`")]
    pub level_limit: Option<u8>,
    #[deprecated(note = "replaced by `StoreBuilder::max_voters`")]
    pub voters_up_to: Option<u32>,
}

#[doc(hidden)]
impl Deref for StoreConfig {
    type Target = StoreLimits;

    #[expect(deprecated, reason = "the fields are for programs of an earlier release")]
    fn deref(&self) -> &StoreLimits {
        &StoreLimits { level_limit: None, voters_up_to: None }
    }
}

// Locks of the standard library implied these traits in earlier releases, which ignored poisoning.
impl UnwindSafe for CrashEngine {}
impl RefUnwindSafe for CrashEngine {}
impl UnwindSafe for SledEngine {}
impl RefUnwindSafe for SledEngine {}
