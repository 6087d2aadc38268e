//! Reloads certificates that are replaced on disk, or by a reload of the configuration, while the controller runs.

use std::sync::Arc;

use dmux_p4rt::client::Target;
use dmux_raft_store::{Start, Store};
use dmux_tls::{FileWatch, TlsIdentity};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, watch};

use super::ControllerError;
use super::credentials::{Loaded, authorities, operator_api_identity, peering_tls, switch_target};
use super::own_certificates::OwnCertificates;
use super::store::store_config;
use crate::actor::clock::WallClock;
use crate::actor::inbox::Input;
use crate::api::status_memory::StatusMemory;
use crate::certificates::Endings;
use crate::config::ConfigFile;
use crate::disk;
use crate::replicated::Replicated;

/// The users of the configured certificates.
pub(super) struct Renewal {
    pub config: Arc<ConfigFile>,
    pub store: Store<Replicated>,
    pub wall: WallClock,
    pub endings: Endings,
    pub own: Mutex<OwnCertificates>,
    /// The TLS identity of the remote operator API, if enabled.
    pub remote: Option<watch::Sender<TlsIdentity>>,
    /// The switch, and the TLS identity for the next connection to it.
    pub switch: watch::Sender<Target>,
    /// The actor, which checks the certificates of routers and endpoints.
    pub actor: mpsc::Sender<Input>,
    pub status: Arc<StatusMemory>,
}

impl Renewal {
    /// Loads new certificates when they appear. Invalid ones are ignored, and the current ones stay in use.
    pub(super) async fn follow(mut self, mut files: FileWatch, mut current: watch::Receiver<Arc<ConfigFile>>) {
        loop {
            tokio::select! {
                () = files.follow(|| self.renew()) => return,
                changed = current.changed() => if changed.is_err() { return },
            }
            self.config = current.borrow_and_update().clone();
            files = disk::in_this_task(|| watch(&self.config));
            if let Err(error) = self.renew().await {
                tracing::warn!(%error, "the new certificate is unusable: the previous one stays in use");
            }
        }
    }

    /// Each part is independent: a bad certificate for the switch does not prevent the renewal of the cluster's.
    async fn renew(&self) -> Result<(), ControllerError> {
        let of_authority = self.renew_authority().await;
        let parts =
            disk::in_this_task(|| [self.renew_cluster(), self.renew_remote(), self.renew_switch(), of_authority]);
        let endings = disk::in_this_task(|| Loaded::expiries(&self.config, peering_tls(&self.config)));
        let endings = endings.map(|endings| *self.endings.write() = endings);
        let outcome = endings.and(parts.into_iter().collect::<Result<(), _>>());
        *self.status.failed_renewal.lock() = outcome.as_ref().err().map(ToString::to_string);
        outcome
    }

    fn own(&self) -> MutexGuard<'_, OwnCertificates> {
        self.own.lock()
    }

    fn renew_cluster(&self) -> Result<(), ControllerError> {
        warn(self.own().replace_for_cluster(&self.config, &self.wall)?);
        match store_config(&self.config, Start::Existing)?.tls {
            Some(tls) => Ok(self.store.renew_tls(&tls)?),
            None => Ok(()),
        }
    }

    fn renew_remote(&self) -> Result<(), ControllerError> {
        if let (Some(renewed), Some(remote)) = (&self.remote, &self.config.api.remote) {
            warn(self.own().replace_for_operators(&self.config, &self.wall)?);
            renewed.send_replace(operator_api_identity(remote, &self.wall)?.0);
        }
        Ok(())
    }

    fn renew_switch(&self) -> Result<(), ControllerError> {
        warn(self.own().replace_for_switch(&self.config, &self.wall)?);
        self.switch.send_replace(switch_target(&self.config)?);
        Ok(())
    }

    async fn renew_authority(&self) -> Result<(), ControllerError> {
        let (authorities, warnings) = disk::in_this_task(|| authorities(&self.config, &self.wall))?;
        warn(warnings);
        // The receiver is dropped only when the controller stops.
        let _ = self.actor.send(Input::Authorities(authorities)).await;
        Ok(())
    }
}

fn warn(warnings: impl IntoIterator<Item = String>) {
    warnings.into_iter().for_each(|warning| tracing::warn!("{warning}"));
}

/// The state of all configured certificates and keys before they are loaded.
pub(super) fn watch(config: &ConfigFile) -> FileWatch {
    let cluster = config.cluster.tls.iter().flat_map(|tls| [&tls.cert, &tls.key, &tls.ca]);
    let switch = config.switch.tls.iter().flat_map(|tls| [&tls.cert, &tls.key, &tls.ca]);
    let remote = config.api.remote.iter().flat_map(|remote| [&remote.cert, &remote.key, &remote.ca]);
    // `peering` loads these itself. They are here for their expiry.
    let peering = peering_tls(config).into_iter().flat_map(|tls| [&tls.cert, &tls.ca]);
    let of_sites = super::trust::FILES.map(|file| config.data.join(file));
    FileWatch::new(
        cluster
            .chain(switch)
            .chain(remote)
            .chain(peering)
            .chain([&config.authority])
            .cloned()
            .chain(of_sites)
            .collect(),
    )
}
