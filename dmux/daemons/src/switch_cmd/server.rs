//! Options of the P4Runtime server, for the embedded switch and for the adapter of a Tofino.

use std::net::SocketAddr;

use anyhow::Context;
use clap::Args;
use tokio::net::TcpListener;

use super::tls::TlsArgs;

#[derive(Debug, Args)]
pub struct ServerArgs {
    /// Listen address of the P4Runtime server.
    ///
    /// Without --tls-cert and --tls-ca there is no authentication: any client that reaches this address controls the
    /// switch.
    #[arg(long, visible_alias = "grpc-server-addr", value_name = "IP:PORT", default_value = "127.0.0.1:9559")]
    #[arg(value_parser = dmux_cli::input::socket_address)]
    pub(super) p4runtime: SocketAddr,
    #[command(flatten)]
    pub(super) tls: TlsArgs,
    /// P4Runtime device id of the switch.
    #[arg(long, value_name = "ID", default_value_t = 1)]
    pub(super) device_id: u64,
}

impl ServerArgs {
    pub(super) async fn listen(&self) -> anyhow::Result<TcpListener> {
        let address = self.p4runtime;
        TcpListener::bind(address).await.with_context(|| {
            format!(
                "--p4runtime {address}: cannot listen there (is the port in use, or the address another machine's?)"
            )
        })
    }
}
