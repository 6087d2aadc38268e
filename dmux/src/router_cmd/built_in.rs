//! `dmux router --socket --events` in the process of its program, for the protocols that come with dmux.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use dmux_host::credentials::Credentials;
use dmux_host::router::SocketSink;
use dmux_host::tunnel::DEFAULT_MTU;
use dmux_wire::{DMUX_PORT, ProtocolId, ProviderId};
use tokio::net::UdpSocket;
use tokio::sync::watch;

use super::{RouterArgs, RouterState, bind, until_stopped};
use crate::encryption::Encrypt;
use crate::input::network_address;

// Without a doc comment, so that the help is that of the command.
#[derive(Debug, Args)]
pub struct RegistrationArgs {
    /// IPv4 address of the router. Its certificate must contain it.
    #[arg(long)]
    pub address: Ipv4Addr,
    /// UDP port at which gateways reach the router.
    #[arg(long, default_value_t = DMUX_PORT, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// Number of the provider that issued the router's certificate.
    #[arg(long, value_name = "ID")]
    provider: ProviderId,
    /// Directory with router.crt and router.key, as written by `dmux ca router`.
    #[arg(long, value_name = "DIR")]
    credentials: PathBuf,
    /// Registration address of the dmux network, or its name. The port is 51700 unless given.
    #[arg(long, default_value = "198.51.100.2:51700", value_name = "ADDRESS[:PORT]", value_parser = network_address)]
    registration: SocketAddrV4,
}

/// A router that has read its credentials.
pub struct BuiltInRouter {
    args: RouterArgs,
    state: RouterState,
}

impl BuiltInRouter {
    pub fn new(options: RegistrationArgs, protocol: ProtocolId) -> anyhow::Result<Self> {
        let args = RouterArgs {
            address: options.address,
            port: options.port,
            protocols: vec![protocol],
            provider: options.provider,
            weight: 1,
            credentials: Some(options.credentials),
            cert: None,
            key: None,
            registration: options.registration,
            keepalive_ms: None,
            link: None,
            mac: None,
            gateway_mac: None,
            tun: None,
            prefix: None,
            peer: Vec::new(),
            mtu: DEFAULT_MTU,
            no_offload: false,
            socket: None,
            events: true,
            fragments: true,
            encrypt: Encrypt::Auto,
            echo: false,
            echo_address: None,
        };
        Ok(Self { state: RouterState::new(&args)?, args })
    }

    /// The credentials, which are renewed while the router runs.
    pub fn credentials(&self) -> watch::Receiver<Credentials> {
        self.state.renewed.clone()
    }

    /// Connects the router with its program's socket, so that no other process can send to either. The returned future
    /// runs the router until SIGTERM or SIGINT.
    pub async fn connect(
        self,
        program: &UdpSocket,
    ) -> anyhow::Result<impl Future<Output = anyhow::Result<()>> + use<>> {
        let transport = bind(&self.args).await?;
        let sink = SocketSink::open(program.local_addr()?).await.context("the loopback interface is down")?;
        program.connect(sink.local_addr()?).await?;
        let sink = sink.with_events(self.state.peers.subscribe());
        Ok(async move { until_stopped(self.state, transport, sink).await.map(drop) })
    }
}
