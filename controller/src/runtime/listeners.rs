//! The TCP listeners of a controller, except Raft's. `start` opens them before the store, so that a port in use ends
//! the start at once.
//!
//! | listener | for whom |
//! | --- | --- |
//! | `api.listen` | operators on this machine |
//! | `api.remote.listen` | operators elsewhere |
//! | the issuer's, at `JOIN_PORT` | machines that join with a token, and get certificates from this gateway's CAs |
//! | `metrics.listen` | Prometheus |
//! | `peering.listen` | the controllers of other operators' clusters |

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use dmux_kernel::socket::bind_both_families;
use dmux_tls::TlsIdentity;
use dmux_tls::internal::Recheck;
use dmux_wire::GatewayId;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::credentials::operator_api_identity;
use super::peering::PeeringFiles;
use super::{ControllerError, WallClock};
use crate::api::remote::Remote;
use crate::api::status_memory::StatusMemory;
use crate::config::{ConfigFile, RemoteApiConfig};
use crate::machines::{JOIN_PORT, SiteIssuer};

/// Maximum number of connections that wait to be accepted at the issuer's listener.
const BACKLOG: i32 = 1024;

/// All listeners, and what their tasks need for TLS. One that the configuration does not ask for is `None`.
pub(super) struct Listeners {
    pub api: ApiListeners,
    /// Passes a renewed certificate to the remote operator API.
    pub remote_identity: Option<watch::Sender<TlsIdentity>>,
    /// Passes revocations to the remote operator API, which then checks its open connections again.
    pub operator_recheck: Recheck,
    pub metrics: Option<TcpListener>,
    /// For the controllers of other clusters.
    pub peering: Option<TcpListener>,
    pub peering_files: PeeringFiles,
}

/// The listeners that the operator API's task serves.
pub(super) struct ApiListeners {
    /// For operators on this machine.
    pub local: TcpListener,
    /// For operators elsewhere, with mutual TLS.
    pub remote: Option<Remote>,
    /// For machines that join by a token, with the CAs that issue their certificates.
    pub issuer: Option<(TcpListener, SiteIssuer)>,
}

impl Listeners {
    /// Opens the optional listeners. `local` is that of `api.listen`.
    pub(super) async fn open(
        file: &ConfigFile,
        local: TcpListener,
        wall: &WallClock,
        status: &Arc<StatusMemory>,
    ) -> Result<Self, ControllerError> {
        let issuer = issuer(file)?;
        let operator_recheck = Recheck::default();
        let (remote, remote_identity) = match &file.api.remote {
            Some(config) => {
                let (remote, identity) = remote_api(config, file.gateway_id(), wall, &operator_recheck, status).await?;
                (Some(remote), Some(identity))
            }
            None => (None, None),
        };
        let api = ApiListeners { local, remote, issuer };

        let metrics = listen_if_set("metrics.listen", file.metrics.as_ref().map(|metrics| metrics.listen)).await?;
        let peering_files = PeeringFiles::load(file)?;
        let peering = listen_if_set("peering.listen", file.peering.as_ref().map(|peering| peering.listen)).await?;
        Ok(Self { api, remote_identity, operator_recheck, metrics, peering, peering_files })
    }
}

/// Loads this gateway's CAs, and listens for the machines that ask them for certificates.
fn issuer(file: &ConfigFile) -> Result<Option<(TcpListener, SiteIssuer)>, ControllerError> {
    let Some(config) = &file.issuer else { return Ok(None) };
    let unusable =
        |source| ControllerError::File { key: "issuer.authorities", path: config.authorities.clone(), source };
    let issuer = SiteIssuer::load(config).map_err(unusable)?;

    let address = (Ipv4Addr::UNSPECIFIED, JOIN_PORT).into();
    let listener =
        listen_for_machines().map_err(|source| ControllerError::Listen { key: "issuer", address, source })?;
    Ok(Some((listener, issuer)))
}

fn listen_for_machines() -> io::Result<TcpListener> {
    let socket = bind_both_families(socket2::Type::STREAM, JOIN_PORT)?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Listens for remote operators. Also returns the sender for a renewed certificate.
async fn remote_api(
    config: &RemoteApiConfig,
    gateway: GatewayId,
    wall: &WallClock,
    recheck: &Recheck,
    status: &Arc<StatusMemory>,
) -> Result<(Remote, watch::Sender<TlsIdentity>), ControllerError> {
    let (first_identity, expired) = operator_api_identity(config, wall)?;
    for why in expired {
        tracing::warn!("{why}: no operator of this CA is accepted");
    }

    let (listener, _) = listen("api.remote.listen", config.listen).await?;
    let unusable = |source| ControllerError::Listen { key: "api.remote.listen", address: config.listen, source };
    let listener = listener.into_std().map_err(unusable)?;
    let (renewed, identity) = watch::channel(first_identity);
    let remote = Remote { listener, identity, gateway, recheck: recheck.clone(), status: status.clone() };
    Ok((remote, renewed))
}

async fn listen_if_set(key: &'static str, address: Option<SocketAddr>) -> Result<Option<TcpListener>, ControllerError> {
    let Some(address) = address else { return Ok(None) };
    let (listener, _) = listen(key, address).await?;
    Ok(Some(listener))
}

/// Listens at the address of a configuration key. Also returns the actual address, which differs if the port is 0.
pub(super) async fn listen(
    key: &'static str,
    address: SocketAddr,
) -> Result<(TcpListener, SocketAddr), ControllerError> {
    let error = |source| ControllerError::Listen { key, address, source };
    let listener = TcpListener::bind(address).await.map_err(error)?;
    let address = listener.local_addr().map_err(error)?;
    Ok((listener, address))
}
