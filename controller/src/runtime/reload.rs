//! Reloads of the configuration file, for `Controller::run_with_reloads`.
//!
//! A reload is checked completely before anything changes. Then the actor, the controller's central task, adopts it,
//! and only after that the other tasks see it. Keys that need a restart keep their old values.

use std::sync::Arc;

use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};

use super::ControllerError;
use super::credentials::{self, LoadedFiles};
use super::own_certificates::OwnCertificates;
use crate::actor::clock::WallClock;
use crate::actor::inbox::Input;
use crate::api::status_memory::StatusMemory;
use crate::config::{ConfigFile, Reload};
use crate::{disk, speaker};

/// The reason why a reload changed nothing.
#[derive(Debug, Error)]
enum ReloadError {
    /// A value is invalid. The text has the key and its correction.
    #[error("{0}")]
    Value(String),
    #[error(transparent)]
    Controller(#[from] ControllerError),
}

/// The configuration in effect. The actor adopts a changed one first; all other tasks then receive it from here.
pub(super) struct Configuration {
    /// The tasks subscribe to this channel.
    pub current: watch::Sender<Arc<ConfigFile>>,
    /// The actor's inbox.
    pub actor: mpsc::Sender<Input>,
    /// Keeps the error of the last reload for `dmux status`.
    pub status: Arc<StatusMemory>,
}

impl Configuration {
    /// Adopts what a running controller can change of a file, or nothing if it is unusable. Logs the outcome.
    pub(super) async fn reload(&self, new: Result<ConfigFile, String>) {
        let error = match new {
            Ok(new) => self.try_reload(&new).await.err().map(|error| error.to_string()),
            Err(unreadable) => Some(unreadable),
        };
        if let Some(error) = &error {
            tracing::error!("the configuration is not reloaded, and the previous one stays in use: {error}");
        }
        *self.status.failed_reload.lock() = error;
    }

    async fn try_reload(&self, new: &ConfigFile) -> Result<(), ReloadError> {
        let running = self.current.borrow().clone();
        let Reload { file, needs_restart } = Reload::new(&running, new).map_err(ReloadError::Value)?;
        disk::in_this_task(|| check_certificates(&file))?;
        speaker::check_passwords(&file).await.map_err(ReloadError::Value)?;

        let file = Arc::new(file);
        let (adopted, adoption) = oneshot::channel();
        // If the actor has ended, `adopted` is dropped, and the next line reports that.
        let _ = self.actor.send(Input::Reload(file.clone(), adopted)).await;
        adoption.await.map_err(|_| ControllerError::Ended("actor"))?;
        self.current.send_replace(file);

        if running.dmux.to_cluster() != new.dmux.to_cluster() {
            tracing::warn!("[dmux] has the initial values of a new cluster only; `dmux config` changes the cluster's");
        }
        if needs_restart.is_empty() {
            tracing::info!("the configuration is reloaded");
        } else {
            let keys = needs_restart.join(", ");
            tracing::warn!("the configuration is reloaded, except for keys that need a restart: {keys}");
        }
        Ok(())
    }
}

/// Reads the certificates as a start does. Their warnings are logged when they are put to use.
fn check_certificates(file: &ConfigFile) -> Result<(), ControllerError> {
    let wall = WallClock::system();
    credentials::authorities(file, &wall)?;
    OwnCertificates::of(file, &wall)?;
    super::peering::check(file)?;
    LoadedFiles::read_expiries(file, credentials::peering_tls(file)).map(drop)
}
