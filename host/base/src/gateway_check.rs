//! Where the packets of a client, router or member end while they get no answer.
//!
//! Gateways do not report that no router serves a protocol, but they refuse datagrams to their other ports. So two empty
//! datagrams and their errors distinguish this host, the network and the routers:
//!
//! | to the service's port | to a closed port | finding |
//! | --- | --- | --- |
//! | cannot be sent | | [`NoRoute`](Finding::NoRoute), [`NoCarrier`](Finding::NoCarrier), [`Firewall`](Finding::Firewall) |
//! | ICMP error | | [`Rejected`](Finding::Rejected) |
//! | nothing | port unreachable | [`NoRouter`](Finding::NoRouter) |
//! | nothing | nothing | [`NoGateway`](Finding::NoGateway) |

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use dmux_kernel::link::Uplink;
use dmux_kernel::netlink::Netlink;

/// A port that no gateway serves: discard (RFC 863).
const CLOSED_PORT: u16 = 9;
/// Time for the errors to arrive.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Age at which a check is repeated.
const MAX_AGE: Duration = Duration::from_secs(3);

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// This host has no route, or one that discards packets.
    NoRoute,
    /// The interface of the route, which has this name, is not connected.
    NoCarrier(String),
    /// This host's firewall drops the datagrams.
    Firewall,
    /// Datagrams to the service's port cause an ICMP error.
    Rejected,
    /// Nothing comes back.
    NoGateway,
    /// A gateway is reached, so the routers behind it must be missing.
    NoRouter,
    /// As `NoRouter`, but a NAT may drop only the packets from the client's present port. The client's status finds
    /// this, not the check, whose own sockets have new ports.
    OldPort,
}

impl Finding {
    /// Cause and remedy, for a daemon that sends to this address, which its option `flag` sets.
    /// `None` if a gateway is reached.
    pub fn path_problem(&self, to: impl Into<SocketAddr>, flag: &str) -> Option<String> {
        let to = to.into();
        let family = if to.is_ipv4() { "IPv4" } else { "IPv6" };
        let address = to.ip();
        Some(match self {
            Self::NoRoute => format!("this host has no route to {address}; check its {family} network and VPNs"),
            Self::NoCarrier(interface) => format!("{interface} has no carrier; check its cable or Wi-Fi"),
            Self::Firewall => format!("this host's firewall drops the packets; let UDP to {to} pass"),
            Self::Rejected => format!("packets to {to} are rejected with an ICMP error; check {flag}"),
            Self::NoGateway => format!("no gateway answers at {address}; check that UDP gets there and back"),
            Self::NoRouter | Self::OldPort => return None,
        })
    }
}

/// The latest check of the path to a service address. Its errors wait in its sockets, so it needs no task.
#[derive(Debug)]
pub struct GatewayCheck {
    service: SocketAddr,
    started: Option<Duration>,
    /// `None` if nothing was sent, and after an error from the service's port.
    sockets: Option<Sockets>,
    /// The finding so far: `NoGateway` until an error arrives.
    finding: Finding,
    /// The finding of the check just before, which holds until this one is complete.
    previous: Option<Finding>,
}

/// The sockets that have sent the two datagrams.
#[derive(Debug)]
struct Sockets {
    to_service: UdpSocket,
    to_closed_port: Option<UdpSocket>,
}

impl GatewayCheck {
    /// Sends nothing yet.
    pub fn new(service: impl Into<SocketAddr>) -> Self {
        Self { service: service.into(), started: None, sockets: None, finding: Finding::NoGateway, previous: None }
    }

    /// Starts a check unless there is a recent one. Returns the finding; `None` while errors may still arrive.
    pub fn poll(&mut self, now: Duration) -> Option<Finding> {
        self.read_errors();
        let age = self.started.map_or(Duration::MAX, |started| now.saturating_sub(started));
        let has_timed_out = (TIMEOUT..MAX_AGE).contains(&age);
        if age >= MAX_AGE {
            let is_recent = age < MAX_AGE + TIMEOUT;
            self.previous = if is_recent { Some(self.finding.clone()) } else { None };
            self.start(now);
        }

        let is_complete = has_timed_out || self.finding != Finding::NoGateway;
        if is_complete { Some(self.finding.clone()) } else { self.previous.clone() }
    }

    /// Closes the sockets and forgets the finding, because the silence has ended.
    pub fn end(&mut self) {
        if self.started.is_some() {
            *self = Self::new(self.service);
        }
    }

    fn start(&mut self, now: Duration) {
        self.started = Some(now);
        self.sockets = None;
        self.finding = Finding::NoGateway;
        match self.send() {
            Ok(sockets) => self.sockets = Some(sockets),
            Err(finding) => self.finding = finding,
        }
        self.read_errors();
    }

    /// Sends both datagrams, or finds why this host cannot.
    fn send(&self) -> Result<Sockets, Finding> {
        let address = self.service.ip();
        let uplink = Netlink::for_routing().ok().and_then(|socket| Uplink::to(&socket, address));
        if let Some(uplink) = uplink.filter(|uplink| !uplink.link.has_carrier) {
            return Err(Finding::NoCarrier(uplink.link.name));
        }

        let to_service = send_empty(self.service).map_err(|error| match error.raw_os_error() {
            Some(libc::EPERM) => Finding::Firewall,
            Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL) => Finding::NoRoute,
            _ => Finding::NoGateway,
        })?;
        Ok(Sockets { to_service, to_closed_port: send_empty(SocketAddr::new(address, CLOSED_PORT)).ok() })
    }

    fn read_errors(&mut self) {
        let Some(sockets) = &self.sockets else { return };
        let of_service = take_error(&sockets.to_service);
        let of_closed_port = sockets.to_closed_port.as_ref().and_then(take_error);

        if of_service.is_some() {
            self.finding = Finding::Rejected;
            self.sockets = None;
        } else if of_closed_port.is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            self.finding = Finding::NoRouter;
        }
    }
}

/// The ICMP error that the socket's datagram has caused.
fn take_error(socket: &UdpSocket) -> Option<io::Error> {
    socket.take_error().ok()?
}

/// Sends an empty datagram. The socket is connected, because only then does it get ICMP errors.
fn send_empty(to: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(dmux_netdev::kernel::any_for(to))?;
    socket.set_nonblocking(true)?;
    socket.connect(to)?;
    socket.send(&[])?;
    Ok(socket)
}
