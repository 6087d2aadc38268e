//! The running controller. One task, the actor, handles all inputs one at a time. Slow operations run in other tasks,
//! and their outcomes come back as inputs.
//!
//! ```text
//!   gateway claim ──epoch──▶ switch task ◀──actions── actor ──proposals──▶ Raft (spawned, each with a deadline)
//!                          │  ▲                    ▲ │                        │
//!                          └──┼─── events ─────────┘ └── snapshot (watch) ─▶ operator API
//!                             └─ packet-outs         ◀── outcomes ────────────┘
//! ```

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
mod trust;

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
use crate::actor::inbox::Input;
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

/// The step after an orderly end of the tasks.
#[derive(Debug, PartialEq, Eq)]
enum AfterStop {
    End,
    /// This controller has taken over the gateway of a lost one, or its data directory can be written again.
    StartAgain,
}

/// A started controller.
pub struct Controller {
    config: Arc<ControllerConfig>,
    configuration: Configuration,
    started_by: Start,
    store: Store<Replicated>,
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
        Box::pin(Self::start_tasks(file, start))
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

    /// As [`run`](Self::run), and adopts each received file as far as that needs no restart (docs/reference/configuration.md,
    /// "Reloading"). The log has the outcome.
    pub async fn run_with_reloads(
        self,
        shutdown: impl Future<Output = ()>,
        files: mpsc::Receiver<ConfigFile>,
    ) -> Result<(), ControllerError> {
        self.run_with_read_files(shutdown, ReceiverStream::new(files).map(Ok)).await
    }

    /// The same with the errors of files that cannot be read, which `dmux status` then shows.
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

    async fn serve(
        &mut self,
        mut shutdown: impl Future<Output = ()> + Unpin,
        files: &mut (impl Stream<Item = Result<ConfigFile, String>> + Unpin),
        disk: &mut DiskWatch,
    ) -> Result<AfterStop, ControllerError> {
        let mut watchdog = tokio::time::interval(Duration::from_millis(250));
        let outcome = loop {
            tokio::select! {
                () = &mut shutdown => {
                    // Without this, members with idle leases only return later.
                    let _ = self.configuration.actor.try_send(Input::Ends);
                    tokio::time::sleep(shutdown::LAST_FRAMES_TIME).await;

                    let announces = self.configuration.current.borrow().routing.announce.is_some();
                    if announces && shutdown::machine_shuts_down().await {
                        // Fails only if the actor has ended.
                        let _ = self.configuration.actor.send(Input::ShutDown).await;
                        tokio::time::sleep(shutdown::WITHDRAW_TIME).await;
                    }
                    break Ok(AfterStop::End);
                }
                Some(file) = files.next() => self.configuration.reload(file).await,
                ended = self.tasks.join_next() => {
                    let name = ended.and_then(Result::ok).unwrap_or("task");
                    break Err(ControllerError::Ended(name));
                }
                _ = watchdog.tick() => {
                    if let Some(error) = self.store.failure() {
                        // The gateway goes on with its copy of the state, if it has one.
                        if !matches!(error, StoreError::Io { .. }) || *self.store.changed().borrow() == 0 {
                            break Err(error.into());
                        }
                        if disk.may_restart(&error).await {
                            break Ok(AfterStop::StartAgain);
                        }
                    }
                    if inherited_gateway(&self.config, &self.store).is_some() {
                        break Ok(AfterStop::StartAgain);
                    }
                }
            }
        };
        self.tasks.shutdown().await;
        self.store.shutdown().await;
        outcome
    }
}
