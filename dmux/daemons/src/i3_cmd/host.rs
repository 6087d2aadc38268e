//! The tunnel and the status of `dmux i3 listen` and `dmux i3 connect`.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Args;
use dmux_cli::input::Services;
use dmux_host_base::silence_reports::find_cause_at;
use dmux_host_base::status::{self, Json};
use dmux_host_client::status::ClientStatus;
use dmux_host_client::{Programs, Tunnel, TunnelConfig};
use dmux_i3::Host;
use dmux_i3::quic::Failure;
use dmux_wire::{ProtocolId, ProviderId};
use ed25519_dalek::SigningKey;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::names::{self, Folder};
use crate::host_metrics::MetricsArgs;
use crate::status_rows::Rows;

const DEFAULT_SERVICE: &str = "198.51.100.1:51700";
/// The kinds of the status sockets of a host and of its tunnel.
pub const KIND: &str = "i3_host";
const TUNNEL: &str = "i3_tunnel";
/// Time after which the silence of the servers is reported.
const REPORT_AFTER: Duration = Duration::from_millis(1500);

// Without a doc comment, so that the help is that of the command.
#[derive(Debug, Args)]
pub struct ServiceArg {
    /// Service address of the dmux network, or several. Names, tickets and nicknames include this address [default: the
    /// address in the name, or 198.51.100.1:51700].
    #[arg(long, value_name = "ADDRESS[:PORT]", value_parser = names::service)]
    pub service: Option<String>,
}

#[derive(Debug, Args)]
pub struct HostArgs {
    #[command(flatten)]
    pub network: ServiceArg,
    /// Use only the servers of this provider as the nearest; 1 means any.
    #[arg(long, value_name = "ID", default_value_t = ProviderId::ANY)]
    provider: ProviderId,
    /// Send datagrams one by one, for interfaces that corrupt offloaded packets. Slower.
    #[arg(long)]
    no_offload: bool,
    #[command(flatten)]
    metrics: MetricsArgs,
    #[command(flatten)]
    pub folder: Folder,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Status {
    /// The command, without secrets.
    host: String,
    open: u64,
    connections: u64,
    failed: u64,
    last_failure: Option<String>,
    /// The keys of the tunnel's status.
    #[serde(flatten)]
    tunnel: Option<ClientStatus>,
}

impl Status {
    pub fn rows(&self) -> Rows {
        let mut rows = vec![("host", self.host.clone())];
        if let Some(ClientStatus { path, service, ipv6_service, problem, .. }) = &self.tunnel {
            let service = ipv6_service.unwrap_or((*service).into());
            let which = if path.silent || path.last_answer_ms.is_none() { "no" } else { "a" };
            rows.push(("state", format!("{which} server answers at {service}")));
            rows.extend(problem.clone().map(|problem| ("problem", problem)));
        }
        rows.push(("connections", format!("{} open, {} in all, {} failed", self.open, self.connections, self.failed)));
        rows.extend(self.last_failure.clone().map(|failure| ("last error", failure)));
        rows
    }
}

/// The status, shared by the tasks of all connections.
#[derive(Debug, Clone, Default)]
pub struct Counters(Arc<Mutex<Status>>);

impl Counters {
    pub(crate) async fn count(&self, connection: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
        self.0.lock().connections += 1;
        self.0.lock().open += 1;
        let result = connection.await;

        let mut status = self.0.lock();
        status.open -= 1;
        result.inspect_err(|failure| {
            status.failed += 1;
            status.last_failure = Some(failure.to_string());
        })
    }

    async fn answer_requests(self, name: String) {
        let mut requests = status::listen_as(KIND, &name);
        loop {
            let request = requests.next().await;
            let tunnel = status::query_as(TUNNEL, &name).await.ok();
            // The command that requested it may have ended.
            drop(request.send(Json(Status { tunnel, ..self.0.lock().clone() })));
        }
    }
}

impl HostArgs {
    /// Starts the tunnel, and waits until a server answers. `key` is the one that servers see.
    pub(crate) async fn open(&self, key: SigningKey, command: String) -> anyhow::Result<(Host, Counters)> {
        let text = self.network.service.as_deref().unwrap_or(DEFAULT_SERVICE);
        let gateways: Services = text.parse().map_err(|error| anyhow!("service address {text}: {error}"))?;
        let service = Services::NONE;
        let protocol = ProtocolId(dmux_i3::PROTOCOL);
        let config = TunnelConfig {
            programs: Programs::Socket((Ipv4Addr::LOCALHOST, 0).into()),
            service,
            protocol,
            provider: self.provider,
        };
        let name = format!("{:08x}", rand::random::<u32>());
        let (tunnel, pipe) = Tunnel::piped(&config, !self.no_offload).await.context("no UDP socket can be opened")?;
        let tunnel = tunnel.with_services(gateways.0).await?.answering(status::listen_as(TUNNEL, &name));
        let service = tunnel.service();
        tokio::spawn(async {
            if let Err(error) = tunnel.run(std::future::pending(), |_, _| {}).await {
                tracing::error!(%error, "the network has failed; start this command again");
            }
        });

        let counters = Counters(Arc::new(Mutex::new(Status { host: command, ..Status::default() })));
        self.metrics.serve(&[(KIND, &name)]).await?;
        tokio::spawn(counters.clone().answer_requests(name));

        let host = Host::piped(pipe, key);
        if tokio::time::timeout(REPORT_AFTER, host.private_id()).await.is_err() {
            let cause = silence_cause(service).await;
            tracing::warn!("no i3 server answers at {service}: {cause}");
            host.private_id().await;
        }
        Ok((host, counters))
    }
}

/// Cause and remedy if no server responds at a service address.
async fn silence_cause(service: SocketAddr) -> String {
    // The text is written for a registration address, at which the gateway itself responds. At a service address, a gateway
    // that works sends nothing while it has no server.
    let cause = find_cause_at(service).await;
    if cause.starts_with("the address is reached") {
        return "a gateway is reached, but it has no server for this host; start `dmux i3 server`, and check that \
                `dmux get routers` lists it"
            .into();
    }
    cause.replace("--registration", "--service")
}
