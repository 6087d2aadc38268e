//! Checks the way into the network as a client does: from this machine's own address, through the site's router, to the
//! anycast addresses.
//!
//! ```text
//!   this machine ──▶ site's router ──▶ any gateway ──▶ its controller answers the first message of a router
//!                    (routes, firewall)            └─▶ a member's kernel answers the SYN to a TCP group
//! ```
//!
//! No other check passes the router's route to the prefixes, or its firewall in front of them. `api/status/entrance.rs`
//! chooses the targets, `record` keeps the results, and `dmux status` judges them. The results never change where
//! clients are sent.

mod kernel_routes;
mod record;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use dmux_wire::control::{self, Kind, ListPeers, ListPeersBody};
use dmux_wire::frame::Datagram;
use dmux_wire::{DMUX_PORT, ProtocolId, Shim, ShimKind};
use futures_util::future::join_all;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{Instant, timeout};

pub(crate) use self::kernel_routes::{is_redirected, source_beside, source_to};
use self::record::Record;
pub(crate) use self::record::{Passage, Route, Target};
use crate::random::random_u64;

/// Longer than the round trip of a slow line to a member, and the first repetition of a SYN.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// A gateway sends an unverified sender no answer that is longer than the request, to prevent amplification. So the
/// request is padded with a dummy signature of this length.
const PADDING_BYTES: usize = 256;
/// The protocol that the request asks about. Any would do, so it is IPv6.
const ASKED_PROTOCOL: ProtocolId = ProtocolId(41);

/// The checks and their results. One task runs the rounds, and `dmux status` reads the passages.
#[derive(Debug)]
pub(crate) struct EntranceChecks {
    started: Instant,
    record: Mutex<Record>,
}

impl Default for EntranceChecks {
    fn default() -> Self {
        Self { started: Instant::now(), record: Mutex::default() }
    }
}

impl EntranceChecks {
    /// Makes those checks of these routes that are due, and forgets all other routes.
    pub async fn round(&self, routes: &[Route]) {
        let due = self.record.lock().due(self.started.elapsed(), routes);
        join_all(due.into_iter().map(|route| self.check(route))).await;
    }

    async fn check(&self, route: Route) {
        let began = self.started.elapsed();
        let result = match route.to {
            Target::Registration(address) => timeout(ANSWER_WITHIN, ask_gateway(address)).await,
            Target::Group { address, .. } => timeout(ANSWER_WITHIN, open_half(address)).await,
        };
        match result {
            Ok(Ok(())) => self.record.lock().on_answer(self.started.elapsed(), route),
            Ok(Err(_)) | Err(_) => self.record.lock().on_silence(began, route),
        }
    }

    /// What the checks have shown about each route. `is_announced` says whether the site's router has been told the
    /// prefixes.
    pub fn passages(&self, is_announced: bool) -> Vec<(Route, Passage)> {
        self.record.lock().passages(self.started.elapsed(), is_announced)
    }
}

/// Sends the first request of a protocol router, which has no cookie yet. A gateway answers it with a cookie, and
/// stores nothing.
async fn ask_gateway(registration: Ipv4Addr) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect((registration, DMUX_PORT)).await?;
    let SocketAddr::V4(own) = socket.local_addr()? else { return Err(io::ErrorKind::AddrNotAvailable.into()) };

    let body =
        ListPeersBody { protocol: ASKED_PROTOCOL, router: own, cookie: Vec::new(), known_digest: 0, after: None };
    let request = Kind::ListPeers(ListPeers { body: body.encode(), signature: vec![0; PADDING_BYTES] });
    let message = control::encode(random_u64(), request).map_err(io::Error::other)?;
    let shim = Shim::of_no_protocol(ShimKind::Control);
    socket.send(&Datagram { shim, origin: None, payload: &message }.to_vec()).await?;

    // The socket is connected, so any datagram has come from a gateway.
    socket.recv(&mut [0]).await.map(drop)
}

/// Opens a connection that the server's program does not see. Linux delays the last segment of the handshake in this
/// mode, and the reset overtakes it.
async fn open_half(group: SocketAddr) -> io::Result<()> {
    let socket = if group.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    SockRef::from(&socket).set_tcp_quickack(false)?;
    SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
    socket.connect(group).await.map(drop)
}
