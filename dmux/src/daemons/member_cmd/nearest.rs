//! Membership by datagrams to a registration address: the anycast address, which leads to the nearest gateway, or the
//! unicast address of a gateway.

use std::collections::{BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use dmux_controller::certificates::Holder;
use dmux_controller::model::{GroupAddress, Transport};
use dmux_host::credentials::{Credentials, MEMBER_CERTIFICATE_FILE, MEMBER_KEY_FILE};
use dmux_host::dsr::{DsrInterface, Joins};
use dmux_host::member::direct_return::DirectReturn;
use dmux_host::member::mss_clamp::MssClamp;
use dmux_host::member::{Answer, MemberConfig, MemberCore};
use dmux_host::silence_reports::find_cause;
use dmux_wire::DMUX_PORT;
use dmux_wire::failed_checks::FailedChecks;
use dmux_wire::internal::twin;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{JoinArgs, JoinError, RENEWALS, RETRY, Share};
use crate::credentials::Files;
use crate::input::unix_now;
use crate::output::print_warning;

/// Time after which an unanswered request is sent again.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// Consecutive unanswered requests after which the gateway counts as unreachable.
const ATTEMPTS: u32 = 4;
/// Maximum former gateways at which the server keeps flows.
const MAX_FORMER: usize = 8;
/// Time for which a former gateway may be silent. Its switch keeps the flows while its controller is down.
const MAX_FORMER_SILENCE: Duration = Duration::from_hours(7 * 24);

/// A server's membership at the gateway that a registration address leads to.
pub(super) struct Nearest {
    core: MemberCore,
    /// Renewed credentials.
    renewed: watch::Receiver<Credentials>,
    socket: UdpSocket,
    registration: SocketAddrV4,
    direct: Option<GroupSocket>,
    /// Gateways that the registration address has led to before, each with the task that renews the lease there.
    former: VecDeque<(Ipv4Addr, JoinSet<()>)>,
}

/// A socket at the group's address, for `--direct`.
struct GroupSocket {
    /// Bound to the group's address and the port of `Nearest::socket`, which receives the answers.
    socket: UdpSocket,
    host: Arc<GroupHost>,
    path: DirectReturn,
    /// The group has only an IPv6 address, so all answers take the tunnel.
    is_hidden: bool,
}

/// The group's address on this host. Memberships at several gateways share it.
struct GroupHost {
    /// Task that forwards packets from the gateways to the kernel.
    _carrying: JoinSet<()>,
    _clamp: Option<MssClamp>,
    joins: watch::Sender<Joins>,
}

impl GroupHost {
    fn open(args: &JoinArgs) -> anyhow::Result<Arc<Self>> {
        let GroupAddress { address: group, transport } = args.group();
        let direct = DsrInterface::open(&args.tun(), group, transport.number(), *args.serve().ip());
        let direct = direct.map_err(|error| {
            let advice = match error.kind() {
                ErrorKind::ResourceBusy | ErrorKind::AlreadyExists => {
                    "it is in use; give each `dmux member` another name by --tun"
                }
                ErrorKind::PermissionDenied | ErrorKind::NotFound => {
                    "this requires root, or CAP_NET_ADMIN and CAP_NET_RAW, and access to /dev/net/tun"
                }
                _ => "give --tun an unused name of at most 15 characters",
            };
            anyhow::Error::new(error).context(format!("--direct: device {} cannot be created; {advice}", args.tun()))
        })?;
        let clamp = if transport == Transport::Tcp { Some(MssClamp::new(&args.tun(), *group.ip())) } else { None };
        let warn = |error: &std::io::Error| {
            print_warning(format_args!(
                "--direct: the MSS of TCP connections cannot be limited, so clients that receive no ICMP errors cannot send large requests: {error}"
            ));
        };
        let clamp = clamp.and_then(|clamp| clamp.inspect_err(warn).ok());
        let direct = direct.with_last_port(args.groups[args.position].last);
        let mut carrying = JoinSet::new();
        let joins = watch::Sender::default();
        carrying.spawn(direct.ipv6(ipv6_device(&args.tun()), *args.serve().ip(), joins.subscribe()));
        carrying.spawn(async move {
            if let Err(error) = direct.run().await {
                print_warning(format_args!(
                    "the group's packets are no longer received; restart this command: {error}"
                ));
            }
        });
        Ok(Arc::new(Self { _carrying: carrying, _clamp: clamp, joins }))
    }
}

/// The name of the device for IPv6. A long name loses its start, because its end tells the groups apart.
fn ipv6_device(tun: &str) -> String {
    const ROOM: usize = 13;
    format!("{}-6", &tun[tun.ceil_char_boundary(tun.len().saturating_sub(ROOM))..])
}

impl GroupSocket {
    async fn new(args: &JoinArgs, other: &UdpSocket, host: Arc<GroupHost>) -> anyhow::Result<Self> {
        let port = other.local_addr().context("a socket has no address")?.port();
        let socket = UdpSocket::bind((*args.group().address.ip(), port))
            .await
            .context("--direct: the group's address cannot be used")?;
        Ok(Self {
            socket,
            host,
            path: DirectReturn::default(),
            is_hidden: twin::HIDDEN.contains(*args.group().address.ip()),
        })
    }
}

/// Request to a gateway.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MemberRequest {
    Joins,
    Leaves,
}

/// A socket for requests to a registration address.
async fn connect(args: &JoinArgs, registration: SocketAddrV4) -> anyhow::Result<UdpSocket> {
    let address = *args.local().ip();
    let socket = UdpSocket::bind((address, 0))
        .await
        .with_context(|| format!("{address} is not an address of this host; run this command on the server, behind a 1:1 NAT with --local-address"))?;
    socket.connect(registration).await.with_context(|| format!("there is no route to {registration}"))?;
    Ok(socket)
}

impl Nearest {
    /// A membership for each registration address.
    pub(crate) async fn at_each(args: &JoinArgs, dir: &Path) -> anyhow::Result<Vec<Self>> {
        let files = Files {
            certificate: dir.join(MEMBER_CERTIFICATE_FILE),
            key: dir.join(MEMBER_KEY_FILE),
            holder: Holder::Member(*args.serve().ip(), args.group()),
        };
        let credentials = files.load()?;
        // Two memberships at one gateway would replace each other.
        let registrations: BTreeSet<_> = args.registration.iter().flat_map(|named| named.0.clone()).collect();
        let mut sockets = Vec::with_capacity(registrations.len());
        for registration in registrations {
            sockets.push((registration, connect(args, registration).await?));
        }
        let host = if args.direct { Some(GroupHost::open(args)?) } else { None };
        let renewed = files.follow(credentials.clone());
        let config = MemberConfig {
            group: args.group().address,
            transport: args.group().transport.number(),
            member: args.serve(),
            weight: args.weight,
            backup: args.backup,
        };
        let mut all = Vec::with_capacity(sockets.len());
        for (registration, socket) in sockets {
            let direct = match &host {
                Some(host) => Some(GroupSocket::new(args, &socket, host.clone()).await?),
                None => None,
            };
            let mut core = MemberCore::new(config, credentials.clone());
            core.set_close_on_failure(args.close_on_failure());
            all.push(Self { core, renewed: renewed.clone(), socket, registration, direct, former: VecDeque::new() });
        }
        Ok(all)
    }

    pub fn registration(&self) -> SocketAddrV4 {
        self.registration
    }

    /// Why the gateway's checks fail, if they do.
    pub fn failed_checks(&self) -> Option<FailedChecks> {
        self.core.failed_checks()
    }

    /// Joins or renews the membership. Returns the duration of the lease.
    pub(crate) async fn join(
        &mut self,
        args: &JoinArgs,
        Share { backup, draining, stopping }: Share,
        check: Option<Vec<u8>>,
    ) -> Result<Duration, JoinError> {
        let gateway = self.core.gateway();
        self.core.set_backup(backup);
        self.core.set_draining(draining);
        self.core.set_check(check);
        if stopping {
            self.core.set_stopping();
        }
        let is_translated = |nearest: &Self| nearest.direct.as_ref().is_some_and(|direct| direct.path.is_dropped());
        let was_translated = is_translated(self);
        let joined = self.request(MemberRequest::Joins).await;
        match (was_translated, is_translated(self)) {
            (false, true) => print_warning(
                "the network drops this host's packets from the group's address, so the gateway translates addresses, and the server sees the gateway as its client",
            ),
            (true, false) => {
                print_warning("the network passes packets from the group's address now, so new flows use direct return")
            }
            _ => {}
        }

        if let Some(direct) = self.direct.as_ref().filter(|_| joined.is_ok()) {
            direct.host.joins.send_modify(|joins| {
                joins.address = self.core.ipv6_address();
                joins.gateways.extend(self.core.gateway());
            });
        }
        self.former.retain(|(former, _)| Some(*former) != self.core.gateway());
        if let Some(former) = gateway.filter(|_| gateway != self.core.gateway()) {
            self.keep_flows_at(args, former).await;
        }
        joined
    }

    async fn keep_flows_at(&mut self, args: &JoinArgs, gateway: Ipv4Addr) {
        let registration = SocketAddrV4::new(gateway, DMUX_PORT);
        if args.registration.iter().any(|named| named.0.contains(&registration)) {
            return;
        }
        let socket = match connect(args, registration).await {
            Ok(socket) => socket,
            Err(error) => return print_warning(format_args!("the flows at the former gateway end: {error:#}")),
        };

        let core = self.core.for_former_gateway();
        let former =
            Self { core, renewed: self.renewed.clone(), socket, registration, direct: None, former: VecDeque::new() };
        let mut renewing = JoinSet::new();
        renewing.spawn(former.renew_while_needed());
        self.former.push_front((gateway, renewing));
        self.former.truncate(MAX_FORMER);
    }

    async fn renew_while_needed(mut self) {
        let mut answered = Instant::now();
        while answered.elapsed() < MAX_FORMER_SILENCE {
            match self.request(MemberRequest::Joins).await {
                Ok(Duration::ZERO) | Err(JoinError::Refused(_)) => return,
                Ok(lease) => {
                    answered = Instant::now();
                    tokio::time::sleep(lease / RENEWALS).await;
                }
                Err(JoinError::Transient(_)) => tokio::time::sleep(RETRY).await,
            }
        }
    }

    pub(crate) async fn leave(&mut self) -> Result<(), JoinError> {
        self.former.clear();
        self.request(MemberRequest::Leaves).await.map(drop)
    }

    /// Sends a request until it is answered. Returns the duration of the lease.
    async fn request(&mut self, request: MemberRequest) -> Result<Duration, JoinError> {
        if self.renewed.has_changed().unwrap_or(false) {
            self.core.renew(self.renewed.borrow_and_update().clone());
        }

        let mut buffer = [0; 2048];
        let mut direct = self.direct.as_mut().filter(|_| request == MemberRequest::Joins);
        let mut unanswered = 0;
        for _ in 0..DirectReturn::MAX_REQUESTS {
            let (now, nonce) = (unix_now(), rand::random());
            let message = match &direct {
                Some(direct) => direct.path.ask(&mut self.core, now, nonce),
                None => self.core.ask(now, nonce, request == MemberRequest::Leaves),
            };
            // A send error is ignored: no answer comes, and the request times out.
            let _ = match direct.as_ref().filter(|direct| direct.path.is_from_group() && !direct.is_hidden) {
                Some(direct) => direct.socket.send_to(&message, self.registration).await,
                None => self.socket.send(&message).await,
            };
            let heard = async {
                loop {
                    let length = self.socket.recv(&mut buffer).await.ok()?;
                    let answer = self.core.answer(&buffer[..length]);
                    if answer.is_some() {
                        return answer;
                    }
                }
            };
            let mut answer = tokio::time::timeout(ANSWER_TIMEOUT, heard).await.ok().flatten();
            if let Some(direct) = &mut direct {
                answer = direct.path.on_answer(answer);
            }
            match answer {
                Some(Answer::Joined(lease)) => return Ok(lease),
                Some(Answer::Refused { why, passes: true }) => return Err(JoinError::Transient(why)),
                Some(Answer::Refused { why, passes: false }) => return Err(JoinError::Refused(why)),
                Some(Answer::Again) => unanswered = 0,
                None => unanswered += 1,
            }
            if unanswered == ATTEMPTS {
                break;
            }
        }
        let cause = find_cause(self.registration).await;
        Err(JoinError::Transient(format!("no gateway answers at {}: {cause}", self.registration)))
    }
}
