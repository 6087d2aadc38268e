//! `dmux router`: a router of a new protocol.

mod any_transport;
mod built_in;
mod forwarding;
mod metalink;
mod program;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use dmux_cli::input::Gateways;
use dmux_cli::{signals, systemd};
use dmux_controller::certificates::Holder;
use dmux_host_base::credentials::{CERTIFICATE_FILE, Credentials, KEY_FILE};
use dmux_host_base::link::LinkSpec;
use dmux_host_base::nearest::{self, ToNearest};
use dmux_host_base::ping::ipv6_of;
use dmux_host_base::retry_policy::RetryPolicy;
use dmux_host_base::silence_reports::find_cause;
use dmux_host_base::status::{self, Daemon};
use dmux_host_base::transport::FrameTransport;
use dmux_host_client::{DEFAULT_MTU, IPV6};
use dmux_host_router::ipv6::{PEER_PORT, Peers, RouterPrefix, TunSink};
use dmux_host_router::status::RouterMonitor;
use dmux_host_router::{
    Count, Echo, EchoAny, EncryptedSink, Event, PeersByProtocol, RouterConfig, RouterCore, RouterDaemon,
    RouterEncryption, Sink, SocketSink, Stats, UdpTransport,
};
use dmux_kernel::privileges;
use dmux_netdev::tun::DeviceConfig;
use dmux_wire::internal::{INNER_PREFIX, Ipv6Prefix};
use dmux_wire::{DMUX_PORT, MacAddr, ProtocolId, ProviderId};
use tokio::sync::watch;

use self::any_transport::AnyTransport;
use crate::credentials::Files;
use crate::encryption::{Encrypt, of_router};
use crate::host_metrics::MetricsArgs;
pub use built_in::{BuiltInRouter, RegistrationArgs, neighbour_rows};

/// Run a router of a new protocol: register at the nearest gateway and forward the clients' packets.
///
/// SIGUSR1 drains the router: it keeps its clients and gets no new ones. A second SIGUSR1 ends the draining. SIGTERM
/// and SIGINT deregister it and stop.
///
/// Choose what happens to the clients' packets: --tun (the kernel routes IPv6), --socket (an application of yours handles
/// them) or --echo (for tests).
#[derive(Debug, Args)]
// The group shows whether the options are given. clap leaves it empty in a struct that flattens another.
#[group(args = ["address"])]
pub struct RouterArgs {
    /// IPv4 address of the router. Its certificate must contain it.
    #[arg(long)]
    address: Ipv4Addr,
    /// UDP port of the router.
    #[arg(long, default_value_t = DMUX_PORT, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// Number of the protocol to serve, such as 41 for IPv6. Repeat for more; each is registered separately.
    #[arg(long = "protocol", value_name = "ID", required = true)]
    protocols: Vec<ProtocolId>,
    /// Number of the provider that issued the router's certificate.
    #[arg(long, value_name = "ID")]
    provider: ProviderId,
    /// Share of new clients, relative to the other routers at the same distance.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    weight: u16,
    /// Directory with router.crt and router.key, as written by `dmux ca router`.
    #[arg(long, value_name = "DIR", required_unless_present_all = ["cert", "key"], conflicts_with_all = ["cert", "key"])]
    credentials: Option<PathBuf>,
    /// PEM file with the router's certificate and its issuers', instead of --credentials.
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// PEM file with the router's private key, instead of --credentials.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    #[command(flatten)]
    reach: ReachArgs,
    /// Maximum interval between keepalives, in ms. The gateway may require a shorter one.
    #[arg(long, value_name = "MS", value_parser = dmux_cli::input::millis_up_to(u32::MAX))]
    keepalive_ms: Option<u32>,
    /// Connect to a port of a `dmux switch` by frames in UDP datagrams, instead of using the kernel's network:
    /// udp:LOCAL>REMOTE.
    #[arg(long, value_name = "LINK", requires_all = ["mac", "gateway_mac"])]
    link: Option<LinkSpec>,
    /// MAC address of the router on --link.
    #[arg(long, requires = "link")]
    mac: Option<MacAddr>,
    /// MAC address of the gateway on --link.
    #[arg(long, value_name = "MAC", requires = "link")]
    gateway_mac: Option<MacAddr>,
    /// Create a TUN device of this name, and let the kernel route the clients' IPv6 packets. Requires root or
    /// CAP_NET_ADMIN.
    #[arg(long, value_name = "NAME", requires = "prefix", conflicts_with = "echo")]
    tun: Option<String>,
    /// IPv6 prefix for the clients of --tun, such as 2001:db8:7::/48. Each client gets a /64; the first /64 is the
    /// router's own.
    #[arg(long, value_name = "PREFIX", requires = "tun")]
    prefix: Option<RouterPrefix>,
    /// Address of another router with the same --prefix. The routers forward packets to each other's clients, so
    /// clients keep their addresses when they move between them. Uses UDP port 51701. Repeat for more. "auto" takes all
    /// registered routers of the same provider.
    #[arg(long = "neighbour", aliases = ["neighbor", "peer"], value_name = "ADDRESS|auto")]
    #[arg(requires = "tun", value_parser = peer)]
    peer: Vec<Peer>,
    /// Exchange nothing in the clear with neighbours, as those of earlier releases need.
    #[arg(long = "only-encrypted-neighbours", alias = "only-encrypted-peers", requires = "peer")]
    only_encrypted_peers: bool,
    /// Give the clients' connections this machine's own IPv6 address, for a --prefix that is not routed to it.
    #[arg(long, requires = "tun")]
    masquerade: bool,
    /// Let the clients of --tun reach only the IPv6 internet. Without this option, they also reach this machine, its local
    /// and private networks, and each other.
    #[arg(long, requires = "tun")]
    internet_only: bool,
    /// Let clients reach this IPv6 prefix in spite of --internet-only. Repeat for more.
    #[arg(long, value_name = "PREFIX", requires = "internet_only")]
    allow_prefix: Vec<Ipv6Prefix>,
    /// For the agent: the directory of the joined machine on which the router runs.
    #[arg(long, hide = true, value_name = "DIR", requires = "tun")]
    machine_dir: Option<PathBuf>,
    /// MTU of the --tun device. The default fits into Ethernet frames with the tunnel's headers.
    #[arg(long, value_name = "BYTES", default_value_t = DEFAULT_MTU, value_parser = clap::value_parser!(u16).range(1280..), requires = "tun")]
    mtu: u16,
    /// Disable segmentation and receive offloads, for kernels and interfaces that corrupt offloaded packets. Slower.
    #[arg(long, requires = "tun")]
    no_offload: bool,
    /// Exchange the clients' packets with an application on this machine, at this address and UDP port. The application can
    /// implement any protocol (docs/guide/protocols.md). The router is registered only while the application runs.
    #[arg(long, value_name = "ADDRESS:PORT", conflicts_with_all = ["tun", "echo"])]
    #[arg(value_parser = dmux_cli::input::socket_address)]
    socket: Option<SocketAddr>,
    /// Send events to the application of --socket: hosts that have moved or are still there, and the protocol's other routers.
    #[arg(long, requires = "socket")]
    events: bool,
    /// Let hops fragment the packets of the application of --socket. Otherwise those that exceed a host's path MTU are lost.
    #[arg(long, requires = "socket", conflicts_with = "link")]
    fragments: bool,
    /// Encrypt packets between clients and this router. With "auto", each client decides; with "require", clients without
    /// encryption get no IPv6.
    #[arg(long, value_enum, default_value_t = Encrypt::Auto)]
    encrypt: Encrypt,
    /// Answer ICMPv6 echo requests, and echo UDP datagrams over IPv6. Without --echo, --tun and --socket all packets
    /// are dropped.
    #[arg(long)]
    echo: bool,
    /// IPv6 address of --echo, and the source of its answers to multicast requests (all nodes, all routers). Without
    /// it, --echo answers at every address, and multicast requests from the 6to4 address of --address.
    #[arg(long, value_name = "ADDRESS", requires = "echo")]
    echo_address: Option<Ipv6Addr>,
    #[command(flatten)]
    metalinks: metalink::MetalinkArgs,
}

// The options of all routers about their gateways and clients.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
struct ReachArgs {
    /// Registration address of the dmux network, or its name. The port is 51700 unless given. Of several gateways of `dmux up`,
    /// separated by commas or behind one name, the nearest that answers is used.
    #[arg(long, default_value = "198.51.100.2:51700", value_name = "ADDRESS[:PORT]")]
    registration: Gateways,
    /// The address of this machine, if a 1:1 NAT gives it --address.
    #[arg(long, value_name = "ADDRESS")]
    local_address: Option<Ipv4Addr>,
    /// Serve only clients that have joined by a token, and those on metalinks.
    #[arg(long)]
    only_joined: bool,
    #[command(flatten)]
    metrics: MetricsArgs,
}

/// A value of `--neighbour`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Peer {
    At(Ipv4Addr),
    Auto,
}

fn peer(text: &str) -> Result<Peer, &'static str> {
    if text == "auto" {
        Ok(Peer::Auto)
    } else {
        text.parse().map(Peer::At).map_err(|_| "give an IPv4 address, or auto")
    }
}

impl RouterArgs {
    fn local_address(&self) -> Ipv4Addr {
        self.reach.local_address.unwrap_or(self.address)
    }

    fn configs(&self) -> anyhow::Result<Vec<RouterConfig>> {
        let distinct: BTreeSet<_> = self.protocols.iter().collect();
        ensure!(distinct.len() == self.protocols.len(), "--protocol: give each protocol once");
        ensure!(
            self.tun.is_none() || self.protocols == [IPV6],
            "--tun: the kernel routes IPv6 only; give --protocol {IPV6}"
        );
        self.protocols.iter().map(|&protocol| self.config(protocol)).collect()
    }

    fn config(&self, protocol: ProtocolId) -> anyhow::Result<RouterConfig> {
        ensure!(protocol.0 != 0, "--protocol 0: protocol numbers start at 1");
        ensure!(
            self.provider.0 > 1,
            "--provider {}: give the number in the provider's certificate, at least 2",
            self.provider
        );
        Ok(RouterConfig {
            registration: self.reach.registration.first(),
            router: SocketAddrV4::new(self.address, self.port),
            protocol,
            provider: self.provider,
            weight: self.weight,
            keepalive: self.keepalive_ms.map(|ms| Duration::from_millis(ms.into())),
            timers: RetryPolicy::default(),
        })
    }

    fn files(&self) -> anyhow::Result<Files> {
        let (certificate, key) = match (&self.credentials, &self.cert, &self.key) {
            (Some(dir), _, _) => (dir.join(CERTIFICATE_FILE), dir.join(KEY_FILE)),
            (None, Some(cert), Some(key)) => (cert.clone(), key.clone()),
            _ => anyhow::bail!("give --credentials DIR, as `dmux ca router` writes it"),
        };
        Ok(Files { certificate, key, holder: Holder::Router(self.address) })
    }
}

/// Runs `dmux router` until SIGTERM or SIGINT.
pub(crate) async fn run(mut args: RouterArgs) -> anyhow::Result<()> {
    ensure!(args.link.is_none() || args.metalinks == Default::default(), "--link: metalinks need the kernel's network");
    args.port = args.metalinks.port(args.port);
    let own = RouterState::new(&args)?;
    args.reach.metrics.serve(&[("router", &format!("{}:{}", args.address, args.port))]).await?;
    let router = SocketAddrV4::new(args.address, args.port);
    if let (Some(link), Some(mac), Some(gateway_mac)) = (args.link, args.mac, args.gateway_mac) {
        let transport = FrameTransport::open(link, mac, gateway_mac, router)
            .with_context(|| format!("--link {link}: is the local address this machine's, and its port free?"))?;
        serve(&args, own, AnyTransport::Frames(transport)).await
    } else {
        let transport = bind(&args).await?;
        if args.metalinks.interface.is_none() {
            return serve(&args, own, transport.into()).await;
        }
        metalink::around(&args, transport, async |transport| serve(&args, own, transport.into()).await).await
    }
}

async fn bind(args: &RouterArgs) -> anyhow::Result<UdpTransport> {
    let router = SocketAddrV4::new(args.local_address(), args.port);
    let transport = UdpTransport::bind(router).await.with_context(|| {
        format!(
            "{router} cannot be bound: --address must be an address of this machine and --port free on it (or attach to a \
             switch with --link; behind a 1:1 NAT, give --local-address)"
        )
    })?;
    let transport = match args.metalinks.metalink_dscp {
        Some(dscp) => transport.with_metalink_dscp(dscp).context("--metalink-dscp")?,
        None => transport,
    };
    let transport = if args.no_offload { transport.one_by_one() } else { transport };
    let transport = if args.tun.is_some() { transport.with_fragments() } else { transport };
    Ok(if args.fragments { transport.with_all_fragments() } else { transport })
}

/// State of a router before it starts.
struct RouterState {
    cores: Vec<RouterCore>,
    reach: ReachArgs,
    /// Renewed credentials.
    renewed: watch::Receiver<Credentials>,
    /// The registration address, if the kernel routes packets to it; `None` with `--link`.
    routed_to: Option<SocketAddrV4>,
    /// Answers `dmux router status`.
    monitor: RouterMonitor,
    /// `None`: packets are in the clear.
    encryption: Option<RouterEncryption>,
    /// The other routers, which are fetched if this channel has a receiver.
    peers: watch::Sender<PeersByProtocol>,
}

impl RouterState {
    fn new(args: &RouterArgs) -> anyhow::Result<Self> {
        let configs = args.configs()?;
        let files = args.files()?;
        let credentials = files.load()?;
        let routed_to = args.link.is_none().then_some(args.reach.registration.first());
        let requests = status::listen(Daemon::Router, &SocketAddrV4::new(args.address, args.port).to_string());
        Ok(Self {
            cores: configs.iter().map(|&config| RouterCore::new(config, credentials.clone(), rand::random())).collect(),
            reach: args.reach.clone(),
            routed_to,
            monitor: RouterMonitor::new(requests, args.tun.clone(), routed_to.is_some()),
            encryption: of_router(args.encrypt, &args.protocols, &credentials)?,
            renewed: files.follow(credentials),
            peers: watch::Sender::default(),
        })
    }
}

async fn serve(args: &RouterArgs, own: RouterState, transport: AnyTransport) -> anyhow::Result<()> {
    let router = SocketAddrV4::new(args.address, args.port);
    for protocol in &args.protocols {
        tracing::info!(%router, %protocol, registration = %args.reach.registration.first(), "registering");
    }
    let stats = if let (Some(name), Some(prefix)) = (&args.tun, args.prefix) {
        let config = DeviceConfig { name: name.clone(), mtu: args.mtu, offload: !args.no_offload };
        let mut sink = TunSink::open(&config, prefix).with_context(|| {
            format!(
                "--tun {name}: the device cannot be created; this requires root or CAP_NET_ADMIN, and access to /dev/net/tun"
            )
        })?;
        tracing::info!(device = name, address = %prefix.own(), mtu = args.mtu, "the kernel routes the clients' packets");
        if args.internet_only {
            sink.limit_to_internet(&args.allow_prefix)
                .context("--internet-only: the kernel's routes cannot be read; this requires netlink sockets")?;
        } else {
            tracing::info!("clients also reach this machine and its private networks; --internet-only prevents that");
        }
        if let Some(directory) = &args.machine_dir {
            sink.run_on_joined_machine(directory).context("--machine-dir")?;
        }
        if !args.peer.is_empty() {
            let fixed =
                args.peer.iter().filter_map(|peer| if let Peer::At(address) = peer { Some(*address) } else { None });
            let fixed: Vec<_> = fixed.collect();
            ensure!(!fixed.contains(&args.address), "--neighbour {}: this is the router's own address", args.address);
            let peers = Peers::open(args.local_address(), &[])
                .await
                .with_context(|| format!("--neighbour: UDP port {PEER_PORT} of {} cannot be bound", args.address))?;
            let is_auto = args.peer.contains(&Peer::Auto);
            let peers = peers.following(own.peers.subscribe(), is_auto.then_some(args.provider), &fixed);
            sink.share(peers.encrypted(args.address, own.renewed.clone(), args.only_encrypted_peers));
        }
        let _masquerade = args
            .masquerade
            .then(|| dmux_host_router::masquerade::Masquerade::new(name))
            .transpose()
            .context("--masquerade: this requires Linux 5.12 with nftables and NAT")?;
        privileges::keep_net_admin().context("privileges cannot be dropped")?;
        tokio::spawn(forwarding::watch(name.clone()));
        until_stopped(own, transport, sink).await?
    } else if let Some(program) = args.socket {
        let sink = SocketSink::open(program).await.with_context(|| format!("--socket {program}: cannot be reached"))?;
        let sink = sink.answering_pings(args.address);
        let sink = if args.events { sink.with_events(own.peers.subscribe()) } else { sink };
        until_stopped(own, transport, sink).await?
    } else if args.echo {
        match args.echo_address {
            Some(address) => until_stopped(own, transport, Echo { address: Some(address) }).await?,
            None => until_stopped(own, transport, EchoAny { own: ipv6_of(args.address) }).await?,
        }
    } else {
        tracing::warn!(
            "all packets of clients are dropped: give --tun and --prefix (the kernel routes IPv6), --socket (an \
             application handles them) or --echo (for tests)"
        );
        until_stopped(own, transport, Count).await?
    };
    tracing::info!(delivered = stats.delivered, returned = stats.returned, "stopped");
    Ok(())
}

async fn until_stopped(own: RouterState, transport: AnyTransport, sink: impl Sink) -> anyhow::Result<Stats> {
    let stop = signals::terminated().context("signals cannot be waited for")?;
    let drain = signals::toggled().context("signals cannot be waited for")?;
    let sink = EncryptedSink::new(sink, own.encryption.map(|encryption| (encryption, own.renewed.clone())));
    let ReachArgs { registration, only_joined, .. } = own.reach;
    let transport =
        ToNearest { transport, registration: registration.first(), nearest: nearest::follow(registration.0).await? };
    let daemon = RouterDaemon::new(own.cores, transport, sink)
        .serving_only(only_joined.then_some(INNER_PREFIX))
        .renewed_by(own.renewed)
        .monitored_by(own.monitor);
    let daemon = if own.peers.is_closed() { daemon } else { daemon.listing_peers(own.peers) };
    let log = |protocol, event: &Event| log(protocol, event, own.routed_to);
    systemd::notify_ready();
    daemon.run(stop, drain, log).await.context("the network failed; start the router again")
}

/// Logs an event.
fn log(protocol: ProtocolId, event: &Event, routed_to: Option<SocketAddrV4>) {
    match event {
        Event::Registered { gateway, keepalive, expires_after } => {
            tracing::info!(%protocol, %gateway, ?keepalive, ?expires_after, "registered");
        }
        Event::Held { remaining } => {
            tracing::warn!(
                %protocol,
                ?remaining,
                "dampened, because the registration changed too often: the router gets no clients for this time"
            );
        }
        Event::Moved { from, to } => tracing::info!(%protocol, %from, %to, "another gateway receives the keepalives"),
        Event::Refused { code, text, retry_after } => {
            tracing::warn!(%protocol, ?code, ?retry_after, "refused: {text}");
        }
        Event::Silence => match routed_to {
            Some(registration) => drop(tokio::spawn(async move {
                let cause = find_cause(registration).await;
                tracing::warn!(%protocol, "no gateway answers at {registration}: {cause}; registering again");
            })),
            None => tracing::warn!(%protocol, "no gateway answers; registering again"),
        },
        Event::Forgotten => {
            tracing::warn!(%protocol, "the registration has expired or was removed; registering again")
        }
        Event::Left { confirmed: true } => tracing::info!(%protocol, "deregistered"),
        Event::Left { confirmed: false } => {
            tracing::warn!(%protocol, "no gateway confirmed the deregistration; the registration will expire");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        args: RouterArgs,
    }

    fn parse(line: &str) -> Result<RouterArgs, clap::Error> {
        Cli::try_parse_from(std::iter::once("router").chain(line.split_whitespace())).map(|cli| cli.args)
    }

    const GOOD: &str = "--address 203.0.113.11 --protocol 41 --provider 7 --credentials r1";

    #[test]
    fn the_lab_line_is_understood() {
        let line = format!(
            "{GOOD} --echo --port 4000 --registration 198.51.100.2:51700 --link udp:127.0.0.1:1>127.0.0.1:2 \
             --mac 02:00:00:01:71:0b --gateway-mac 02:00:00:00:00:01 --echo-address 2001:db8::11"
        );
        let configs = parse(&line).unwrap().configs().unwrap();
        let [config] = configs[..] else { panic!("one protocol") };
        assert_eq!(config.router, "203.0.113.11:4000".parse().unwrap());
        assert_eq!((config.protocol, config.provider, config.weight), (ProtocolId(41), ProviderId(7), 1));
    }

    #[test]
    fn conflicting_options_are_refused() {
        for bad in [
            "--address 203.0.113.11 --protocol 41 --provider 7",
            &format!("{GOOD} --cert a --key b"),
            "--address 203.0.113.11 --protocol 41 --provider 7 --cert a",
            &format!("{GOOD} --link udp:127.0.0.1:1>127.0.0.1:2"),
            &format!("{GOOD} --link tcp:127.0.0.1:1 --mac 02:00:00:00:00:01 --gateway-mac 02:00:00:00:00:02"),
            &format!("{GOOD} --echo-address 2001:db8::1"),
            &format!("{GOOD} --weight 0"),
            &format!("{GOOD} --tun v6"),
            &format!("{GOOD} --tun v6 --prefix 2001:db8:7::/64"),
            &format!("{GOOD} --tun v6 --prefix 2001:db8:7::/48 --echo"),
            &format!("{GOOD} --internet-only"),
            &format!("{GOOD} --tun v6 --prefix 2001:db8:7::/48 --allow-prefix fd00::/64"),
            &format!("{GOOD} --tun v6 --prefix 2001:db8:7::/48 --internet-only --allow-prefix fd00::5/64"),
            &format!("{GOOD} --port 0"),
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
        let any = parse("--address 203.0.113.11 --protocol 41 --provider 1 --credentials r1").unwrap();
        assert!(any.configs().unwrap_err().to_string().contains("at least 2"));
        let both = parse(&format!("{GOOD} --protocol 42")).unwrap().configs().unwrap();
        assert_eq!(both.iter().map(|c| c.protocol.0).collect::<Vec<_>>(), [41, 42]);
        let twice = parse(&format!("{GOOD} --protocol 41")).unwrap().configs().unwrap_err();
        assert!(twice.to_string().contains("once"), "{twice}");
        let tun = format!("{GOOD} --tun v6 --prefix 2001:db8:7::/48");
        assert!(parse(&tun).unwrap().configs().is_ok());
        assert!(parse(&format!("{tun} --protocol 42")).unwrap().configs().unwrap_err().to_string().contains("IPv6"));
        let missing = parse(GOOD).unwrap().files().unwrap().load().unwrap_err();
        assert!(missing.to_string().contains("dmux ca router"), "{missing}");
    }
}
