//! An engine that reports the first failed write of another one, whichever task has made it.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::watch;

use super::{Engine, EngineError, Op, Pair};
use crate::error::{OpenStep, StoreError};

pub(crate) struct WatchedEngine {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) dir: PathBuf,
    /// The error that stops the member.
    pub(crate) failure: watch::Sender<Option<StoreError>>,
}

impl WatchedEngine {
    fn watch(&self, written: Result<(), EngineError>) -> Result<(), EngineError> {
        if let Err(error @ EngineError::Io(_)) = &written
            && self.failure.borrow().is_none()
        {
            self.failure.send_replace(Some(StoreError::of_engine(error.clone(), OpenStep::Write, &self.dir)));
        }
        written
    }
}

impl Engine for WatchedEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.engine.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, EngineError> {
        self.engine.scan(from, to, limit)
    }

    fn write(&self, batch: Vec<Op>) -> Result<(), EngineError> {
        self.watch(self.engine.write(batch))
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.watch(self.engine.sync())
    }

    fn write_file(&self, name: &str, bytes: &[u8]) -> Result<(), EngineError> {
        self.watch(self.engine.write_file(name, bytes))
    }

    fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, EngineError> {
        self.engine.read_file(name)
    }

    fn is_in_memory(&self) -> bool {
        self.engine.is_in_memory()
    }

    fn has_journal(&self) -> bool {
        self.engine.has_journal()
    }

    fn begin_journal(&self) -> Result<(), EngineError> {
        self.watch(self.engine.begin_journal())
    }

    fn end_journal(&self) -> Result<(), EngineError> {
        self.engine.end_journal()
    }

    fn close(&self) {
        self.engine.close();
    }
}
