//! `dmux member`: makes a server a member of an anycast group, and drains members.

mod drain;
mod health_args;
mod nearest;
mod status;

use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use dmux_api::v1::groups_client::GroupsClient;
use dmux_api::v1::{JoinRequest, MemberName};
use dmux_controller::model::{GroupAddress, Transport};
use dmux_host::member::health::Condition;
use dmux_host::member::monitor::HealthReport;
use dmux_wire::failed_checks::FailedChecks;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::drain::MemberCommand;
use self::health_args::{HealthArgs, HealthMonitor};
use self::nearest::Nearest;
use self::status::{Status, StatusLog};
use crate::api_client::{ApiArgs, Connection, status_error};
use crate::input::Gateways;
use crate::names::GroupPorts;
use crate::output::{print_line, print_warning};
use crate::signals::{self, Termination};

/// Lease renewals per lease duration.
const RENEWALS: u32 = 4;
/// Interval between attempts to join while there is no lease.
const RETRY: Duration = Duration::from_secs(1);

/// Make a server a member of an anycast group while this command runs.
///
/// The server's program is unmodified: it receives the clients' packets from the gateway and answers the gateway. It
/// gets new flows only while its health checks succeed.
///
/// After SIGTERM its flows continue for 10 seconds, so that a restart of this command ends none. After SIGINT (Ctrl-C) it
/// leaves the group at once.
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
    /// The address of this machine, if a 1:1 NAT gives it that of --server.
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
    /// What happens to the server's flows while its checks fail [default: close for UDP, keep for TCP].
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

    fn close_on_failure(&self) -> Option<bool> {
        self.on_failure.map(|action| action == OnFailure::Close)
    }
}

/// Runs `dmux member` until SIGTERM or SIGINT, or one of its subcommands.
pub(crate) async fn run(args: MemberArgs) -> anyhow::Result<()> {
    match args {
        MemberArgs { command: Some(command), .. } => drain::run(command).await,
        MemberArgs { join: Some(args), health, api, .. } => {
            ensure!(args.groups.len() == args.servers.len(), "give one --server for each --group");
            let each =
                (0..args.groups.len()).map(|position| serve(JoinArgs { position, ..args.clone() }, &health, &api));
            futures_util::future::try_join_all(each).await.map(drop)
        }
        MemberArgs { .. } => bail!("give --group and --server, or see `dmux member --help`"),
    }
}

async fn serve(args: JoinArgs, health: &HealthArgs, api: &ApiArgs) -> anyhow::Result<()> {
    ensure!(!api.is_dry_run(), "--dry-run: joining a group has no dry run; omit it");
    if args.direct && args.serve().port() != args.group().address.port() {
        let (port, serve) = (args.group().address.port(), args.serve());
        bail!("--direct: the server must listen on the group's port {port}, not at {serve}");
    }
    let args = Arc::new(args);
    let mut terminated = std::pin::pin!(signals::termination().context("signals cannot be waited for")?);
    let probe = health.probe(args.group(), args.local(), args.direct)?;
    let check = health.gateway_check(args.group());
    let gateways: Vec<_> = match &args.credentials {
        Some(dir) => Nearest::at_each(&args, dir).await?.into_iter().map(|at| Gateway::Nearest(Box::new(at))).collect(),
        None => vec![Gateway::Api(api.groups().await?)],
    };
    crate::systemd::notify_ready();
    let health = HealthMonitor::start(probe);
    let (stop, stopped) = watch::channel(Termination::Interrupt);
    let is_one = gateways.len() == 1;
    // A gateway that does not answer must not delay the renewals at the others.
    let mut memberships = JoinSet::new();
    for gateway in gateways {
        let group = match &gateway {
            Gateway::Nearest(at) if !is_one => format!("{} at {}", args.group(), at.registration()),
            _ => args.group().to_string(),
        };
        let closes = args.close_on_failure().unwrap_or(args.group().transport == Transport::Udp);
        let log = StatusLog::new(args.serve(), group, closes);
        let membership = Membership { args: args.clone(), gateway, check: check.clone(), lease_end: None };
        memberships.spawn(membership.run(health.clone(), log, stopped.clone()));
    }
    let mut result = Ok(());
    let mut is_stopping = false;
    loop {
        // After an error at one gateway, the server leaves the others, too.
        let mut signal = Termination::Interrupt;
        tokio::select! {
            ended = memberships.join_next() => match ended {
                Some(ended) => result = result.and(ended.unwrap_or_else(|error| Err(error.into()))),
                None => return result,
            },
            received = &mut terminated, if !is_stopping => signal = received,
        }
        if !is_stopping {
            stop.send_replace(signal);
        }
        is_stopping = true;
    }
}

/// Reason why a server is not a member.
enum JoinError {
    Refused(String),
    Transient(String),
}

/// Which new flows a server gets.
#[derive(Debug, Clone, Copy)]
struct Share {
    /// Only those without another member.
    backup: bool,
    /// Only those without another member, not even a backup.
    draining: bool,
    /// The same, and this is the last renewal.
    stopping: bool,
}

/// A server's membership of the group at one gateway.
struct Membership {
    args: Arc<JoinArgs>,
    gateway: Gateway,
    /// The request for the gateway's checks.
    check: Option<Vec<u8>>,
    /// `None` while the server is not a member.
    lease_end: Option<Instant>,
}

impl Membership {
    /// Keeps the server a member while it is healthy, until `stop` changes.
    async fn run(
        mut self,
        mut health: HealthMonitor,
        mut log: StatusLog,
        mut stop: watch::Receiver<Termination>,
    ) -> anyhow::Result<()> {
        loop {
            let (status, pause) = match self.update(health.report()).await {
                // A refusal of the first attempt is fatal, because the operator has to fix it. Transient errors are
                // retried.
                (Some(Status::Refused(why)), _) if log.is_empty() => bail!(why),
                update => update,
            };
            if let Some(status) = status {
                let is_member = status == Status::Member;
                match log.line(status) {
                    Some(line) if is_member => print_line(line)?,
                    Some(line) => print_warning(line),
                    None => {}
                }
            }
            tokio::select! {
                () = tokio::time::sleep(pause.unwrap_or(Duration::MAX)) => {}
                () = health.changed() => {}
                _ = stop.changed() => break,
            }
        }
        if self.lease_end.is_none() {
            return Ok(());
        }
        let signal = *stop.borrow();
        let ended = match signal {
            Termination::Interrupt => self.gateway.leave(&self.args).await,
            Termination::Terminate => {
                let share = Share { stopping: true, ..self.share(true) };
                self.gateway.join(&self.args, share, self.check.clone()).await.map(drop)
            }
        };
        ended.map_err(|(JoinError::Refused(why) | JoinError::Transient(why))| anyhow::anyhow!(why))
    }

    fn share(&self, draining: bool) -> Share {
        let backup = self.args.backup || self.args.full_while.as_ref().is_some_and(|file| file.exists());
        Share { backup, draining, stopping: false }
    }

    /// Joins, renews the lease or leaves, as the server's health requires. Returns the new status, unless it is still
    /// open, and the time until the next renewal or attempt, if there is one.
    async fn update(&mut self, HealthReport { condition, why }: HealthReport) -> (Option<Status>, Option<Duration>) {
        let draining = match condition {
            Condition::Unchecked => return (None, None),
            Condition::Waiting => return (Some(Status::Waiting(why)), None),
            Condition::Gone => {
                if self.lease_end.take().is_some() {
                    // The lease expires if this message is lost.
                    let _ = self.gateway.leave(&self.args).await;
                }
                return (Some(Status::Gone(why)), None);
            }
            Condition::Healthy => false,
            Condition::Draining => true,
        };
        let error = match self.gateway.join(&self.args, self.share(draining), self.check.clone()).await {
            Ok((lease, failed)) => {
                self.lease_end = Some(Instant::now() + lease);
                let status = match (draining, failed) {
                    (true, _) => Status::Draining(why),
                    (false, Some(failed)) => Status::Draining(failed.to_string()),
                    (false, None) => Status::Member,
                };
                return (Some(status), Some(lease / RENEWALS));
            }
            Err(error) => error,
        };
        let status = match error {
            // The server is a member until its lease ends.
            JoinError::Transient(_) if self.lease_end.is_some_and(|end| Instant::now() < end) => None,
            JoinError::Transient(why) => Some(Status::Unreachable(why)),
            JoinError::Refused(why) => Some(Status::Refused(why)),
        };
        if status.is_some() {
            self.lease_end = None;
        }
        (status, Some(RETRY))
    }
}

/// Gateway at which the server joins.
enum Gateway {
    /// At a controller's API.
    Api(GroupsClient<Connection>),
    /// At the gateway that a registration address leads to.
    Nearest(Box<Nearest>),
}

impl Gateway {
    /// Returns the lease, and why the gateway's checks fail, if they do.
    async fn join(
        &mut self,
        args: &JoinArgs,
        share: Share,
        check: Option<Vec<u8>>,
    ) -> Result<(Duration, Option<FailedChecks>), JoinError> {
        let client = match self {
            Self::Api(client) => client,
            Self::Nearest(nearest) => {
                let lease = nearest.join(args, share, check).await?;
                return Ok((lease, nearest.failed_checks()));
            }
        };
        let MemberName { group, member } = name(args);
        let Share { backup, draining, stopping } = share;
        let close_on_failure = args.close_on_failure();
        // For controllers of earlier releases, a draining server is a backup.
        let (backup, weight) = (backup || draining, args.weight.into());
        let wanted = JoinRequest {
            group,
            member,
            weight,
            backup,
            draining,
            check,
            stopping,
            close_on_failure,
            ..JoinRequest::default()
        };
        let joined = client.join(wanted).await.map_err(join_error)?.into_inner();
        Ok((
            Duration::from_millis(joined.lease_ms.into()),
            FailedChecks::from_fields(joined.failed_checks_from, joined.checks_refused),
        ))
    }

    async fn leave(&mut self, args: &JoinArgs) -> Result<(), JoinError> {
        match self {
            Self::Api(client) => client.leave(name(args)).await.map(drop).map_err(join_error),
            Self::Nearest(nearest) => nearest.leave().await,
        }
    }
}

fn join_error(status: tonic::Status) -> JoinError {
    let passes =
        matches!(status.code(), tonic::Code::Unavailable | tonic::Code::Cancelled | tonic::Code::DeadlineExceeded);
    let why = status_error(status).to_string();
    if passes { JoinError::Transient(why) } else { JoinError::Refused(why) }
}

fn name(args: &JoinArgs) -> MemberName {
    MemberName { group: args.group().to_string(), member: args.serve().to_string() }
}
