//! `dmux site new`: writes a controller's configuration from the network configuration of this machine's kernel.

pub mod comments;
pub mod package;
mod queues;

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use dmux_controller::config::{ConfigBuilder, ConfigFile};
use dmux_controller::model::Ipv4Prefix;
use dmux_controller::registration::Authorities;
use dmux_kernel::file::create_directories;
use dmux_kernel::link::{self, index_of};
use dmux_kernel::netlink::Netlink;
use dmux_netdev::kernel;
use dmux_softswitch::pipeline::MAX_PRIORITIES;
use dmux_softswitch::ports::{Device, PortSpec, interface_mtu};
use dmux_wire::MacAddr;

use crate::directories::{ETC, STATE};
use crate::input::read_text;
use crate::kernel_conflicts::{conflicts, switch_mac};
use crate::output::{print_line, print_warning};
use crate::set_up::ca_cmd::{
    CA_CERTIFICATE_FILE, CONTROLLER_CERTIFICATE_FILE, CONTROLLER_KEY_FILE, CONTROLLERS, make_authority, write_new,
};

/// Name of the configuration file.
const FILE: &str = "controller.toml";
/// Port on which controllers listen for each other.
pub const CLUSTER_PORT: u16 = 51720;
/// Loopback ports of the controller's API and of the switch's P4Runtime server.
pub const API_PORT: u16 = 51710;
pub const P4RUNTIME_PORT: u16 = 9559;
/// Maximum MTU of the next hop, because the Internet behind a LAN with jumbo frames does not carry them.
const MAX_MTU: u16 = 1500;

/// Write the configuration of a gateway.
#[derive(Debug, Args)]
pub struct SiteArgs {
    #[command(subcommand)]
    command: SiteCommand,
}

#[derive(Debug, Subcommand)]
enum SiteCommand {
    /// Write a controller's configuration, and print the commands that start the switch and the controller. Port 1 of
    /// the switch is a network interface of this machine.
    New(Box<NewArgs>),
    /// Print the shell commands that give metalinks priority on the interfaces of BMv2. `dmux switch` needs none.
    Queues(queues::QueuesArgs),
}

#[derive(Debug, Args)]
struct NewArgs {
    /// Name of the gateway.
    #[arg(long)]
    name: String,
    /// Unicast IPv4 address of the gateway. It belongs to the switch: neither this machine's kernel nor another machine
    /// may have it.
    #[arg(long)]
    address: Ipv4Addr,
    /// IPv6 address of the gateway, which BGP needs as next hop. It also belongs to the switch. The next router for IPv6 is
    /// that of the kernel's default route.
    #[arg(long, value_name = "ADDRESS")]
    ipv6_address: Option<Ipv6Addr>,
    /// Network interface towards the other networks, which becomes port 1 of the switch. For a test network:
    /// udp:LOCAL>REMOTE, with --next-hop.
    #[arg(long, value_name = "INTERFACE")]
    interface: String,
    /// Network interface towards the access LAN `lan`, with the options of `dmux switch --port` after commas. It becomes
    /// port 2; repeat for more ports.
    #[arg(long, value_name = "INTERFACE")]
    access: Vec<String>,
    /// Use the interface's own MAC address for the switch port. Required where the network drops frames from other
    /// addresses, as in most clouds. On Wi-Fi this is the default.
    #[arg(long)]
    shared_mac: bool,
    /// IPv4 address of the next router, which the controller resolves by ARP, or its MAC address [default: the router
    /// of the kernel's default route].
    #[arg(long, value_name = "ADDRESS")]
    next_hop: Option<NextHop>,
    /// Id of the gateway and of its controller's node, unique in the cluster.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    id: u16,
    /// First controllers of the cluster, including this one: node id and address of each. Repeat, or separate by commas
    /// [default: this one only].
    #[arg(
        long = "controller",
        alias = "member",
        value_name = "ID=HOST:PORT",
        value_delimiter = ',',
        requires = "credentials"
    )]
    members: Vec<String>,
    /// Join a running cluster through the controller at this address.
    #[arg(long, value_name = "HOST:PORT", requires = "credentials", conflicts_with = "members")]
    join: Option<String>,
    /// Directory written by `dmux ca controller`: the certificate with which controllers authenticate each other.
    #[arg(long, value_name = "DIR")]
    credentials: Option<PathBuf>,
    /// Certificate of the CA that certifies router providers, the same at all gateways. It is copied to
    /// authority/ca.crt in the output directory [default: the file that is there; without one, a gateway that starts
    /// alone creates a CA].
    #[arg(long = "ca-cert", alias = "authority", value_name = "FILE")]
    authority: Option<PathBuf>,
    /// Anycast prefix that all gateways announce. Its first address is the service address, its second the registration
    /// address.
    #[arg(long, default_value = "198.51.100.0/24")]
    prefix: Ipv4Prefix,
    /// Output directory; created if missing.
    #[arg(long, value_name = "DIR", default_value = ETC)]
    out: PathBuf,
}

/// The next router, as written in the configuration.
#[derive(Debug, Clone, Copy)]
enum NextHop {
    Address(Ipv4Addr),
    Mac(MacAddr),
}

impl FromStr for NextHop {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let address = text.parse().map(Self::Address).ok();
        let next_hop = address.or_else(|| text.parse().map(Self::Mac).ok());
        next_hop.ok_or_else(|| "write an IPv4 address or a MAC address".to_owned())
    }
}

/// Runs `dmux site`.
pub fn run(args: SiteArgs) -> anyhow::Result<()> {
    let args = match args.command {
        SiteCommand::New(args) => *args,
        SiteCommand::Queues(args) => return queues::run(&args),
    };
    ensure!(
        args.name.chars().all(dmux_wire::text::is_printable),
        "--name {:?}: use printable characters only",
        args.name
    );
    let ports: Vec<_> = (1..).zip([&args.interface].into_iter().chain(&args.access)).collect();
    let uplink = Link::open(&args.interface, &args).context("--interface")?;
    let next_hop = match args.next_hop {
        Some(next_hop) => next_hop,
        None => NextHop::Address(default_router(name_of(&args.interface))?),
    };
    if let NextHop::Address(router) = next_hop {
        ensure!(
            router != args.address,
            "gateway.address: {router} belongs to the next router on {}; give the gateway an address that no machine \
             has",
            args.interface
        );
    }
    ensure!(
        args.prefix.length() <= 30,
        "--prefix {}: give at least a /30, because dmux uses two of its addresses",
        args.prefix
    );
    let in_prefix = |n: u32| Ipv4Addr::from_bits(args.prefix.address().to_bits() + n).to_string();
    let here = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let mut draft = ConfigBuilder::new(args.id, &args.name, args.address)
        .listen(here(CLUSTER_PORT), here(API_PORT), here(P4RUNTIME_PORT))
        .without("switch.pipeline")
        .set("data", if args.out == Path::new(ETC) { STATE } else { "data" })
        .set("dmux.prefix", args.prefix.to_string())
        .set("dmux.services.1", in_prefix(1))
        .set("dmux.registration", in_prefix(2))
        .port(1, "wan", uplink.mac);
    for &(number, device) in &ports[1..] {
        let is_taken = ports.iter().any(|(earlier, other)| *earlier < number && name_of(other) == name_of(device));
        ensure!(!is_taken, "--access {device}: this is a port already; give each port its own interface");
        draft = draft.port(number, "access", Link::open(device, &args).context("--access")?.mac);
    }
    if !args.access.is_empty() {
        let numbers: Vec<u16> = ports[1..].iter().map(|(number, _)| *number).collect();
        draft = draft.access_link("lan", &numbers, MAX_PRIORITIES - 1);
    }
    let everything = ["0.0.0.0/0"];
    draft = match next_hop {
        NextHop::Address(address) => draft.resolved_next_hop(1, "upstream", address, &everything),
        NextHop::Mac(mac) => draft.next_hop(1, "upstream", mac, &everything),
    };
    draft = draft.set("site.next_hops.upstream.mtu", i64::from(uplink.mtu));
    let ipv6 = kernel::Ipv6Uplink::find().filter(|ipv6| ipv6.interface == name_of(&args.interface));
    if let Some(router) = ipv6.and_then(|ipv6| ipv6.router) {
        draft = draft.ipv6_next_hop(1, "upstream", ("address", router.to_string()), uplink.mtu.into());
    }
    if let Some(address) = args.ipv6_address {
        draft = draft.set("site.ipv6.addresses", vec![address.to_string()]);
    }
    let ClusterStart { listed, join } = args.members(next_hop)?;
    for (id, address) in &listed {
        draft = draft.set(&format!("cluster.members.{id}"), address.as_str());
    }
    let own_member = &listed[&args.id];
    if let Some(credentials) = &args.credentials {
        let credentials = fs::canonicalize(credentials)
            .with_context(|| format!("--credentials {}: there is no such directory", credentials.display()))?;
        for (key, file) in
            [("cert", CONTROLLER_CERTIFICATE_FILE), ("key", CONTROLLER_KEY_FILE), ("ca", CA_CERTIFICATE_FILE)]
        {
            let path = credentials.join(file);
            ensure!(
                path.exists(),
                "--credentials {}: there is no {file}; give a directory that `dmux ca controller` has written",
                credentials.display()
            );
            draft = draft.set(&format!("cluster.tls.{key}"), path.display().to_string());
        }
        draft = draft.set("cluster.tls.name", CONTROLLERS);
        draft = draft.set("cluster.listen", listen_address(own_member)?.to_string());
    }
    let text = comments::commented(&draft.to_string());
    let path = args.out.join(FILE);
    // Report errors before anything is written.
    let config = ConfigFile::parse(&text, &path)?;
    config.first_members().map_err(anyhow::Error::msg)?;
    let errors = if uplink.is_interface { conflicts(&config).errors } else { Vec::new() };
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    let authority = args.authority(join.is_none() && listed.len() == 1)?;
    create_directories(&args.out).with_context(|| format!("{}: cannot be created", args.out.display()))?;
    write_new(&path, &text, 0o644)?;
    authority.install(&args.authority_dir())?;
    let is_unreachable = args.credentials.is_some() && *own_member == here(CLUSTER_PORT).to_string();
    if is_unreachable && args.members.is_empty() {
        print_line(format_args!(
            "No other gateway can join, because this machine has no IPv4 address towards the next router: before the \
             first start, write a reachable address in [cluster.members] and cluster.listen"
        ))?;
    }
    let first = join.as_ref().map_or("--bootstrap".into(), |join| format!("--join {}", quoted(join)));
    let mut start = Vec::new();
    let ports = ports.iter().map(|(number, device)| format!("--port {}", quoted(&format!("{number}@{device}"))));
    let ports = ports.collect::<Vec<_>>().join(" ");
    start.push(format!("dmux switch --p4runtime {} --device-id 1 {ports}", here(P4RUNTIME_PORT)));
    start.push(format!("dmux controller --config {} {first}", quoted(&path.display().to_string())));
    print_line(format_args!("{} is written. Start\n  {}", path.display(), start.join("\n  ")))?;

    if args.out == Path::new(ETC) && package::is_installed() {
        print_line("or, as units: systemctl enable --now dmux-switch dmux-controller")?;
        package::configure(&ports, join.as_deref(), uplink.is_shared)?;
    }
    Ok(())
}

/// A port's device without its options.
fn name_of(device: &str) -> &str {
    device.split(',').next().unwrap_or(device)
}

/// What a port's device decides about the configuration.
struct Link {
    mac: MacAddr,
    mtu: u16,
    is_interface: bool,
    /// The kernel has the same MAC address.
    is_shared: bool,
}

impl Link {
    fn open(device: &str, args: &NewArgs) -> anyhow::Result<Self> {
        if let Device::Udp { .. } = format!("1@{device}").parse::<PortSpec>()?.device {
            let [a, b, c, d] = args.address.octets();
            let mac = switch_mac(MacAddr([0, 0, a, b, c, d]));
            return Ok(Self { mac, mtu: MAX_MTU, is_interface: false, is_shared: false });
        }

        let name = name_of(device);
        let of_kernel = mac_of(name)?;
        let mtu = interface_mtu(name).context("its MTU cannot be read")?;
        let is_shared = args.shared_mac || kernel::is_wireless(name);
        let mac = if is_shared { of_kernel } else { switch_mac(of_kernel) };
        Ok(Self { mac, mtu: u16::try_from(mtu).unwrap_or(MAX_MTU).min(MAX_MTU), is_interface: true, is_shared })
    }
}

/// Asks by netlink, which needs no privilege.
fn mac_of(interface: &str) -> anyhow::Result<MacAddr> {
    let index = index_of(interface).with_context(|| format!("interface {interface}: there is no such interface"))?;
    let link = link::Link::read(&Netlink::for_routing()?, index.cast_unsigned())?;
    link.address.map(MacAddr).with_context(|| format!("interface {interface}: not Ethernet"))
}

/// The source of a site's certificate of the CA that certifies router providers.
enum Authority {
    /// The output directory has it already.
    Present,
    /// The text of `--ca-cert`.
    Given(String),
    New,
    /// The operator copies it from another site.
    Missing,
}

impl Authority {
    fn install(self, dir: &Path) -> anyhow::Result<()> {
        match self {
            Self::Present => Ok(()),
            Self::Missing => {
                print_warning(format_args!(
                    "{} is missing, and the controller does not start without it: all gateways need the same CA for \
                     router providers. Copy authority/ca.crt of another gateway there, without ca.key. If no gateway \
                     has one yet, create it once with `dmux ca init`",
                    dir.join(CA_CERTIFICATE_FILE).display()
                ));
                Ok(create_directories(dir).with_context(|| format!("{}: cannot be created", dir.display()))?)
            }
            Self::Given(pem) => {
                create_directories(dir).with_context(|| format!("{}: cannot be created", dir.display()))?;
                write_new(&dir.join(CA_CERTIFICATE_FILE), &pem, 0o644)
            }
            Self::New => {
                make_authority(dir, "dmux authority")?;
                print_line(format_args!(
                    "CA in {}: all gateways need the same ca.crt; keep ca.key elsewhere",
                    dir.display()
                ))
            }
        }
    }
}

/// The text of a file with CA certificates.
fn read_authority(path: &Path) -> anyhow::Result<String> {
    let pem = read_text(path).with_context(|| format!("{}: cannot be read", path.display()))?;
    Authorities::from_pem(&pem).with_context(|| path.display().to_string())?;
    Ok(pem)
}

/// Node addresses for the configuration, and the cluster to join.
struct ClusterStart {
    /// Addresses by node id, including this node's.
    listed: BTreeMap<u16, String>,
    /// A controller of the running cluster that this one joins.
    join: Option<String>,
}

impl NewArgs {
    fn authority_dir(&self) -> PathBuf {
        self.out.join("authority")
    }

    /// Selects the providers' CA. Only a site that starts alone may create one, because a gateway refuses all routers
    /// of another CA.
    fn authority(&self, is_alone: bool) -> anyhow::Result<Authority> {
        let target = self.authority_dir().join(CA_CERTIFICATE_FILE);
        let present = target.exists().then(|| read_authority(&target)).transpose()?;
        let Some(file) = &self.authority else {
            return Ok(match (present, is_alone) {
                (Some(_), _) => Authority::Present,
                (None, true) => Authority::New,
                (None, false) => Authority::Missing,
            });
        };
        let given = read_authority(file).context("--ca-cert")?;
        let controllers = self.credentials.as_ref().and_then(|dir| read_text(&dir.join(CA_CERTIFICATE_FILE)).ok());
        ensure!(
            controllers.as_ref() != Some(&given),
            "--ca-cert {}: this is the controllers' CA; give the one for router providers, authority/ca.crt of \
             another gateway",
            file.display()
        );
        match present {
            None => Ok(Authority::Given(given)),
            Some(present) if present == given => Ok(Authority::Present),
            Some(_) => bail!(
                "--ca-cert {}: {} has another certificate and is not overwritten; remove it, or omit --ca-cert",
                file.display(),
                target.display()
            ),
        }
    }

    fn members(&self, next_hop: NextHop) -> anyhow::Result<ClusterStart> {
        let mut listed = BTreeMap::new();
        for member in &self.members {
            let parts = member.split_once('=').and_then(|(id, address)| Some((id.parse().ok()?, address)));
            let (id, address) = parts.with_context(|| format!("--controller {member}: write ID=HOST:PORT"))?;
            controller_port(address).with_context(|| format!("--controller {member}"))?;
            if let Some(other) = listed.insert(id, address.to_owned()) {
                bail!("--controller {member}: node {id} already has the address {other}");
            }
        }
        if listed.contains_key(&self.id) {
            return Ok(ClusterStart { listed, join: None });
        }
        let own_entry = |own: SocketAddr| BTreeMap::from([(self.id, own.to_string())]);
        if let Some(join) = &self.join {
            controller_port(join).with_context(|| format!("--join {join}"))?;
        }
        // A node that is not among the first members joins the cluster that they form, through the first usable one.
        let mut refusal = None;
        for peer in self.join.iter().chain(listed.values()) {
            match address_for_peer(peer) {
                Ok(own) => return Ok(ClusterStart { listed: own_entry(own), join: Some(peer.clone()) }),
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        if let Some(error) = refusal {
            return Err(error);
        }
        // With TLS, other controllers can join later, so they need a reachable address.
        let router = match next_hop {
            NextHop::Address(router) => Some(router),
            NextHop::Mac(_) => kernel::default_router(name_of(&self.interface)),
        };
        let own = self.credentials.as_ref().and(router).and_then(kernel::source_to).unwrap_or(Ipv4Addr::LOCALHOST);
        Ok(ClusterStart { listed: own_entry((own, CLUSTER_PORT).into()), join: None })
    }
}

/// Checks a controller's HOST:PORT, and returns the port.
fn controller_port(address: &str) -> anyhow::Result<u16> {
    const FORM: &str = "write HOST:PORT, with an IPv6 address in brackets: [2001:db8::1]:51720";
    let (host, port) = address.rsplit_once(':').context(FORM)?;
    let is_name = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
    match address.parse() {
        Ok(SocketAddr::V6(address)) => ensure!(
            !address.ip().is_unicast_link_local() && address.scope_id() == 0,
            "other gateways cannot reach a link-local address; give a routed one"
        ),
        _ => ensure!(is_name, FORM),
    }
    port.parse().ok().filter(|port| *port != 0).context("give a port from 1 to 65535")
}

/// The address on which a controller listens so that its peers reach it at `own`.
fn listen_address(own: &str) -> anyhow::Result<SocketAddr> {
    let port = controller_port(own)?;
    ensure!(
        ![API_PORT, P4RUNTIME_PORT].contains(&port),
        "--controller {own}: the controller's API has port {API_PORT}, and the switch {P4RUNTIME_PORT}; give another \
         one, such as {CLUSTER_PORT}"
    );
    // Linux accepts IPv4 on [::] too, so it also suits a name with addresses of both families.
    let has_ipv6 = own.to_socket_addrs().is_ok_and(|mut addresses| addresses.any(|address| address.is_ipv6()));
    Ok(SocketAddr::new(unspecified(has_ipv6), port))
}

fn unspecified(is_ipv6: bool) -> IpAddr {
    if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
}

/// The address at which the controller at `peer` reaches this one: the source address of the route to it.
fn address_for_peer(peer: &str) -> anyhow::Result<SocketAddr> {
    let addresses = peer.to_socket_addrs().with_context(|| format!("{peer}: the name cannot be resolved"))?;
    let mut addresses: Vec<_> = addresses.collect();
    // IPv4 first, because every gateway's machine has it.
    addresses.sort_by_key(SocketAddr::is_ipv6);
    let source_to = |to: &SocketAddr| {
        // Connecting a UDP socket sends no packet: the kernel only selects the route.
        let socket = UdpSocket::bind((unspecified(to.is_ipv6()), 0)).ok()?;
        socket.connect(to).ok()?;
        let source = socket.local_addr().ok()?.ip();
        let is_link_local = matches!(source, IpAddr::V6(source) if source.is_unicast_link_local());
        (!is_link_local).then_some(source)
    };
    let source = addresses.iter().find_map(source_to).with_context(|| {
        format!(
            "{peer}: this machine has no route there, or no address to use it with; write HOST:PORT of a controller"
        )
    })?;
    let own = SocketAddr::new(source, CLUSTER_PORT);
    ensure!(
        !addresses.contains(&own),
        "{peer} would be this controller's own address; join through another controller"
    );
    Ok(own)
}

/// An argument, quoted for the shell if necessary.
fn quoted(argument: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+=:,@%".contains(c);
    if argument.chars().all(is_plain) { argument.to_owned() } else { format!("'{}'", argument.replace('\'', "'\\''")) }
}

/// The router that the kernel's default route uses.
fn default_router(interface: &str) -> anyhow::Result<Ipv4Addr> {
    kernel::default_router(interface)
        .with_context(|| format!("{interface} has no default route; give the next router's address with --next-hop"))
}
