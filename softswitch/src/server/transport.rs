//! The gRPC server around a P4Runtime service: limits, keepalives, TLS and the shutdown.

use std::future::Future;
use std::time::Duration;

use dmux_p4rt::p4::v1::p4_runtime_server::{P4Runtime, P4RuntimeServer};
use dmux_tls::Acceptor;
use tokio::sync::oneshot;

use super::controllers::Controllers;
use super::listener::{Connection, Listener, connections};

/// Maximum length of a received message, enough for the JSON and P4Info of a large program.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// Interval and timeout of HTTP/2 keepalives. A controller whose machine has failed loses its role as primary after
/// both.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum duration of running RPCs after a shutdown request.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// Maximum concurrent RPCs of one connection. Further ones wait in the client.
const MAX_RPCS_PER_CONNECTION: u32 = 256;

/// Reason why the server stopped without a shutdown request.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("the P4Runtime server failed: {0}")]
    Transport(#[from] tonic::transport::Error),
    /// An invalid certificate or key.
    #[error("TLS cannot be set up: {0} (certificates and the key are PEM files, and the key is the certificate's)")]
    Tls(String),
    /// A packet thread has ended. The switch would accept writes but forward no packets.
    #[error("a packet thread has exited: restart the switch (the log has the reason)")]
    PacketThread,
}

/// Serves until `shutdown` completes, then ends the streams of `controllers` and waits for running RPCs.
pub async fn serve_p4runtime(
    service: impl P4Runtime,
    controllers: &Controllers,
    listener: Listener,
    acceptor: Option<Acceptor>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let service = P4RuntimeServer::new(service).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let (order, ordered) = oneshot::channel::<()>();
    let router = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(MAX_RPCS_PER_CONNECTION)
        .add_service(service);
    let ordered = async {
        // A dropped sender has the same meaning.
        let _ = ordered.await;
    };
    let server = async move {
        let connections = connections(listener);
        match acceptor {
            Some(acceptor) => {
                let connections = acceptor.connections(connections, Connection::source);
                router.serve_with_incoming_shutdown(connections, ordered).await
            }
            None => router.serve_with_incoming_shutdown(connections, ordered).await,
        }
    };
    tokio::pin!(server);
    tokio::select! {
        result = &mut server => return Ok(result?),
        () = shutdown => {}
    }
    controllers.close_all();
    let _ = order.send(());
    match tokio::time::timeout(SHUTDOWN_GRACE, server).await {
        Ok(result) => Ok(result?),
        // Open client connections do not prevent the shutdown.
        Err(_) => Ok(()),
    }
}
