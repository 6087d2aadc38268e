//! `dmux member`: makes a server a member of an anycast group, and drains members.
//!
//! This module has the options. The daemon is in `host/member/src/daemon`.

mod api_gateway;
mod drain;
mod health_args;
mod joined;

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use dmux_cli::api_client::ApiArgs;
use dmux_cli::input::Gateways;
use dmux_cli::machine_folder::MachineFolder;
use dmux_cli::names::GroupPorts;
use dmux_cli::output::{print_line, print_warning};
use dmux_cli::signals::{self, Termination};
use dmux_cli::systemd::notify_ready;
use dmux_controller::certificates::Holder;
use dmux_controller::model::{GroupAddress, Transport};
use dmux_host_base::credentials::{MEMBER_CERTIFICATE_FILE, MEMBER_KEY_FILE};
use dmux_host_member::daemon::{Addressing, NearestGateways, Notice, Server, Stop};
use dmux_host_member::{MemberConfig, daemon};
use futures_util::future::try_join_all;
use tokio::sync::mpsc;

use self::api_gateway::ApiGateway;
use self::drain::MemberCommand;
use self::health_args::HealthArgs;
use crate::credentials::Files;

/// Make a server a member of an anycast group while this command runs.
///
/// The server's application is unmodified: it receives the clients' packets from the gateway and answers the gateway.
/// It gets new flows only while its health checks succeed.
///
/// After SIGTERM its flows continue for 10 seconds, so that a restart of this command closes no connection. After
/// SIGINT (Ctrl-C) it leaves the group at once.
#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true)]
pub struct MemberArgs {
    #[command(subcommand)]
    command: Option<MemberCommand>,
    /// `None` with a subcommand. Without nested `flatten`, which clap does not support in an `Option`.
    #[command(flatten)]
    join: Option<JoinArgs>,
    #[command(flatten)]
    health: HealthArgs,
    #[command(flatten)]
    api: ApiArgs,
}

#[derive(Debug, Clone, Args)]
struct JoinArgs {
    /// Address of the group, with its range of ports if it has one. Repeat for more, each with a --server.
    #[arg(long = "group", value_name = "ADDRESS:PORT/PROTOCOL", required = true)]
    groups: Vec<GroupPorts>,
    /// Address and port on which the server listens.
    #[arg(long = "server", alias = "serve", value_name = "ADDRESS:PORT", required = true)]
    servers: Vec<SocketAddrV4>,
    /// The position of one group among them.
    #[arg(skip)]
    position: usize,
    /// The address of this machine, if a 1:1 NAT maps the address of --server to it.
    #[arg(long, value_name = "ADDRESS", conflicts_with = "direct")]
    local_address: Option<std::net::Ipv4Addr>,
    /// Share of the group's new clients, relative to the other members.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    weight: u16,
    /// Give the server new clients only while the group has no other members at any gateway.
    #[arg(long)]
    backup: bool,
    /// Treat the server as a --backup while this file exists. Create the file when the server is full.
    #[arg(long, value_name = "FILE")]
    full_while: Option<PathBuf>,
    /// What happens to the server's flows while its checks fail, its host is unresponsive, or its gateway is dead
    /// [default: close for UDP, keep for TCP].
    #[arg(long, value_enum, value_name = "ACTION")]
    on_failure: Option<OnFailure>,
    /// Forward clients' packets unmodified (direct server return), so that the server sees the clients' addresses. This
    /// host gets the group's address, and the server must listen on it, too. If the network drops packets from that
    /// address, the gateway translates addresses as without --direct.
    #[arg(long, requires = "credentials")]
    direct: bool,
    /// Name of the device that gets the group's address with --direct.
    #[arg(long, value_name = "NAME", default_value = "dmux-member", requires = "direct")]
    tun: String,
    /// Join at the nearest gateway with the certificate in this directory, as written by `dmux ca member`, instead of
    /// through a controller's API. The command must then run on the server.
    #[arg(long, value_name = "DIR")]
    credentials: Option<PathBuf>,
    /// Registration address of the dmux network, or its name, for --credentials. The port is 51700 unless given. If a site has several gateways, give the
    /// address of each, separated by commas: the server joins at all of them. With --direct its connections then
    /// continue when one of them fails.
    #[arg(long, default_value = "198.51.100.2:51700", value_name = "ADDRESS[:PORT]", requires = "credentials")]
    registration: Vec<Gateways>,
    /// For the agent: join at the gateways of the joined machine whose directory --credentials names.
    #[arg(long, hide = true, requires = "credentials", conflicts_with = "registration")]
    at_own_gateways: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OnFailure {
    /// They stay with the server.
    Keep,
    /// They go to another member, if there is a healthy one. This resets TCP connections.
    Close,
}

impl JoinArgs {
    fn group(&self) -> GroupAddress {
        self.groups[self.position].group
    }

    fn serve(&self) -> SocketAddrV4 {
        self.servers[self.position]
    }

    /// The server, as this machine reaches it.
    fn local(&self) -> SocketAddrV4 {
        self.local_address.map_or(self.serve(), |local| SocketAddrV4::new(local, self.serve().port()))
    }

    fn tun(&self) -> String {
        if self.position == 0 { self.tun.clone() } else { format!("{}{}", self.tun, self.position) }
    }

    /// The daemon's settings.
    fn server(&self, health: &HealthArgs, notices: mpsc::UnboundedSender<Notice>) -> Server {
        let config = MemberConfig {
            group: self.group().address,
            transport: self.group().transport.number(),
            member: self.serve(),
            weight: self.weight,
            backup: self.backup,
        };
        Server {
            config,
            group_name: self.group().to_string(),
            last_port: self.groups[self.position].last,
            local_address: *self.local().ip(),
            direct_device: if self.direct { Some(self.tun()) } else { None },
            full_while: self.full_while.clone(),
            close_on_failure: self.on_failure.map(|action| action == OnFailure::Close),
            gateway_check: health.gateway_check(self.group()),
            notices,
        }
    }
}

/// Runs `dmux member` until SIGTERM or SIGINT, or one of its subcommands.
pub(crate) async fn run(args: MemberArgs) -> anyhow::Result<()> {
    match args {
        MemberArgs { command: Some(command), .. } => drain::run(command).await,
        MemberArgs { join: Some(args), health, api, .. } => {
            ensure!(args.groups.len() == args.servers.len(), "give one --server for each --group");
            ensure!(!api.is_dry_run(), "--dry-run: joining a group has no dry run; omit it");
            serve_all(&args, &health, &api.ignoring_labs()).await
        }
        MemberArgs { .. } => bail!("give --group and --server, or see `dmux member --help`"),
    }
}

/// Runs a daemon for each group, and prints their notices.
async fn serve_all(args: &JoinArgs, health: &HealthArgs, api: &ApiArgs) -> anyhow::Result<()> {
    let (notify, mut notices) = mpsc::unbounded_channel();
    let daemons =
        (0..args.groups.len()).map(|position| serve(JoinArgs { position, ..args.clone() }, health, api, &notify));
    let mut running = pin!(try_join_all(daemons));

    let result = loop {
        tokio::select! {
            result = &mut running => break result,
            Some(notice) = notices.recv() => {
                if let Err(error) = print(notice) {
                    // The daemons leave their groups when nobody takes their notices any more.
                    notices.close();
                    return running.await.and(Err(error));
                }
            }
        }
    };

    // The last notices precede an error.
    while let Ok(notice) = notices.try_recv() {
        print(notice)?;
    }
    result.map(drop)
}

/// Opens the way to the gateways, and keeps the server a member of one group until a signal.
async fn serve(
    args: JoinArgs,
    health: &HealthArgs,
    api: &ApiArgs,
    notify: &mpsc::UnboundedSender<Notice>,
) -> anyhow::Result<()> {
    // An agent translates the ports of TCP.
    let is_translated = args.at_own_gateways && args.group().transport == Transport::Tcp;
    if args.direct && !is_translated && args.serve().port() != args.group().address.port() {
        let (port, serve) = (args.group().address.port(), args.serve());
        bail!("--direct: the server must listen on the group's port {port}, not at {serve}");
    }

    let termination = signals::termination().context("signals cannot be waited for")?;
    let stop = async {
        tokio::select! {
            signal = termination => match signal {
                Termination::Interrupt => Stop::Leave,
                Termination::Terminate => Stop::KeepFlows,
            },
            () = notify.closed() => Stop::Leave,
        }
    };
    let server = Arc::new(args.server(health, notify.clone()));
    let probe = health.probe(args.group(), args.local(), args.direct)?;

    let Some(dir) = &args.credentials else {
        let gateway = ApiGateway::new(api.groups().await?, server.clone());
        notify_ready();
        return Ok(daemon::serve(server, vec![gateway], probe, stop).await?);
    };

    let mut gateways = nearest_gateways(&server, &args, dir)?;
    if args.at_own_gateways {
        let registrations = joined::registrations(MachineFolder(dir.clone()))?;
        return Ok(daemon::serve_at_changing_gateways(gateways, registrations, probe, stop).await?);
    }

    let registrations: BTreeSet<_> = args.registration.iter().flat_map(|named| named.0.clone()).collect();
    let mut opened = Vec::new();
    for &registration in &registrations {
        opened.push(gateways.open(registration, &registrations).await?);
    }
    notify_ready();
    Ok(daemon::serve(server, opened, probe, stop).await?)
}

/// The way to gateways with the certificate in `dir`.
fn nearest_gateways(server: &Arc<Server>, args: &JoinArgs, dir: &Path) -> anyhow::Result<NearestGateways> {
    let files = Files {
        certificate: dir.join(MEMBER_CERTIFICATE_FILE),
        key: dir.join(MEMBER_KEY_FILE),
        holder: Holder::Member(*args.serve().ip(), args.group()),
    };
    let first = files.load()?;
    let addressing = if args.at_own_gateways { Addressing::Separate } else { Addressing::Anycast };
    Ok(NearestGateways::new(server.clone(), files.follow(first), addressing))
}

fn print(notice: Notice) -> anyhow::Result<()> {
    match notice {
        Notice::Joined(line) => print_line(line)?,
        Notice::Warning(line) => print_warning(line),
    }
    Ok(())
}
