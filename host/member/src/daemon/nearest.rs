//! Membership by datagrams to a registration address: the anycast address, which leads to the nearest gateway, or the
//! unicast address of a gateway. [`NearestGateways`] opens a [`Nearest`] for each such address, and the daemon's
//! memberships use it as their [`Gateway`].
//!
//! Anycast can lead a renewal to another gateway than the last one. The *former* gateway still carries the server's
//! flows, so a task keeps renewing there, by its unicast address, until it grants a lease of zero.
//!
//! With `--direct` (direct server return), this host has the group's address itself, on the device of a `GroupHost`.
//! If the network drops its packets from that address, it *falls back to SNAT*: the gateway translates the addresses.
//!
//! A *joined machine* runs `dmux agent`, and is a member at each gateway separately. Only it asks for *idle leases*:
//! long ones, which the gateway can shorten at any time.

use std::collections::{BTreeSet, VecDeque};
use std::error::Error;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dmux_host_base::credentials::Credentials;
use dmux_wire::DMUX_PORT;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::requests::{GatewaySocket, GroupSource, MemberRequest};
use super::{Gateway, IDLE_RENEWALS, JoinError, Lease, MemberError, RENEWALS, RETRY, Server, Share};
use crate::core::{MemberConfig, MemberCore};
use crate::dsr::{DsrInterface, Joins};
use crate::mss_clamp::MssClamp;

/// Time in which this machine's own kernel refuses a connection.
const REFUSAL_WITHIN: Duration = Duration::from_millis(100);
/// Maximum former gateways at which the server keeps flows.
const MAX_FORMER: usize = 8;
/// Time for which a former gateway may be silent. Its switch keeps the flows while its controller is down.
const MAX_FORMER_SILENCE: Duration = Duration::from_hours(7 * 24);

/// A server's membership at the gateway that a registration address leads to.
pub struct Nearest {
    server: Arc<Server>,
    /// The registration addresses of all the server's memberships.
    registrations: BTreeSet<SocketAddrV4>,
    core: MemberCore,
    /// Renewed credentials.
    renewed: watch::Receiver<Credentials>,
    socket: GatewaySocket,
    registration: SocketAddrV4,
    direct: Option<DirectMembership>,
    /// Tells the task that carries IPv6 packets which gateways respond. Only with `--direct` and
    /// [`Addressing::Anycast`].
    joins: Option<watch::Sender<Joins>>,
    /// Gateways that the registration address has led to before, the latest first.
    former: VecDeque<FormerGateway>,
}

struct FormerGateway {
    address: Ipv4Addr,
    /// The task that renews the lease there. Dropping it ends the task.
    _renewing: JoinSet<()>,
}

/// What a membership has for `--direct`.
struct DirectMembership {
    source: GroupSource,
    host: Arc<GroupHost>,
}

/// The group's address on this host. Memberships at several gateways share it.
struct GroupHost {
    /// Task that forwards packets from the gateways to the kernel.
    _carrying: JoinSet<()>,
    _clamp: Option<MssClamp>,
    joins: watch::Sender<Joins>,
}

impl GroupHost {
    /// Gives the group's address to a new device of this name.
    fn open(server: &Arc<Server>, device: &str) -> Result<Arc<Self>, MemberError> {
        let MemberConfig { group, transport, member, .. } = server.config;
        // The ports differ only behind an agent, which translates them.
        let at_server = SocketAddrV4::new(*group.ip(), member.port());
        let last_port = member.port().saturating_add(server.last_port.saturating_sub(group.port()));
        let direct = DsrInterface::open(device, at_server, transport, *member.ip())
            .map_err(|source| MemberError::Device { name: device.to_owned(), source })?
            .with_last_port(last_port);
        let clamp = mss_clamp(server, device);

        let joins = watch::Sender::default();
        let mut carrying = JoinSet::new();
        carrying.spawn(direct.ipv6(ipv6_device(device), *member.ip(), joins.subscribe()));
        let server = server.clone();
        carrying.spawn(async move {
            if let Err(error) = direct.run().await {
                server.warn(format!("the group's packets are no longer received; restart this command: {error}"));
            }
        });
        Ok(Arc::new(Self { _carrying: carrying, _clamp: clamp, joins }))
    }
}

/// Limits the segments of a TCP group's clients. Most clients work without that, so a failure is only a warning.
fn mss_clamp(server: &Server, device: &str) -> Option<MssClamp> {
    if !server.is_tcp() {
        return None;
    }
    match MssClamp::new(device, *server.config.group.ip()) {
        Ok(clamp) => Some(clamp),
        Err(error) => {
            server.warn(format!(
                "--direct: the MSS of TCP connections cannot be limited, so clients that receive no ICMP errors cannot send large requests: {error}"
            ));
            None
        }
    }
}

/// The name of the device for IPv6. A long name loses its start, because its end tells the groups apart.
fn ipv6_device(tun: &str) -> String {
    // A device's name has at most 15 bytes, and the suffix takes two.
    const ROOM: usize = 13;
    format!("{}-6", &tun[tun.ceil_char_boundary(tun.len().saturating_sub(ROOM))..])
}

/// A socket for requests to a registration address.
async fn connect(server: &Server, registration: SocketAddrV4) -> Result<UdpSocket, MemberError> {
    let address = server.local_address;
    let socket = UdpSocket::bind((address, 0)).await.map_err(|source| MemberError::NotLocal { address, source })?;
    socket.connect(registration).await.map_err(|source| MemberError::NoRoute { registration, source })?;
    Ok(socket)
}

impl Gateway for Nearest {
    fn registration(&self) -> Option<SocketAddrV4> {
        Some(self.registration)
    }

    async fn join(&mut self, Share { backup, draining, stopping }: Share) -> Result<Lease, JoinError> {
        let ipv6_failure = self.ipv6_failure().await;
        self.core.set_backup(backup);
        self.core.set_draining(draining || ipv6_failure.is_some());
        self.core.set_check(self.server.gateway_check.clone());
        if stopping {
            self.core.set_stopping();
        }

        let earlier_gateway = self.core.gateway();
        let had_fallen_back = self.has_fallen_back_to_snat();
        let joined = self.request(MemberRequest::Join).await;
        self.warn_of_changed_fallback(had_fallen_back);

        if let Some(direct) = &self.direct
            && joined.is_ok()
        {
            direct.host.joins.send_modify(|joins| {
                joins.address = self.core.ipv6_address();
                joins.gateways.extend(self.core.gateway());
            });
        }

        self.publish_responsiveness(self.core.gateway(), &joined);

        // Anycast may have led this request to another gateway than the last one.
        self.former.retain(|former| Some(former.address) != self.core.gateway());
        if let Some(former) = earlier_gateway
            && earlier_gateway != self.core.gateway()
        {
            self.keep_flows_at(former).await;
        }

        Ok(Lease { duration: joined?, failed_checks: self.core.failed_checks(), ipv6_failure })
    }

    async fn leave(&mut self) -> Result<(), JoinError> {
        self.former.clear();
        self.request(MemberRequest::Leave).await.map(drop)
    }

    async fn renewal_due(&mut self, lease: Duration) {
        if self.core.has_idle_lease {
            self.socket.await_idle_renewal(&mut self.core, lease / IDLE_RENEWALS).await;
        } else {
            tokio::time::sleep(lease / RENEWALS).await;
        }
    }
}

/// The addresses at which clients reach a server's gateways.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Addressing {
    /// All announce the group's addresses, so each can carry any connection of a direct member.
    Anycast,
    /// Each may have public addresses of its own, as on joined machines.
    Separate,
}

/// What a server's memberships at all gateways share.
pub struct NearestGateways {
    pub(super) server: Arc<Server>,
    credentials: watch::Receiver<Credentials>,
    addressing: Addressing,
    /// With `--direct`, from the first membership on.
    host: Option<Arc<GroupHost>>,
}

impl NearestGateways {
    pub fn new(server: Arc<Server>, credentials: watch::Receiver<Credentials>, addressing: Addressing) -> Self {
        Self { server, credentials, addressing, host: None }
    }

    /// With `--direct`, gives the group's address to this host, unless it has it.
    pub(super) fn open_host(&mut self) -> Result<(), MemberError> {
        if self.host.is_none()
            && let Some(device) = &self.server.direct_device
        {
            self.host = Some(GroupHost::open(&self.server, device)?);
        }
        Ok(())
    }

    /// The gateway at one of the server's `registrations`. They are a set, because two memberships at one gateway would
    /// replace each other.
    pub async fn open(
        &mut self,
        registration: SocketAddrV4,
        registrations: &BTreeSet<SocketAddrV4>,
    ) -> Result<Nearest, MemberError> {
        // Before the device, so that a wrong --server is reported first.
        let socket = connect(&self.server, registration).await?;
        self.open_host()?;

        let server = &self.server;
        let direct = match &self.host {
            Some(host) => {
                let source = GroupSource::bind(*server.config.group.ip(), &socket).await;
                Some(DirectMembership { source: source.map_err(MemberError::GroupAddress)?, host: host.clone() })
            }
            None => None,
        };

        let mut core = MemberCore::new(server.config, self.credentials.borrow().clone());
        core.set_close_on_failure(server.close_on_failure);

        let is_anycast = self.addressing == Addressing::Anycast;
        let are_several = registrations.len() > 1;
        core.set_at_several_gateways(is_anycast && are_several);
        if !is_anycast {
            core.other_gateways_if_idle = u32::try_from(registrations.len().saturating_sub(1)).ok();
        }
        if let Some(host) = &self.host {
            host.joins.send_modify(|joins| joins.has_distinct_gateways = !is_anycast && are_several);
        }

        let joins = if is_anycast { self.host.as_ref().map(|host| host.joins.clone()) } else { None };
        Ok(Nearest {
            joins,
            server: server.clone(),
            registrations: registrations.clone(),
            core,
            renewed: self.credentials.clone(),
            socket: GatewaySocket::new(socket, registration),
            registration,
            direct,
            former: VecDeque::new(),
        })
    }
}

impl Nearest {
    /// Tells the operator if the server has fallen back from direct return to translation, or has returned to it.
    fn warn_of_changed_fallback(&self, had_fallen_back: bool) {
        match (had_fallen_back, self.has_fallen_back_to_snat()) {
            (false, true) => self.server.warn(
                "the network drops this host's packets from the group's address, so the gateway translates addresses, and the server sees the gateway as its client",
            ),
            (true, false) => {
                self.server.warn("the network passes packets from the group's address now, so new flows use direct return");
            }
            _ => {}
        }
    }

    /// Tells the task that carries IPv6 packets whether a gateway has granted a lease.
    fn publish_responsiveness(&self, gateway: Option<Ipv4Addr>, outcome: &Result<Duration, JoinError>) {
        let (Some(joins), Some(gateway)) = (&self.joins, gateway) else { return };
        joins.send_if_modified(|joins| match outcome {
            // A former gateway ends the membership with a lease of zero, and then drops the server's packets.
            Ok(Duration::ZERO) | Err(_) => joins.unresponsive.insert(gateway),
            Ok(_) => joins.unresponsive.remove(&gateway),
        });
    }

    /// Why a checked TCP server cannot serve the group's IPv6 clients, whose packets it gets unchanged with `--direct`.
    ///
    /// A joined machine only notes that in its status, because its operator has not asked for IPv6.
    async fn ipv6_failure(&self) -> Option<String> {
        let address = self.joins.as_ref()?.borrow().address?;
        if !self.server.is_tcp() || self.server.gateway_check.is_none() || self.has_fallen_back_to_snat() {
            return None;
        }

        // This fails until the device has the address. So the connection never leaves this machine.
        let socket = TcpSocket::new_v6().ok()?;
        socket.bind((address, 0).into()).ok()?;
        let server = SocketAddr::from((address, self.server.config.member.port()));
        match tokio::time::timeout(REFUSAL_WITHIN, socket.connect(server)).await {
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Some(format!(
                "nothing listens on {server}, where IPv6 clients arrive; let the server listen on [::] as well"
            )),
            _ => None,
        }
    }

    /// Whether the gateway translates addresses although the server has asked for direct return.
    fn has_fallen_back_to_snat(&self) -> bool {
        self.direct.as_ref().is_some_and(|direct| direct.source.is_dropped())
    }

    /// Starts to renew the lease at a former gateway, unless another membership of the server does so.
    async fn keep_flows_at(&mut self, gateway: Ipv4Addr) {
        let registration = SocketAddrV4::new(gateway, DMUX_PORT);
        if self.registrations.contains(&registration) {
            return;
        }
        let socket = match connect(&self.server, registration).await {
            Ok(socket) => socket,
            Err(error) => {
                let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
                return self.server.warn(format!("the flows at the former gateway end: {error}{cause}"));
            }
        };

        let former = Self {
            server: self.server.clone(),
            registrations: self.registrations.clone(),
            core: self.core.for_former_gateway(),
            renewed: self.renewed.clone(),
            socket: GatewaySocket::new(socket, registration),
            registration,
            direct: None,
            joins: self.joins.clone(),
            former: VecDeque::new(),
        };
        let mut renewing = JoinSet::new();
        renewing.spawn(former.renew_while_needed());
        self.former.push_front(FormerGateway { address: gateway, _renewing: renewing });
        self.former.truncate(MAX_FORMER);
    }

    /// Renews at a former gateway, until that ends the membership or has been silent for too long.
    async fn renew_while_needed(mut self) {
        let mut answered = Instant::now();
        while answered.elapsed() < MAX_FORMER_SILENCE {
            let joined = self.request(MemberRequest::Join).await;
            self.publish_responsiveness(Some(*self.registration.ip()), &joined);
            match joined {
                Ok(Duration::ZERO) | Err(JoinError::Refused(_)) => return,
                Ok(lease) => {
                    answered = Instant::now();
                    tokio::time::sleep(lease / RENEWALS).await;
                }
                Err(JoinError::Transient(_)) => tokio::time::sleep(RETRY).await,
            }
        }
    }

    /// Sends a request until it is answered. Returns the duration of the lease.
    async fn request(&mut self, request: MemberRequest) -> Result<Duration, JoinError> {
        if self.renewed.has_changed().unwrap_or(false) {
            self.core.renew(self.renewed.borrow_and_update().clone());
        }

        // A server leaves from its own address.
        let source = match (request, &mut self.direct) {
            (MemberRequest::Join, Some(direct)) => Some(&mut direct.source),
            _ => None,
        };
        self.socket.request(&mut self.core, request, source).await
    }
}
