//! `dmux client`: IPv6 or another protocol for the programs of this machine.

pub mod multicast;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use dmux_cli::input::Services;
use dmux_cli::{key_file, signals};
use dmux_controller::certificates::Holder;
use dmux_frm::host::daemon::Daemon as MulticastDaemon;
use dmux_frm::identity::Identity;
use dmux_frm::scope::{MAX_NAMED_GROUPS, Scope};
use dmux_host_access::interface::Interface;
use dmux_host_access::{AccessPort, EndpointConfig, EndpointCore, Event, MetalinkRequest};
use dmux_host_base::credentials::{Credentials, ENDPOINT_CERTIFICATE_FILE, ENDPOINT_KEY_FILE};
use dmux_host_base::retry_policy::RetryPolicy;
use dmux_host_base::status::{self, Daemon};
use dmux_host_client::{
    DEFAULT_MTU, IPV6, IpPrefix, MAX_OPEN_PORTS, OpenPorts, PacketCounters, Programs, Tunnel, TunnelConfig,
};
use dmux_kernel::privileges;
use dmux_netdev::tun::DeviceConfig;
use dmux_overlay::pipe::Pipe;
use dmux_wire::metalink::{Lease, MetanetId};
use dmux_wire::{MacAddr, ProtocolId, ProviderId, Rate};
use ed25519_dalek::SigningKey;
use tokio::sync::watch;

use crate::credentials::Files;
use crate::encryption::{Encrypt, of_client};
use crate::endpoint_cmd;
use crate::host_metrics::MetricsArgs;

/// Give this machine IPv6 through the dmux network. Address and route are configured automatically, and removed on
/// exit.
///
/// Requires root or CAP_NET_ADMIN. If the machine has IPv6 already, new connections only use dmux for the prefixes of
/// --route.
///
/// With --multicast it gives this machine's applications multicast instead.
///
/// For another --protocol, either an application exchanges packets through --socket, or the kernel does, with the
/// address of --address.
#[derive(Debug, Args)]
pub struct ClientArgs {
    /// Number of the tunnelled protocol. Protocols other than IPv6 need --socket or --address.
    #[arg(long, value_name = "ID", default_value_t = IPV6)]
    protocol: ProtocolId,
    /// Send packets only to routers of this provider; 1 means any.
    #[arg(long, value_name = "ID", default_value_t = ProviderId::ANY)]
    provider: ProviderId,
    /// Service address (IPv4, IPv6 or a name) and port. Of several gateways of `dmux up`, separated by commas or behind
    /// one name, the nearest that answers is used.
    #[arg(long, value_name = "ADDRESS[:PORT]", default_value = "198.51.100.1:51700")]
    service: Services,
    /// Network interface on an access LAN. If the gateway there offers the protocol, packets use a metalink instead of
    /// the tunnel. Also requires CAP_NET_RAW.
    #[arg(long, value_name = "NAME")]
    interface: Option<String>,
    /// Rate of the metalink, in each direction.
    #[arg(long, value_name = "RATE", default_value = "10M", requires = "interface")]
    rate: Rate,
    /// Directory with endpoint.crt and endpoint.key, as written by `dmux ca endpoint`, for access links that require
    /// certificates.
    #[arg(long, value_name = "DIR", requires = "interface")]
    credentials: Option<PathBuf>,
    /// Exchange packets with an application on this machine, at this address and UDP port, instead of with the kernel.
    /// Each datagram carries one packet.
    #[arg(long, value_name = "ADDRESS:PORT", conflicts_with_all = ["address", "route", "only", "lan", "inbound", "open", "encrypt", "tun", "mtu", "no_offload"])]
    #[arg(value_parser = dmux_cli::input::socket_address)]
    socket: Option<SocketAddr>,
    /// Send events to the application at --socket when its path changes or no router answers. Each datagram to it then
    /// begins with a byte for its kind (docs/guide/protocols.md).
    #[arg(long, requires = "socket")]
    events: bool,
    /// Tunnel multicast instead of IPv6: applications join and send to groups as on a LAN (docs/guide/multicast.md).
    #[arg(long, conflicts_with_all = ["protocol", "socket", "address", "route", "inbound", "open", "encrypt", "authority", "mtu"])]
    multicast: bool,
    /// With --multicast: tunnel this group whatever its scope and its TTL, such as 239.255.0.1. Repeat for more.
    #[arg(long = "group", value_name = "GROUP", requires = "multicast", value_parser = multicast::group)]
    groups: Vec<IpAddr>,
    /// With --multicast: the file with the key that determines this machine's source addresses. It is created if it is
    /// missing. Without the file, the addresses change at each start.
    #[arg(long, value_name = "FILE", requires = "multicast")]
    key: Option<PathBuf>,
    /// Address of the TUN device, such as 10.7.0.2/16. For IPv6 it is configured automatically.
    #[arg(long, value_name = "ADDRESS/BITS")]
    address: Option<IpPrefix>,
    /// Send packets to this IPv6 prefix through dmux, even if the machine has another route: 2001:db8::/32. Repeat for
    /// more.
    #[arg(long, value_name = "PREFIX")]
    route: Vec<IpPrefix>,
    /// Send packets to this IPv6 prefix through dmux, and no others: 2001:db8::/32. With --multicast, a prefix of groups:
    /// 232.0.0.0/8. Repeat for more.
    #[arg(long, value_name = "PREFIX")]
    only: Vec<IpPrefix>,
    /// Also give this interface an address from the machine's prefix, so that the hosts of its LAN can have IPv6
    /// (docs/guide/home-routers.md). With --multicast, carry the groups of that LAN; this also requires CAP_NET_RAW.
    #[arg(long, value_name = "NAME")]
    lan: Option<String>,
    /// Accept connections from outside. With "no", only replies to packets of this machine get in, as behind a home
    /// router.
    #[arg(long, value_enum, default_value_t = Inbound::Yes)]
    inbound: Inbound,
    /// With "--inbound no", accept connections to these ports of this machine: 22/tcp, 60000-61000/udp. For a host on the
    /// LAN of --lan, add the second half of its address: 443/tcp@::5. Repeat for more.
    #[arg(long, value_name = "PORTS/PROTOCOL[@HOST]")]
    open: Vec<OpenPorts>,
    /// Encrypt packets between this machine and the router. With "require", there is no IPv6 without encryption.
    #[arg(long, value_enum, default_value_t = Encrypt::No)]
    encrypt: Encrypt,
    /// PEM file with the certificate of the network's CA (ca.crt), which certifies routers. With --encrypt, only
    /// routers of this CA are accepted; otherwise any router is.
    #[arg(long = "ca-cert", alias = "authority", value_name = "FILE")]
    authority: Option<PathBuf>,
    /// For the agent: the file from which the IPv6 addresses follow, in place of /etc/machine-id, if it exists.
    #[arg(long, hide = true, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Name of the TUN device. With --multicast the default is dmux-multicast.
    #[arg(long, value_name = "NAME", default_value = "dmux0", default_value_if("multicast", "true", "dmux-multicast"))]
    tun: String,
    /// MTU of the TUN device. The default fits into Ethernet frames with the tunnel's headers.
    #[arg(long, value_name = "BYTES", default_value_t = DEFAULT_MTU, value_parser = clap::value_parser!(u16).range(1280..))]
    mtu: u16,
    /// Disable segmentation and receive offloads, for kernels and interfaces that corrupt offloaded packets. Slower.
    #[arg(long)]
    no_offload: bool,
    #[command(flatten)]
    metrics: MetricsArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Inbound {
    Yes,
    No,
}

impl ClientArgs {
    fn programs(&self) -> anyhow::Result<Programs> {
        ensure!(self.protocol.0 > 0, "--protocol 0: protocol numbers start at 1");
        if let Some(at) = self.socket.or(self.multicast.then_some((Ipv4Addr::LOCALHOST, 0).into())) {
            return Ok(Programs::Socket(at));
        }
        ensure!(
            self.protocol == IPV6 || self.address.is_some(),
            "--protocol {}: only IPv6 (41) configures addresses automatically; give --address, or --socket for an \
             application that implements the protocol",
            self.protocol
        );
        ensure!(
            self.protocol == IPV6 || self.only.is_empty(),
            "--only: only IPv6 has a default route; use --route for --protocol {}",
            self.protocol
        );
        ensure!(self.protocol == IPV6 || self.lan.is_none(), "--lan: only IPv6 has addresses for a LAN");
        for (option, prefixes) in [("--route", &self.route), ("--only", &self.only)] {
            if let Some(prefix) = prefixes.iter().find(|prefix| prefix.address.is_ipv4()) {
                bail!("{option} {prefix}: this is an IPv4 prefix; give an IPv6 prefix, such as 2001:db8::/32");
            }
        }
        self.check_open_ports()?;
        let device = DeviceConfig { name: self.tun.clone(), mtu: self.mtu, offload: !self.no_offload };
        Ok(Programs::Kernel { device, address: self.address, routes: [&self.route[..], &self.only].concat() })
    }

    fn check_open_ports(&self) -> anyhow::Result<()> {
        ensure!(self.open.is_empty() || self.inbound == Inbound::No, "--open: all ports are open without --inbound no");
        ensure!(self.open.len() <= MAX_OPEN_PORTS, "--open: give at most {MAX_OPEN_PORTS}; a range counts as one");
        match self.open.iter().find(|ports| ports.are_on_lan()) {
            Some(ports) if self.lan.is_none() => bail!("--open {ports}: other hosts are only reachable with --lan"),
            _ => Ok(()),
        }
    }

    /// The program of `--multicast`, with its device.
    fn multicast(&self, client: Pipe) -> anyhow::Result<MulticastDaemon> {
        let only: Vec<_> = self.only.iter().map(|prefix| (prefix.address, prefix.length)).collect();
        for &(address, length) in &only {
            let routes = Scope { only: vec![(address, length)], ..Scope::default() }.prefixes();
            ensure!(
                !routes.is_empty(),
                "--only {address}/{length}: give a prefix of groups, such as 232.0.0.0/8; local ones need --group"
            );
        }
        ensure!(self.groups.len() <= MAX_NAMED_GROUPS, "--group: give at most {MAX_NAMED_GROUPS}");
        let key = match &self.key {
            Some(file) => key_file::load_or_create(file).context("--key")?,
            None => SigningKey::from_bytes(&rand::random()),
        };
        let opened =
            MulticastDaemon::open(&self.tun, Identity::new(key), Scope { named: self.groups.clone(), only }, client);
        let mut daemon = opened.map_err(|error| device_error(&self.tun, error))?;
        if let Some(lan) = &self.lan {
            daemon
                .serve_lan(lan)
                .with_context(|| format!("--lan {lan}: give an Ethernet interface, as root or with CAP_NET_RAW"))?;
        }
        Ok(daemon)
    }

    /// An endpoint that requests a metalink to the protocol's metanet.
    fn endpoint(&self, interface: &str) -> anyhow::Result<Endpoint> {
        ensure!(self.rate.0 > 0, "--rate: must be more than 0 bit/s");
        let name = interface;
        let interface = Interface::open_or_wait(name).context("--interface")?;
        let mac = interface.mac();
        let lacks_address = interface.exists() && mac == MacAddr::ZERO;
        ensure!(!lacks_address, "--interface {name}: it has no MAC address, so it is not on an access LAN");
        let files = self.credentials.as_ref().map(|dir| Files {
            certificate: dir.join(ENDPOINT_CERTIFICATE_FILE),
            key: dir.join(ENDPOINT_KEY_FILE),
            holder: Holder::Endpoint(mac),
        });
        let credentials = files.as_ref().map(Files::load).transpose()?;
        let metanet = MetanetId { protocol: self.protocol, provider: self.provider };
        let wanted = vec![MetalinkRequest { metanet, rate: self.rate.0, lease: Lease::Short }];
        let config = EndpointConfig { mac, wanted, timers: RetryPolicy::default() };
        let core = EndpointCore::new(config, credentials.clone(), rand::random());
        let renewed = files.zip(credentials).map(|(files, credentials)| files.follow(credentials));
        Ok(Endpoint { core, port: AccessPort::Interface(interface), renewed })
    }
}

/// An endpoint that leases the client's metalink.
struct Endpoint {
    core: EndpointCore,
    /// Its port on the access LAN.
    port: AccessPort,
    /// Renewed credentials.
    renewed: Option<watch::Receiver<Credentials>>,
}

/// Runs `dmux client` until SIGTERM or SIGINT.
pub(crate) async fn run(mut args: ClientArgs) -> anyhow::Result<()> {
    if args.multicast {
        args.protocol = ProtocolId(dmux_frm::PROTOCOL);
    }
    let programs = args.programs()?;
    let stop = signals::terminated().context("signals cannot be waited for")?;
    let endpoint = args.interface.as_ref().map(|interface| args.endpoint(interface)).transpose()?;
    let ClientArgs { protocol, provider, .. } = args;
    let service = Services::NONE;
    let encryption = of_client(args.encrypt, args.authority.as_deref(), protocol, provider)?;
    let config = TunnelConfig { programs, service, protocol, provider };
    let (mut tunnel, multicast) = if args.multicast {
        let (tunnel, pipe) = Tunnel::piped(&config, !args.no_offload).await?;
        (tunnel, Some(args.multicast(pipe)?))
    } else {
        let identity = args.identity.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
        let tunnel = Tunnel::open_as(&config, identity.as_deref()).await;
        (tunnel.map_err(|error| explain(&config.programs, error))?, None)
    };
    tunnel = tunnel.with_services(args.service.0.clone()).await?;
    let service = tunnel.service();
    if let Some(encryption) = encryption {
        tunnel = tunnel.encrypted(encryption);
    }
    if args.events {
        tunnel = tunnel.with_events();
    }
    if !args.only.is_empty() {
        tunnel = tunnel.without_default_route();
    }
    if let Some(lan) = &args.lan {
        tunnel = tunnel.with_lan(lan);
    }
    if args.inbound == Inbound::No {
        tunnel = tunnel.with_open_ports(&args.tun, &args.open).context(
            "--inbound no: the kernel cannot filter connections; this requires Linux 5.12 with nftables and connection \
             tracking. --inbound yes works without, and accepts connections from outside",
        )?;
    }
    let name = match &config.programs {
        Programs::Socket(at) if !args.multicast => at.to_string(),
        _ => args.tun.clone(),
    };
    args.metrics.serve(&[("client", &name), (multicast::KIND, &name)]).await?;
    tunnel = tunnel.answering(status::listen(Daemon::Client, &name));
    if let Some(Endpoint { core, port, renewed }) = endpoint {
        tunnel = tunnel.on_lan(core, port);
        if let Some(renewed) = renewed {
            tunnel = tunnel.renewed_by(renewed);
        }
    }
    privileges::keep_net_admin().context("privileges cannot be dropped")?;
    tracing::info!(%service, %protocol, %provider, "tunnelling");
    dmux_cli::systemd::notify_ready();
    let tell = |now, event: &Event| match event {
        Event::Renewed(_) | Event::Found(_) => tracing::debug!("{}", endpoint_cmd::text(now, event)),
        _ => tracing::info!("{}", endpoint_cmd::text(now, event)),
    };
    let mut outcome = Ok(());
    let stop = async {
        match multicast {
            Some(daemon) => {
                outcome =
                    tokio::spawn(multicast::run(daemon, name, stop)).await.unwrap_or_else(|error| Err(error.into()))
            }
            None => stop.await,
        }
    };
    let carried = tunnel.run(stop, tell).await;
    let carried = outcome.and(carried).context("the device or the network failed; start the client again")?;
    let PacketCounters { sent, by_metalink, delivered, strange } = carried;
    tracing::info!(sent, by_metalink, delivered, strange, "stopped");
    Ok(())
}

/// Adds to an error what a person can do about it.
fn explain(programs: &Programs, error: io::Error) -> anyhow::Error {
    let context = match programs {
        // Not an error of the system, but this program's explanation.
        Programs::Kernel { .. } if error.kind() == io::ErrorKind::Unsupported && error.raw_os_error().is_none() => {
            "IPv6 is switched off on this machine".to_owned()
        }
        Programs::Kernel { device, .. } => return device_error(&device.name, error),
        Programs::Socket(at) => format!("--socket {at}: this address and port cannot be bound"),
    };
    anyhow::Error::new(error).context(context)
}

fn device_error(name: &str, error: io::Error) -> anyhow::Error {
    let remedy = match error.kind() {
        io::ErrorKind::PermissionDenied => "; this requires root or CAP_NET_ADMIN, and access to /dev/net/tun",
        io::ErrorKind::NotFound => {
            "; /dev/net/tun is missing: run `modprobe tun`, or pass the device into the container"
        }
        io::ErrorKind::AlreadyExists => "; stop the client that has it, or choose another name",
        _ => "",
    };
    anyhow::Error::new(error).context(format!("--tun {name}: the device cannot be created{remedy}"))
}
