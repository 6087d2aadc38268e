//! The daemon of `dmux member`: keeps a server in an anycast group while the server is healthy.
//!
//! ```text
//! health checks ──▶ Membership ──joins, renewals──▶ Gateway: `Nearest` by datagrams, or a controller's API
//!               └─▶ Membership ──▶ …                (one membership for each gateway)
//!                       └──▶ Notice: the lines that the command prints
//! ```
//!
//! `dmux-daemons` reads the options, implements [`Gateway`] for the API, and calls [`serve`], or
//! [`serve_at_changing_gateways`] on a *joined machine*: a member of the network that runs `dmux agent`.

mod health;
mod membership;
mod memberships;
mod nearest;
mod requests;
mod status;

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dmux_host_base::status::Json;
use dmux_wire::failed_checks::FailedChecks;
use tokio::sync::{mpsc, watch};

use self::health::HealthMonitor;
use self::membership::FirstRefusal;
use self::memberships::Memberships;
pub use self::nearest::{Addressing, Nearest, NearestGateways};
pub use self::status::{MembershipStatus, Status as MemberStatus, memberships};
use super::core::MemberConfig;
use super::health::HealthPolicy;
use super::probe::Probe;

/// Lease renewals per lease duration.
const RENEWALS: u32 = 4;
/// The same for an idle lease: a long one, which the gateway can shorten at any time.
const IDLE_RENEWALS: u32 = 3;
/// Interval between attempts to join while there is no lease.
const RETRY: Duration = Duration::from_secs(1);

/// A server, and the settings with which it joins one group.
#[derive(Debug)]
pub struct Server {
    pub config: MemberConfig,
    /// The group as `ADDRESS:PORT/PROTOCOL`, with its first port. Notices and the API's requests name it so.
    pub group_name: String,
    /// The end of the group's range of ports.
    pub last_port: u16,
    /// The server's address on this machine. Behind a 1:1 NAT it differs from the member's address.
    pub local_address: Ipv4Addr,
    /// The name of the device that gets the group's address, with direct server return.
    pub direct_device: Option<String>,
    /// The server is a backup while this file exists.
    pub full_while: Option<PathBuf>,
    /// Whether its flows move to other members while its checks fail. `None`: only those of UDP move.
    pub close_on_failure: Option<bool>,
    /// The request of the gateway's own checks: empty for TCP, a query for UDP. `None`: the gateway does not check.
    pub gateway_check: Option<Vec<u8>>,
    pub notices: mpsc::UnboundedSender<Notice>,
}

impl Server {
    fn is_tcp(&self) -> bool {
        i32::from(self.config.transport) == libc::IPPROTO_TCP
    }

    fn notify(&self, notice: Notice) {
        // The receiver is gone only when the command exits.
        let _ = self.notices.send(notice);
    }

    fn warn(&self, text: impl Into<String>) {
        self.notify(Notice::Warning(text.into()));
    }
}

/// A line for the operator. There is one for each change of state, so they need no bounded queue.
#[derive(Debug)]
pub enum Notice {
    /// The server has become a member.
    Joined(String),
    Warning(String),
}

/// How the memberships end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// The server leaves the group at once.
    Leave,
    /// The server's flows continue for a last lease, in which the daemon can restart.
    KeepFlows,
}

/// Which new flows a server gets.
#[derive(Debug, Clone, Copy)]
pub struct Share {
    /// Only the flows for which there is no other member.
    pub backup: bool,
    /// Only the flows for which there is no other member, not even a backup.
    pub draining: bool,
    /// As `draining`, and this is the last renewal.
    pub stopping: bool,
}

/// A gateway's answer to a join or a renewal.
#[derive(Debug)]
pub struct Lease {
    pub duration: Duration,
    /// Why the gateway's own checks of the server fail, if they do.
    pub failed_checks: Option<FailedChecks>,
    /// Why the server has reported itself as failing, although its checks over IPv4 succeed.
    pub ipv6_failure: Option<String>,
}

/// Reason why a server is not a member, as a clause for the operator.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The operator has to change something.
    #[error("{0}")]
    Refused(String),
    /// A later attempt may succeed.
    #[error("{0}")]
    Transient(String),
}

/// A failure that ends the daemon.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(
        "{address} is not an address of this host; run this command on the server, behind a 1:1 NAT with --local-address"
    )]
    NotLocal { address: Ipv4Addr, source: io::Error },
    #[error("there is no route to {registration}")]
    NoRoute { registration: SocketAddrV4, source: io::Error },
    #[error("--direct: device {name} cannot be created; {}", device_remedy(source))]
    Device { name: String, source: io::Error },
    #[error("--direct: the group's address cannot be used")]
    GroupAddress(#[source] io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

fn device_remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::ResourceBusy | io::ErrorKind::AlreadyExists => {
            "it is in use; give each `dmux member` another name by --tun"
        }
        io::ErrorKind::PermissionDenied | io::ErrorKind::NotFound => {
            "this requires root, or CAP_NET_ADMIN and CAP_NET_RAW, and access to /dev/net/tun"
        }
        _ => "give --tun an unused name of at most 15 characters",
    }
}

/// A gateway at which a server joins.
pub trait Gateway: Send + 'static {
    /// The address that tells this gateway from the server's others, if there can be several.
    fn registration(&self) -> Option<SocketAddrV4>;

    /// Joins, or renews the lease.
    fn join(&mut self, share: Share) -> impl Future<Output = Result<Lease, JoinError>> + Send;

    fn leave(&mut self) -> impl Future<Output = Result<(), JoinError>> + Send;

    /// Waits until a lease of this duration has to be renewed. Cancel safe.
    fn renewal_due(&mut self, lease: Duration) -> impl Future<Output = ()> + Send {
        tokio::time::sleep(lease / RENEWALS)
    }
}

/// Keeps the server a member at all `gateways`, until `stop` completes or one membership fails.
///
/// Without a `probe` the server counts as healthy.
pub async fn serve(
    server: Arc<Server>,
    gateways: Vec<impl Gateway>,
    probe: Option<(Probe, HealthPolicy)>,
    stop: impl Future<Output = Stop>,
) -> Result<(), MemberError> {
    let mut requests = status::listen(&server);
    let mut memberships = Memberships::new(server, HealthMonitor::start(probe));
    let are_several = gateways.len() > 1;
    for gateway in gateways {
        memberships.add(gateway, are_several, FirstRefusal::Fails);
    }

    let mut stop = pin!(stop);
    loop {
        tokio::select! {
            how = &mut stop => return memberships.end(how).await,
            // The caller may have given up.
            reply = requests.next() => drop(reply.send(Json(memberships.query_statuses()))),
            Some(failure) = memberships.next_failure() => {
                // The first failure is the one to report.
                let _ = memberships.end(Stop::Leave).await;
                return Err(failure);
            }
        }
    }
}

/// As [`serve`], at gateways that come and go. No refusal ends it, because a new gateway refuses members until it has the
/// network's CAs.
pub async fn serve_at_changing_gateways(
    mut gateways: NearestGateways,
    mut registrations: watch::Receiver<BTreeSet<SocketAddrV4>>,
    probe: Option<(Probe, HealthPolicy)>,
    stop: impl Future<Output = Stop>,
) -> Result<(), MemberError> {
    let mut requests = status::listen(&gateways.server);
    // With direct server return, the health check goes to the group's address. So this host gets that address first, or
    // the first check would be lost and delay the join. An error is ignored here: the first membership tries again, and
    // can tell whether the server's address is the cause.
    let _ = gateways.open_host();
    let mut memberships = Memberships::new(gateways.server.clone(), HealthMonitor::start(probe));
    registrations.mark_changed();

    let mut stop = pin!(stop);
    loop {
        tokio::select! {
            how = &mut stop => return memberships.end(how).await,
            reply = requests.next() => drop(reply.send(Json(memberships.query_statuses()))),
            Some(failure) = memberships.next_failure() => return Err(failure),
            Ok(()) = registrations.changed() => {
                let wanted = registrations.borrow_and_update().clone();
                memberships.keep_only(&wanted);
                for &registration in &wanted {
                    if !memberships.has(registration) {
                        let gateway = gateways.open(registration, &wanted).await?;
                        memberships.add(gateway, wanted.len() > 1, FirstRefusal::IsRepeated);
                    }
                }
            }
        }
    }
}
