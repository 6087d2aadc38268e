//! `dmux router --socket --events` in the process of its program, for the protocols that come with dmux.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use dmux_host_base::status::{self, Json};
use dmux_host_client::DEFAULT_MTU;
use dmux_host_router::SocketSink;
use dmux_overlay::daemon::Router;
use dmux_overlay::mesh::{NeighbourState, NeighbourStatus};
use dmux_wire::{DMUX_PORT, ProtocolId, ProviderId};
use ed25519_dalek::SigningKey;

use super::program::Program;
use super::{ReachArgs, RouterArgs, RouterState, bind, metalink, until_stopped};
use crate::encryption::Encrypt;
use crate::status_rows::Rows;

// Without a doc comment, so that the help is that of the command.
#[derive(Debug, Args)]
// The group is for the same reason as that of `RouterArgs`.
#[group(args = ["address"])]
pub struct RegistrationArgs {
    /// IPv4 address of the router. Its certificate must contain it.
    #[arg(long)]
    pub address: Ipv4Addr,
    /// UDP port at which gateways reach the router [default: 51700; if that is taken, 51708 for multicast and 51709 for i3].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Send datagrams one by one, for interfaces that corrupt offloaded packets. Slower.
    #[arg(long)]
    no_offload: bool,
    /// Number of the provider that issued the router's certificate.
    #[arg(long, value_name = "ID")]
    provider: ProviderId,
    /// Directory with router.crt and router.key, as written by `dmux ca router`.
    #[arg(long, value_name = "DIR")]
    credentials: PathBuf,
    #[command(flatten)]
    reach: ReachArgs,
    #[command(flatten)]
    metalinks: metalink::MetalinkArgs,
}

/// A router that has read its credentials.
pub struct BuiltInRouter {
    args: RouterArgs,
    state: RouterState,
}

impl BuiltInRouter {
    pub fn new<R: Router>(options: RegistrationArgs) -> anyhow::Result<Self> {
        let port = options.port.unwrap_or_else(|| {
            let is_free =
                std::net::UdpSocket::bind((options.reach.local_address.unwrap_or(options.address), DMUX_PORT)).is_ok();
            if is_free { DMUX_PORT } else { R::OWN_PORT }
        });
        let args = RouterArgs {
            machine_dir: None,
            address: options.address,
            port: options.metalinks.port(port),
            protocols: vec![ProtocolId(R::PROTOCOL)],
            provider: options.provider,
            weight: 1,
            credentials: Some(options.credentials),
            cert: None,
            key: None,
            reach: options.reach,
            masquerade: false,
            internet_only: false,
            allow_prefix: Vec::new(),
            keepalive_ms: None,
            link: None,
            mac: None,
            gateway_mac: None,
            tun: None,
            prefix: None,
            peer: Vec::new(),
            mtu: DEFAULT_MTU,
            no_offload: options.no_offload,
            only_encrypted_peers: false,
            socket: None,
            events: true,
            fragments: true,
            encrypt: Encrypt::Auto,
            echo: false,
            echo_address: None,
            metalinks: options.metalinks,
        };
        Ok(Self { state: RouterState::new(&args)?, args })
    }

    /// The key of the router's certificate.
    pub fn key(&self) -> SigningKey {
        self.state.renewed.borrow().key.clone()
    }

    /// Runs the router with its program until SIGTERM or SIGINT. `command` names its status socket.
    pub(crate) async fn run<R: Router>(self, command: &str, program: R) -> anyhow::Result<()> {
        let address = self.args.address;
        let (sink, adaptor) = SocketSink::piped();
        let mut daemon = Program::open(self.args.local_address(), program, adaptor, !self.args.no_offload).await.with_context(|| {
            format!("{address}:{} cannot be bound: --address must be an address of this machine that no other `dmux {command}` has", R::PORT)
        })?;
        let transport = bind(&self.args).await?;
        let router = format!("{address}:{}", self.args.port);
        self.args.reach.metrics.serve(&[("router", &router), (command, &address.to_string())]).await?;
        let sink = sink.answering_pings(address).with_events(self.state.peers.subscribe());
        let mut credentials = self.state.renewed.clone();
        let mut requests = status::listen_as(command, &address.to_string());
        let program = tokio::spawn(async move {
            loop {
                tokio::select! {
                    input = daemon.next() => daemon.handle(input).await,
                    Ok(()) = credentials.changed() => daemon.router.set_key(credentials.borrow().key.clone()),
                    // The command that requested it may have ended.
                    request = requests.next() => drop(request.send(Json(daemon.router.status()))),
                }
            }
        });
        let served = async {
            if self.args.metalinks.interface.is_none() {
                return until_stopped(self.state, transport.into(), sink).await;
            }
            metalink::around(&self.args, transport, async |transport| {
                until_stopped(self.state, transport.into(), sink).await
            })
            .await
        };
        tokio::select! {
            stopped = served => stopped.map(drop),
            Err(error) = program => Err(error.into()),
        }
    }
}

/// The status of the sessions with other routers, which use this UDP port.
pub fn neighbour_rows(label: &'static str, neighbours: &[NeighbourStatus], port: u16) -> Rows {
    let row = |NeighbourStatus { address, state, sent, received }: &NeighbourStatus| match state {
        NeighbourState::Established => format!("{address} established; {sent} packets sent, {received} received"),
        NeighbourState::Silent => {
            format!("{address} silent: it must run, accept this router, and exchange UDP at port {port}")
        }
        NeighbourState::NotRegistered => format!("{address} not registered: see `dmux router status` here and there"),
    };
    neighbours.iter().map(|neighbour| (label, row(neighbour))).collect()
}
