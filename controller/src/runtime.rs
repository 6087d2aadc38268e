//! The running controller, for `dmux controller` and for tests: its start, its reloads and its end. A controller
//! programs one P4 switch, and the two together are a gateway. The controllers of a cluster share their state through
//! the store, which is replicated by Raft.
//!
//! One task, the actor, handles all inputs one at a time. Slow operations run in other tasks, and their outcomes come
//! back as inputs. `runtime/tasks.rs` has a drawing of all tasks.
//!
//! ```text
//!   Controller::start ──▶ serve ──▶ the caller asks for the end, or a task or the store has failed
//!           ▲               │
//!           └───────────────┘ the disk works again, or this node has inherited another gateway
//! ```
//!
//! | module | content |
//! | --- | --- |
//! | `start` | the steps of a start that can fail: files, listeners and the store |
//! | `wiring`, `tasks` | the channels between the tasks; the tasks, in the order in which they are spawned |
//! | `credentials`, `own_certificates`, `listeners`, `store`, `peering` | what those steps load and open |
//! | `reload`, `renewal`, `trust` | changes while it runs: of the configuration, of certificates, of revocations |
//! | `shutdown` | the last messages before the process exits |
//! | `preflight`, `recovery` | commands for a controller that does not run |
//! | `simulated` | the controller without sockets |
//!
//! A node inherits a gateway when its machine has replaced a lost one: the cluster hands it that gateway's id, and the
//! controller starts again under that id.

mod credentials;
mod error;
mod listeners;
mod own_certificates;
mod peering;
mod preflight;
mod recovery;
mod reload;
mod renewal;
mod shutdown;
mod simulated;
mod start;
mod store;
mod tasks;
mod trust;
mod wiring;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use dmux_raft_store::{Start, Store, StoreError};
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};

use self::reload::Configuration;
use self::store::inherited_gateway;
use crate::config::{ConfigFile, ControllerConfig};
use crate::disk::DiskWatch;

pub use self::error::ControllerError;
#[doc(hidden)]
pub use self::peering::check as check_peering;
pub use self::preflight::{check, preflight_check};
pub use self::recovery::{RecoveryError, backup_of_directory, force_new_cluster, restore};
pub use self::simulated::{Parts, SimulatedController, SwitchInputs};
pub use crate::actor::clock::WallClock;
pub use crate::actor::inspection::ActorView;
pub use crate::api::{FITS_KEY, REFUSAL_KEY, RETRY_AFTER_KEY, RETRY_AT_KEY};
pub use crate::compat::{SwitchAction, SwitchEvent, SwitchInput, read_back, write};
pub use crate::replicated::Replicated;
pub use crate::switch::{PacketOutSink, Pipeline, PipelineError};

#[doc(hidden)]
pub use crate::compat::runtime::*;

/// For the crates of dmux: any release may change it.
pub mod internal {
    pub use crate::switch::{SwitchAction, SwitchEvent, SwitchInput, read_back, write};
}

/// Interval at which the store is checked for a failure, and for a gateway that this node has inherited.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(250);

/// The step after an orderly end of the tasks.
#[derive(Debug, PartialEq, Eq)]
enum AfterStop {
    End,
    /// This controller has inherited the gateway of a lost one, or its data directory can be written again.
    StartAgain,
}

/// A started controller.
pub struct Controller {
    /// The configuration at the start, for the keys that no reload changes.
    config: Arc<ControllerConfig>,
    /// The configuration after the last reload.
    configuration: Configuration,
    /// How the first start has found its cluster. A restart within this process does the same.
    started_by: Start,
    store: Store<Replicated>,
    /// The tasks that must never end. One that ends all the same returns its name.
    tasks: JoinSet<&'static str>,
    api: SocketAddr,
}

impl Controller {
    /// Opens the store, listens, and starts all tasks. Returns when everything listens, which may be before the cluster
    /// and the switch are reachable.
    pub async fn start(config: impl Into<ConfigFile>, start: Start) -> Result<Self, ControllerError> {
        Self::start_boxed(config.into(), start).await
    }

    /// rustc compiles an `async fn`, with all tasks that it spawns, in each crate that awaits it. Behind this box, the
    /// controller is compiled once, in this crate.
    #[inline(never)]
    fn start_boxed(file: ConfigFile, start: Start) -> BoxFuture<'static, Result<Self, ControllerError>> {
        Box::pin(start::start(file, start))
    }

    /// Address of the operator API.
    pub fn api(&self) -> SocketAddr {
        self.api
    }

    /// The gateway's name, for messages.
    pub fn name(&self) -> &str {
        &self.config.gateway.name
    }

    /// Runs until `shutdown` completes or a task ends unexpectedly.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> Result<(), ControllerError> {
        self.run_with_reloads(shutdown, mpsc::channel(1).1).await
    }

    /// As [`run`](Self::run), and adopts each received file as far as that needs no restart
    /// (docs/reference/configuration.md, "Reloading"). The log has the outcome.
    pub async fn run_with_reloads(
        self,
        shutdown: impl Future<Output = ()>,
        files: mpsc::Receiver<ConfigFile>,
    ) -> Result<(), ControllerError> {
        self.run_with_read_files(shutdown, ReceiverStream::new(files).map(Ok)).await
    }

    /// As [`run_with_reloads`](Self::run_with_reloads), but an item of `files` may also be the reason why the file
    /// could not be read, which `dmux status` then shows.
    pub async fn run_with_read_files(
        mut self,
        shutdown: impl Future<Output = ()>,
        mut files: impl Stream<Item = Result<ConfigFile, String>> + Unpin,
    ) -> Result<(), ControllerError> {
        tokio::pin!(shutdown);
        let mut disk = DiskWatch::new(self.config.data.clone());
        while self.serve(&mut shutdown, &mut files, &mut disk).await? == AfterStop::StartAgain {
            let file = ConfigFile::clone(&self.configuration.current.borrow());
            self = Self::start(file, self.started_by.clone()).await?;
        }
        Ok(())
    }

    /// Supervises the tasks and handles reloads, until the controller has to end or to start again. Then stops the
    /// tasks and the store.
    async fn serve(
        &mut self,
        mut shutdown: impl Future<Output = ()> + Unpin,
        files: &mut (impl Stream<Item = Result<ConfigFile, String>> + Unpin),
        disk: &mut DiskWatch,
    ) -> Result<AfterStop, ControllerError> {
        let mut watchdog = tokio::time::interval(WATCHDOG_INTERVAL);
        let outcome = loop {
            tokio::select! {
                () = &mut shutdown => {
                    shutdown::notify_neighbours(&self.configuration).await;
                    break Ok(AfterStop::End);
                }
                Some(file) = files.next() => self.configuration.reload(file).await,
                ended = self.tasks.join_next() => {
                    // A task that has panicked returns no name.
                    let name = ended.and_then(Result::ok).unwrap_or("task");
                    break Err(ControllerError::Ended(name));
                }
                _ = watchdog.tick() => match self.must_restart(disk).await {
                    Ok(false) => {}
                    Ok(true) => break Ok(AfterStop::StartAgain),
                    Err(error) => break Err(error),
                },
            }
        };

        self.tasks.shutdown().await;
        self.store.shutdown().await;
        outcome
    }

    /// Whether the controller has to start again within this process.
    ///
    /// # Errors
    /// The store has failed, and the gateway cannot serve without it.
    async fn must_restart(&self, disk: &mut DiskWatch) -> Result<bool, ControllerError> {
        if let Some(error) = self.store.failure() {
            // After a fault of the disk, the gateway goes on with its copy of the state, if it has one.
            let is_disk_fault = matches!(error, StoreError::Io { .. });
            let has_state = *self.store.changed().borrow() > 0;
            if !is_disk_fault || !has_state {
                return Err(error.into());
            }
            if disk.may_restart(&error).await {
                return Ok(true);
            }
        }
        Ok(inherited_gateway(&self.config, &self.store).is_some())
    }
}
