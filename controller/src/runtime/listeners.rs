//! The listeners of the API. They are opened before the store, so that a port in use ends the start at once.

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
use super::{ControllerError, WallClock};
use crate::api::remote::Remote;
use crate::api::status_memory::StatusMemory;
use crate::config::{ConfigFile, RemoteApiConfig};
use crate::machines::{JOIN_PORT, SiteIssuer};

/// Connections that wait to be accepted, as for the other listeners.
const BACKLOG: i32 = 1024;

pub(super) fn issuer(file: &ConfigFile) -> Result<Option<(TcpListener, SiteIssuer)>, ControllerError> {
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

pub(super) async fn remote_api(
    config: &RemoteApiConfig,
    gateway: GatewayId,
    wall: &WallClock,
    recheck: &Recheck,
    status: &Arc<StatusMemory>,
) -> Result<(Remote, watch::Sender<TlsIdentity>), ControllerError> {
    let (shown, expired) = operator_api_identity(config, wall)?;
    for why in expired {
        tracing::warn!("{why}: no operator of this authority is accepted");
    }
    let listener = listen("api.remote.listen", config.listen).await?.0;
    let unusable = |source| ControllerError::Listen { key: "api.remote.listen", address: config.listen, source };
    let (renewed, shown) = watch::channel(shown);
    Ok((
        Remote {
            listener: listener.into_std().map_err(unusable)?,
            shown,
            gateway,
            recheck: recheck.clone(),
            status: status.clone(),
        },
        renewed,
    ))
}

pub(super) async fn listen(
    key: &'static str,
    address: SocketAddr,
) -> Result<(TcpListener, SocketAddr), ControllerError> {
    let error = |source| ControllerError::Listen { key, address, source };
    let listener = TcpListener::bind(address).await.map_err(error)?;
    let address = listener.local_addr().map_err(error)?;
    Ok((listener, address))
}
