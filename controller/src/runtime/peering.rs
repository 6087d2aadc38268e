//! Peering is the exchange of protocol routers with other operators' clusters, the peers. `crate::peering` has its
//! logic. This file has its IO: it loads its certificates, follows their replacement, and feeds it the connections of
//! the listener.
//!
//! ```text
//!   files ──load──┬─▶ identity ──▶ TLS handshakes with other clusters
//!                 └─▶ listener ──▶ the replicated state, from which peers learn this controller's address and CAs
//! ```

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dmux_tls::FileWatch;
use dmux_wire::GatewayId;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::ControllerError;
use super::credentials::{peering_tls, read_pem};
use crate::actor::clock::WallClock;
use crate::certificates::Pem;
use crate::config::ConfigFile;
use crate::disk;
use crate::internal::model::peering::Listener;
use crate::internal::model::{Fingerprint, Model};
use crate::peering::tls::{Identity, Tls};
use crate::peering::{Peering, Side, authenticate};
use crate::registration::Now;
use crate::registration::chain::certificate_fingerprint;

/// Maximum number of connections that wait for their task.
const ACCEPT_QUEUE: usize = 16;

/// What a controller's files contribute to peering.
pub(super) struct PeeringFiles {
    /// This controller's certificate and key; `None` if the file has none for peering or for the cluster.
    identity: watch::Sender<Option<Identity>>,
    /// The description of this controller's listener; `None` without `[peering]`.
    listener: watch::Sender<Option<Listener>>,
    /// Notices when one of the files is replaced.
    files: FileWatch,
}

impl PeeringFiles {
    /// Reads the files for the first time.
    pub fn load(file: &ConfigFile) -> Result<Self, ControllerError> {
        let files = watch_files(file);
        let Credentials { identity, listener } = read_credentials(file)?;
        Ok(Self { identity: watch::Sender::new(identity), listener: watch::Sender::new(listener), files })
    }

    /// Dials other clusters with the latest certificate.
    pub fn network(&self) -> Tls {
        Tls(self.identity.subscribe())
    }

    /// Runs all of peering, and follows the files.
    pub async fn run(
        self,
        peering: Peering,
        gateway: GatewayId,
        socket: Option<TcpListener>,
        current: watch::Receiver<Arc<ConfigFile>>,
    ) {
        let (accepted, incoming) = mpsc::channel(ACCEPT_QUEUE);
        let network = self.network();
        let listen = async {
            if let Some(socket) = socket {
                network.listen(socket, accepted).await;
            }
        };
        let listener = self.listener.subscribe();
        // A task of its own, because it waits for the disk. It ends with this function.
        let mut files = JoinSet::new();
        files.spawn(self.follow(current));
        tokio::join!(peering.run(gateway, listener, incoming), listen);
    }

    /// Loads the files again when one of them is replaced, or the configuration is reloaded.
    async fn follow(self, mut current: watch::Receiver<Arc<ConfigFile>>) {
        let Self { identity, listener, mut files } = self;
        let renew = |file: &ConfigFile| {
            disk::in_this_task(|| read_credentials(file)).map(|new| new.publish(&identity, &listener))
        };
        let mut file = current.borrow_and_update().clone();
        loop {
            tokio::select! {
                () = files.follow(|| std::future::ready(renew(&file))) => return,
                changed = current.changed() => if changed.is_err() { return },
            }

            // The reloaded configuration may name other files.
            file = current.borrow_and_update().clone();
            files = disk::in_this_task(|| watch_files(&file));
            if let Err(error) = renew(&file) {
                tracing::warn!(%error, "the new certificate for peers is unusable: the previous one stays in use");
            }
        }
    }
}

/// The present state of the files that [`read_credentials`] reads.
fn watch_files(file: &ConfigFile) -> FileWatch {
    let mut paths = Vec::new();
    if let Some(tls) = file.peering_tls() {
        paths.extend([tls.cert, tls.key, tls.ca]);
    }
    if file.peering.is_some() {
        paths.push(file.authority.clone());
    }
    FileWatch::new(paths)
}

/// Checks the files without using them.
pub fn check(file: &ConfigFile) -> Result<(), ControllerError> {
    read_credentials(file).map(drop)
}

/// The contents of the files.
struct Credentials {
    identity: Option<Identity>,
    listener: Option<Listener>,
}

impl Credentials {
    fn publish(self, identity: &watch::Sender<Option<Identity>>, listener: &watch::Sender<Option<Listener>>) {
        identity.send_replace(self.identity);
        listener.send_replace(self.listener);
    }
}

fn read_credentials(file: &ConfigFile) -> Result<Credentials, ControllerError> {
    let Some(tls) = file.peering_tls() else { return Ok(Credentials { identity: None, listener: None }) };
    // Errors name the settings from which the paths have come.
    let [cert_setting, key_setting, ca_setting] = if peering_tls(file).is_some() {
        ["peering.tls.cert", "peering.tls.key", "peering.tls.ca"]
    } else {
        ["cluster.tls.cert", "cluster.tls.key", "cluster.tls.ca"]
    };

    // Peers know a CA only by the fingerprint of its key, so the chain has to include the CAs' certificates.
    let authorities = by_fingerprint(certificates(&read_pem(ca_setting, &tls.ca)?));
    let mut chain = certificates(&read_pem(cert_setting, &tls.cert)?);
    chain.extend(authorities.values().cloned());
    let private_key = PrivateKeyDer::from_pem_slice(read_pem(key_setting, &tls.key)?.text.as_bytes())
        .map_err(|error| unusable(key_setting, &tls.key, format!("it has no private key: {error}")))?;
    let identity = Identity::new(chain.iter().cloned().map(CertificateDer::from).collect(), private_key)
        .map_err(|error| unusable(cert_setting, &tls.cert, format!("it is unusable with {key_setting}: {error}")))?;
    let Some(peering) = &file.peering else { return Ok(Credentials { identity: Some(identity), listener: None }) };

    let listener = Listener {
        address: peering.address(),
        name: peering.name.clone(),
        controller_authorities: authorities.into_keys().collect(),
        router_authorities: by_fingerprint(certificates(&read_pem("authority", &file.authority)?)),
    };
    if let Err(why) = listener.check() {
        return Err(unusable(ca_setting, &tls.ca, format!("peers cannot get it, or `authority`: {why}")));
    }

    // Only a warning, because an expired certificate must not keep the gateway from serving.
    let now = Now { mono: Duration::ZERO, unix: WallClock::system().now() };
    if let Err(why) = authenticate(&Model::new(), now, &chain, Side::Server, &listener.controller_authorities) {
        tracing::warn!("{cert_setting}: {}: peers will refuse it: {why}", tls.cert.display());
    }
    Ok(Credentials { identity: Some(identity), listener: Some(listener) })
}

fn unusable(setting: &'static str, path: &Path, why: String) -> ControllerError {
    ControllerError::File { key: setting, path: path.to_owned(), source: std::io::Error::other(why) }
}

/// The readable certificates of a file, in DER.
fn certificates(pem: &Pem) -> Vec<Vec<u8>> {
    CertificateDer::pem_slice_iter(pem.text.as_bytes()).flatten().map(|der| der.to_vec()).collect()
}

/// Certificates by the fingerprints of their keys.
fn by_fingerprint(certificates: Vec<Vec<u8>>) -> BTreeMap<Fingerprint, Vec<u8>> {
    let mut by_fingerprint = BTreeMap::new();
    for der in certificates {
        if let Ok((fingerprint, _)) = certificate_fingerprint(&der) {
            by_fingerprint.insert(fingerprint, der);
        }
    }
    by_fingerprint
}
