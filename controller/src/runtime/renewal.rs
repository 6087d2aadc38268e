//! The task that loads certificates which are replaced on disk, or by a reload of the configuration, while the
//! controller runs. It issues no certificates itself: "renew" here means to read the files again and pass their content
//! on.
//!
//! ```text
//!   files ──▶ renew ──┬─▶ the store: the certificate for other controllers
//!                     ├─▶ the remote operator API: its certificate, and the operators' CAs
//!                     ├─▶ the session task: the certificate for the next connection to the switch
//!                     └─▶ the actor: the CAs of routers, members and endpoints
//! ```

use std::sync::Arc;

use dmux_p4rt::client::Target;
use dmux_raft_store::{Start, Store};
use dmux_tls::{FileWatch, TlsIdentity};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, watch};

use super::ControllerError;
use super::credentials::{LoadedFiles, authorities, operator_api_identity, peering_tls, switch_target};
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
pub(super) struct CertificateRenewal {
    pub config: Arc<ConfigFile>,
    pub store: Store<Replicated>,
    pub wall: WallClock,
    /// When the certificates in use expire.
    pub expiries: Endings,
    /// Remembers which certificates in use are good, so that no faulty one replaces them.
    pub own: Mutex<OwnCertificates>,
    /// The TLS identity of the remote operator API, if enabled.
    pub remote: Option<watch::Sender<TlsIdentity>>,
    /// The switch, and the TLS identity for the next connection to it.
    pub switch: watch::Sender<Target>,
    /// The actor, which checks the certificates of routers and endpoints.
    pub actor: mpsc::Sender<Input>,
    /// Keeps the error of the last renewal for `dmux status`.
    pub status: Arc<StatusMemory>,
}

impl CertificateRenewal {
    /// Loads new certificates when they appear. Invalid ones are ignored, and the current ones stay in use.
    pub(super) async fn follow(mut self, mut files: FileWatch, mut current: watch::Receiver<Arc<ConfigFile>>) {
        loop {
            tokio::select! {
                () = files.follow(|| self.renew()) => return,
                changed = current.changed() => if changed.is_err() { return },
            }

            // The reloaded configuration may name other files.
            self.config = current.borrow_and_update().clone();
            files = disk::in_this_task(|| watch_files(&self.config));
            if let Err(error) = self.renew().await {
                tracing::warn!(%error, "the new certificate is unusable: the previous one stays in use");
            }
        }
    }

    /// Each part is independent: a bad certificate for the switch does not prevent the renewal of the cluster's.
    async fn renew(&self) -> Result<(), ControllerError> {
        let authority = self.renew_authority().await;
        let [cluster, remote, switch] =
            disk::in_this_task(|| [self.renew_cluster(), self.renew_remote(), self.renew_switch()]);
        let expiries = self.renew_expiries();

        // The first error is reported.
        let outcome = expiries.and(cluster).and(remote).and(switch).and(authority);
        *self.status.failed_renewal.lock() = outcome.as_ref().err().map(ToString::to_string);
        outcome
    }

    fn renew_expiries(&self) -> Result<(), ControllerError> {
        let expiries = disk::in_this_task(|| LoadedFiles::read_expiries(&self.config, peering_tls(&self.config)))?;
        *self.expiries.write() = expiries;
        Ok(())
    }

    fn own(&self) -> MutexGuard<'_, OwnCertificates> {
        self.own.lock()
    }

    fn renew_cluster(&self) -> Result<(), ControllerError> {
        warn(self.own().accept_new_for_cluster(&self.config, &self.wall)?);
        match store_config(&self.config, Start::Existing)?.tls {
            Some(tls) => Ok(self.store.renew_tls(&tls)?),
            None => Ok(()),
        }
    }

    fn renew_remote(&self) -> Result<(), ControllerError> {
        if let (Some(renewed), Some(remote)) = (&self.remote, &self.config.api.remote) {
            warn(self.own().accept_new_for_operators(&self.config, &self.wall)?);
            let (identity, _) = operator_api_identity(remote, &self.wall)?;
            renewed.send_replace(identity);
        }
        Ok(())
    }

    fn renew_switch(&self) -> Result<(), ControllerError> {
        warn(self.own().accept_new_for_switch(&self.config, &self.wall)?);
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
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

/// The state of all configured certificates and keys before they are loaded.
pub(super) fn watch_files(config: &ConfigFile) -> FileWatch {
    let cluster = config.cluster.tls.iter().flat_map(|tls| [&tls.cert, &tls.key, &tls.ca]);
    let switch = config.switch.tls.iter().flat_map(|tls| [&tls.cert, &tls.key, &tls.ca]);
    let remote = config.api.remote.iter().flat_map(|remote| [&remote.cert, &remote.key, &remote.ca]);
    // `peering` loads these itself. They are here for their expiry.
    let peering = peering_tls(config).into_iter().flat_map(|tls| [&tls.cert, &tls.ca]);

    let mut paths: Vec<_> = cluster.chain(switch).chain(remote).chain(peering).cloned().collect();
    paths.push(config.authority.clone());
    paths.extend(super::trust::FILES.map(|file| config.data.join(file)));
    FileWatch::new(paths)
}
