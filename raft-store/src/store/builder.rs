//! Optional settings of a store. They are not fields of [`StoreConfig`], because programs construct that with all of
//! its fields.

use std::sync::Arc;

use super::Store;
use crate::app::Application;
use crate::config::StoreConfig;
use crate::engine::Engine;
use crate::error::StoreError;
use crate::simulated::Simulated;

/// The values of the optional settings.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Options {
    pub(super) level_limit: Option<u8>,
    pub(super) max_voters: Option<u32>,
    pub(super) read_if_unwritable: bool,
}

/// Opens a store with optional settings.
pub struct StoreBuilder {
    config: StoreConfig,
    options: Options,
}

impl StoreBuilder {
    pub fn new(config: StoreConfig) -> StoreBuilder {
        StoreBuilder { config, options: Options::default() }
    }

    /// Limits the [level](crate::Application::NEWEST_LEVEL) that this node reports as supported. The cluster stays at
    /// that level, so that a downgrade to the previous release remains possible. `None`: no limit.
    #[must_use]
    pub fn level_limit(mut self, level: Option<u8>) -> StoreBuilder {
        self.options.level_limit = level;
        self
    }

    /// With [`Start::Join`](crate::Start::Join) without a replaced node: become a voter only if there are fewer than
    /// this, otherwise a learner. A learner remains one after a restart. `None`: always a voter.
    #[must_use]
    pub fn max_voters(mut self, max: Option<u32>) -> StoreBuilder {
        self.options.max_voters = max;
        self
    }

    /// Opens a member's directory even if it cannot be written, as on a full disk. The store has then stopped with
    /// [`StoreError::Io`], as after a failed write, and [`Store::read`] serves the directory's state.
    #[must_use]
    pub fn read_if_unwritable(mut self) -> StoreBuilder {
        self.options.read_if_unwritable = true;
        self
    }

    /// Same as [`Store::open`].
    ///
    /// # Errors
    /// [`StoreError`]; nothing on disk is changed by a refusal.
    pub async fn open<A: Application>(self, initial: A) -> Result<Store<A>, StoreError> {
        let engine = Store::<A>::engine_of(&self.config).await?;
        Store::open_or_close(engine, None, self.config, self.options, initial).await
    }

    /// Same as [`Store::open_on`].
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn open_on<A: Application>(self, engine: Arc<dyn Engine>, initial: A) -> Result<Store<A>, StoreError> {
        Store::open_or_close(engine, None, self.config, self.options, initial).await
    }

    /// Same as [`Store::open_simulated`].
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn open_simulated<A: Application>(
        self,
        simulated: Simulated,
        initial: A,
    ) -> Result<Store<A>, StoreError> {
        Store::open_or_close(simulated.engine.clone(), Some(simulated), self.config, self.options, initial).await
    }
}
