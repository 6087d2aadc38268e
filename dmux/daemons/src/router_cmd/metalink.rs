//! The options of routers that concern metalinks: their own, and those of their clients.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Args;
use dmux_controller::certificates::Holder;
use dmux_host_access::interface::Interface;
use dmux_host_access::{AccessPort, EndpointConfig, EndpointCore, Event, MAX_CONNECTIONS, MetalinkRequest};
use dmux_host_base::credentials::{ENDPOINT_CERTIFICATE_FILE, ENDPOINT_KEY_FILE};
use dmux_host_base::retry_policy::RetryPolicy;
use dmux_host_router::UdpTransport;
use dmux_host_router::metalink::MetalinkTransport;
use dmux_wire::internal::METALINK_ROUTER_PORT;
use dmux_wire::metalink::{Lease, MetanetId};
use dmux_wire::{ProviderId, Rate};

use super::RouterArgs;
use crate::credentials::Files;
use crate::endpoint_cmd;

// Without a doc comment, so that the help is that of the command.
#[derive(Debug, Default, PartialEq, Args)]
pub struct MetalinkArgs {
    /// Network interface on a gateway's access LAN. The router leases a metalink there, and serves that gateway's clients
    /// over it (docs/guide/access.md). Requires root or CAP_NET_RAW.
    #[arg(long, value_name = "NAME", requires = "rate", conflicts_with = "port")]
    pub interface: Option<String>,
    /// Rate of the metalink of --interface, such as 50M.
    #[arg(long, requires = "interface")]
    rate: Option<Rate>,
    /// Directory with endpoint.crt and endpoint.key, as written by `dmux ca endpoint`, for access links that require
    /// certificates.
    #[arg(long, value_name = "DIR", requires = "interface")]
    endpoint_credentials: Option<PathBuf>,
    /// DSCP of the answers to clients on metalinks: the `metalink_dscp` of their gateways.
    #[arg(long, value_name = "DSCP", value_parser = clap::value_parser!(u8).range(0..=63))]
    pub metalink_dscp: Option<u8>,
}

impl MetalinkArgs {
    /// The router's UDP port, given that of `--port`.
    pub fn port(&self, given: u16) -> u16 {
        if self.interface.is_some() { METALINK_ROUTER_PORT } else { given }
    }
}

/// Keeps the metalinks of `--interface` while a router serves.
pub(crate) async fn around<T>(
    args: &RouterArgs,
    transport: UdpTransport,
    serve: impl AsyncFnOnce(MetalinkTransport<UdpTransport>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let MetalinkArgs { interface, rate, endpoint_credentials, .. } = &args.metalinks;
    let (name, Rate(rate)) = interface.as_ref().zip(*rate).context("give --interface and --rate")?;
    ensure!(rate > 0, "--rate: it must be more than 0 bit/s");
    ensure!(args.protocols.len() <= MAX_CONNECTIONS, "--protocol: at most {MAX_CONNECTIONS} with --interface");
    let interface = Interface::open_or_wait(name).context("--interface")?;
    let mac = interface.mac();
    let files = endpoint_credentials.as_ref().map(|dir| Files {
        certificate: dir.join(ENDPOINT_CERTIFICATE_FILE),
        key: dir.join(ENDPOINT_KEY_FILE),
        holder: Holder::Endpoint(mac),
    });
    let credentials = files.as_ref().map(Files::load).transpose()?;

    // The lease is short, because the gateway uses a broken metalink until it ends.
    let metanets = args.protocols.iter().map(|&protocol| MetanetId { protocol, provider: ProviderId::ANY });
    let wanted = metanets.map(|metanet| MetalinkRequest { metanet, rate, lease: Lease::Short }).collect();
    let config = EndpointConfig { mac, wanted, timers: RetryPolicy::default() };
    let core = EndpointCore::new(config, credentials.clone(), rand::random());
    let (transport, mut endpoint) = MetalinkTransport::new(transport, core, AccessPort::Interface(interface));
    if let Some((files, credentials)) = files.zip(credentials) {
        endpoint.renewed_by(files.follow(credentials));
    }

    let endpoint = tokio::spawn(endpoint.run(|now, event| {
        if !matches!(event, Event::Renewed(_)) {
            tracing::info!("{}", endpoint_cmd::text(now, event));
        }
    }));
    let served = serve(transport).await;
    endpoint.await?.context("the access LAN failed; start the router again")?;
    served
}
