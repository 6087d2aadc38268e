//! Backup of the state to a file, and a new cluster from a backup.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::{Membership, SnapshotMeta};

use super::Store;
use crate::app::Application;
use crate::config::MAX_ADDR_BYTES;
use crate::engine::{Engine, SledEngine};
use crate::error::{OpenStep, ReadError, StoreError};
use crate::format::{self, Identity};
use crate::member_runtime::run_blocking;
use crate::open::initialize_from_snapshot;
use crate::state;
use crate::status::Member;
use crate::types::StoredMembership;

impl<A: Application> Store<A> {
    /// Returns the state with everything that any node acknowledged before the call, in the format of a directory's
    /// `snapshot` file.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn backup(&self, within: Duration) -> Result<Vec<u8>, ReadError> {
        self.linearizable(within).await?;
        self.local_backup()
    }

    /// Returns this node's copy of the state, in the same format. It needs no quorum, and may lack the latest changes.
    ///
    /// # Errors
    /// [`ReadError`] if this node has applied nothing yet.
    pub fn local_backup(&self) -> Result<Vec<u8>, ReadError> {
        if *self.changed().borrow() == 0 {
            return Err(ReadError::Stopped("this node has no copy of the state yet".to_owned()));
        }
        run_blocking(|| state::backup_of(&*self.inner.shared)).map_err(|e| ReadError::Stopped(e.to_string()))
    }

    /// Creates the directory of the first member of a new cluster. Its initial state comes from a backup, or from the
    /// `snapshot` file of an otherwise lost directory. Start it with [`Start::Existing`](crate::Start::Existing); other
    /// nodes can join it.
    ///
    /// # Errors
    /// [`StoreError`]; [`StoreError::NotEmpty`] if the directory has a store already.
    pub fn restore(dir: &Path, id: u64, addr: &str, backup: &[u8]) -> Result<(), StoreError> {
        let unusable = |why: String| StoreError::Backup(why);
        if id == 0 || addr.is_empty() || addr.len() > MAX_ADDR_BYTES {
            return Err(StoreError::Config(format!("node {id} at {addr:?} cannot be a member")));
        }
        let (meta, data) = format::decode_snapshot_file(backup).map_err(|e| unusable(e.to_string()))?;
        let data = state::restored::<A>(&data).map_err(|e| unusable(e.to_string()))?;
        let last =
            meta.last_log_id.ok_or_else(|| unusable("it comes from a cluster without any log entries".to_owned()))?;
        let engine: Arc<dyn Engine> = Arc::new(SledEngine::open(dir)?);
        let identity = Identity { node_id: id, incarnation: rand::random::<u64>() | 1 };
        let member = Member { addr: addr.to_owned(), incarnation: identity.incarnation };
        let membership = Membership::from(BTreeMap::from([(id, member)]));
        let meta = SnapshotMeta { last_membership: StoredMembership::new(Some(last), membership), ..meta };
        let founded = format::encode_snapshot_file(&meta, &data)
            .and_then(|file| initialize_from_snapshot(&engine, identity, last, &file));
        engine.close();
        match founded {
            Ok(true) => Ok(()),
            Ok(false) => Err(StoreError::NotEmpty { dir: dir.to_owned() }),
            Err(e) => Err(StoreError::of_engine(e, OpenStep::Write, dir)),
        }
    }
}
