//! The state from which this gateway serves: its replica, with its provisional registrations.
//!
//! Without a quorum, the cluster cannot record a router that registers here. The gateway serves it all the same, from
//! an *overlay*: a copy of the replica with that registration added. The actor and the operator API read through
//! [`KnownState`], which shows the overlay while there is one.

use std::collections::BTreeSet;
use std::sync::Arc;

use dmux_raft_store::Store;
use parking_lot::{RecursiveRwLock, RecursiveRwLockWriteGuard};

use crate::internal::model::{Model, RegistrationKey};
use crate::replicated::Replicated;

/// A copy of the replica with further registrations.
#[derive(Debug)]
pub(crate) struct Overlay {
    pub model: Model,
    /// The registrations that the replica lacks.
    pub provisional: BTreeSet<RegistrationKey>,
}

/// A handle that is cheap to clone. Only the actor writes.
#[derive(Clone)]
pub(crate) struct KnownState {
    store: Store<Replicated>,
    /// `None` while there are no provisional registrations.
    overlay: Arc<RecursiveRwLock<Option<Overlay>>>,
}

impl KnownState {
    /// Begins without an overlay.
    pub fn new(store: Store<Replicated>) -> Self {
        Self { store, overlay: Arc::default() }
    }

    /// Reads the state. It is locked meanwhile, so keep `read` short.
    pub fn read<T>(&self, read: impl FnOnce(&Model) -> T) -> T {
        match &*self.overlay.read() {
            Some(overlay) => read(&overlay.model),
            None => self.store.read(|replica| read(replica)),
        }
    }

    /// The registrations that only this gateway has.
    pub fn provisional(&self) -> BTreeSet<RegistrationKey> {
        self.overlay.read().as_ref().map(|overlay| overlay.provisional.clone()).unwrap_or_default()
    }

    /// Whether reads show an overlay in place of the replica.
    pub fn has_overlay(&self) -> bool {
        self.overlay.read().is_some()
    }

    /// Locks the overlay for a change. Reading the state meanwhile would deadlock.
    pub fn lock_overlay(&self) -> RecursiveRwLockWriteGuard<'_, Option<Overlay>> {
        self.overlay.write()
    }
}
