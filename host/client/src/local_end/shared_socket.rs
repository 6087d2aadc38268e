//! The UDP socket of `dmux client --socket`, which several applications may use at once.
//!
//! The first application uses the client's own tunnel. Each further one gets a tunnel of its own in another task, and
//! so its own UDP port, by which the router tells the applications apart.
//!
//! ```text
//!  first application ───┬─ socket ─┬──────────── the client's tunnel ──▶ service
//!  further application ─┘          └─ pipe ───── a further tunnel ─────▶ service
//! ```
//!
//! An application counts as running while the kernel lists its UDP socket. *Program* is another word for application.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use dmux_host_base::link::MAX_FRAME;
use dmux_host_base::udp::enlarge_receive_buffer;
use dmux_kernel::udp_table::is_listed;
use dmux_overlay::pipe::Pipe;
use dmux_overlay::socket::log_loss;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at};

use super::LocalEnd;
use super::application::{Application, Channel};
use crate::{Programs, Tunnel, TunnelConfig};

/// Maximum number of further applications.
const MAX_APPLICATIONS: usize = 256;
/// Interval at which the tunnel of a further application checks whether the application still runs.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The socket, and the applications that use it.
#[derive(Debug)]
pub(crate) struct SharedSocket {
    socket: Arc<UdpSocket>,
    /// The address to which the socket is bound.
    local: SocketAddr,
    buffer: Vec<u8>,
    /// The application that uses the client's own tunnel.
    first: Option<SocketAddr>,
    /// Whether `first` has changed since [`Self::take_new_application`].
    has_new_first: bool,
    /// The further applications, each with the pipe into its tunnel. The pipe closes when that tunnel ends.
    further: HashMap<SocketAddr, mpsc::Sender<Vec<u8>>>,
    waiting: Option<Newcomer>,
    /// The tasks of the further tunnels, which end with this socket.
    tunnels: JoinSet<io::Result<()>>,
}

/// A further application that has no tunnel yet.
#[derive(Debug)]
struct Newcomer {
    address: SocketAddr,
    first_datagram: Vec<u8>,
}

impl SharedSocket {
    pub(crate) async fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind(address).await?;
        enlarge_receive_buffer(&socket);
        Ok(Self {
            local: socket.local_addr()?,
            socket: socket.into(),
            buffer: vec![0; MAX_FRAME],
            first: None,
            has_new_first: false,
            further: HashMap::new(),
            waiting: None,
            tunnels: JoinSet::new(),
        })
    }

    /// Waits for a datagram of the first application, and meanwhile passes those of the others to their tunnels.
    /// Returns `None` if a further application has appeared, for which the caller must call
    /// [`Tunnel::serve_further_application`]. Cancel safe.
    pub(crate) async fn receive(&mut self) -> Option<Vec<u8>> {
        loop {
            // The error is an ICMP "port unreachable" for an earlier packet.
            let Ok((length, from)) = self.socket.recv_from(&mut self.buffer).await else { continue };
            let datagram = self.buffer[..length].to_vec();

            if let Some(pipe) = self.further.get(&from)
                && !pipe.is_closed()
            {
                // A full pipe drops the datagram, as a full socket would.
                drop(pipe.try_send(datagram));
                continue;
            }
            if self.first == Some(from) {
                return Some(datagram);
            }

            // An unknown application takes over the client's own tunnel, unless the first one still runs.
            let is_first_running = self.first.is_some_and(|first| is_listed(first, self.local.port()));
            if is_first_running {
                self.waiting = Some(Newcomer { address: from, first_datagram: datagram });
                return None;
            }
            self.first = Some(from);
            self.has_new_first = true;
            return Some(datagram);
        }
    }

    /// Whether another application has become the first one since the last call. The caller then forgets the last
    /// packet of the previous one.
    pub(crate) fn take_new_application(&mut self) -> bool {
        std::mem::take(&mut self.has_new_first)
    }

    /// Sends a datagram to the first application, if there is one.
    pub(crate) fn send(&self, datagram: &[u8]) {
        if let Some(application) = self.first {
            log_loss(self.socket.try_send_to(datagram, application));
        }
    }

    /// Forgets the further applications whose tunnels have ended.
    fn remove_ended_tunnels(&mut self) {
        while self.tunnels.try_join_next().is_some() {}
        self.further.retain(|_, pipe| !pipe.is_closed());
    }
}

impl Tunnel {
    /// Accepts only the datagrams of the application at this address. Returns the address to which it sends.
    #[doc(hidden)]
    pub async fn connect_program(&mut self, address: SocketAddr) -> io::Result<SocketAddr> {
        let Some(Application { channel: Channel::Socket(shared), .. }) = self.local_end.application() else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        shared.socket.connect(address).await?;
        shared.socket.local_addr()
    }

    /// Starts the tunnel of a further application, if one waits for it.
    pub(crate) fn serve_further_application(&mut self) {
        let Some(application) = self.local_end.application() else { return };
        // *Events* tell an application the state of its path. A further application gets them if the first one does.
        let has_events = application.has_events();
        let Channel::Socket(shared) = &mut application.channel else { return };
        let Some(Newcomer { address, first_datagram }) = shared.waiting.take() else { return };

        shared.remove_ended_tunnels();
        if shared.further.len() >= MAX_APPLICATIONS {
            tracing::warn!(%address, "an application is not served: a client has at most {MAX_APPLICATIONS}");
            return;
        }

        let (socket_end, tunnel_end) = Pipe::pair();
        socket_end.send(first_datagram);
        shared.further.insert(address, socket_end.sender.clone());
        // The new tunnel runs this future as its signal to stop, so it ends when the application has exited.
        let until_exit = pass_answers(socket_end, shared.socket.clone(), address, shared.local.port());

        let config = TunnelConfig {
            // The address is not bound again, because the tunnel gets the pipe as its local end.
            programs: Programs::Socket(shared.local),
            // `with_services` replaces this address.
            service: SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0),
            protocol: self.shim.protocol,
            provider: self.shim.provider,
        };
        let services = self.services.clone();
        shared.tunnels.spawn(async move {
            let local_end = LocalEnd::Socket(Application::new(Channel::Pipe(tunnel_end)));
            let mut tunnel = Self::with_local_end(&config, local_end, None).await?.with_services(services).await?;
            if has_events {
                tunnel = tunnel.with_events();
            }
            tunnel.run(until_exit, |_, _| {}).await.map(drop)
        });
    }
}

/// Passes the datagrams of a further tunnel to its application. Returns when the application has exited.
async fn pass_answers(mut pipe: Pipe, socket: Arc<UdpSocket>, application: SocketAddr, own_port: u16) {
    let mut checks = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
    loop {
        tokio::select! {
            datagram = pipe.receive() => log_loss(socket.try_send_to(&datagram, application)),
            _ = checks.tick() => {
                if !is_listed(application, own_port) {
                    return;
                }
            }
        }
    }
}
