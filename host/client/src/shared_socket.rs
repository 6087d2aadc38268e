//! The socket of `dmux client --socket`. Each further program on it gets a tunnel of its own, and so its own return path.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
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

use super::local_end::Local;
use super::program::{Port, Program};
use super::{Programs, Tunnel, TunnelConfig};

const MAX_PROGRAMS: usize = 256;
/// Interval at which the tunnel of a further program checks whether that still runs.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct SharedSocket {
    socket: Arc<UdpSocket>,
    local: SocketAddr,
    buffer: Vec<u8>,
    /// The program that uses the client's own tunnel.
    first: Option<SocketAddr>,
    /// Whether that is another one than before. The caller clears it.
    pub is_new: bool,
    others: HashMap<SocketAddr, mpsc::Sender<Vec<u8>>>,
    /// A program that lacks its tunnel, with its first datagram.
    waiting: Option<(SocketAddr, Vec<u8>)>,
    tunnels: JoinSet<io::Result<()>>,
}

impl SharedSocket {
    pub async fn bind(at: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind(at).await?;
        enlarge_receive_buffer(&socket);
        Ok(Self {
            local: socket.local_addr()?,
            socket: socket.into(),
            buffer: vec![0; MAX_FRAME],
            first: None,
            is_new: false,
            others: HashMap::new(),
            waiting: None,
            tunnels: JoinSet::new(),
        })
    }

    /// A datagram of the first program, or `None` if [`Tunnel::serve_further_program`] is due. Cancel safe.
    pub async fn receive(&mut self) -> Option<Vec<u8>> {
        loop {
            // The error is an ICMP "port unreachable" for an earlier packet.
            let Ok((length, from)) = self.socket.recv_from(&mut self.buffer).await else { continue };
            let datagram = self.buffer[..length].to_vec();
            if let Some(other) = self.others.get(&from).filter(|other| !other.is_closed()) {
                drop(other.try_send(datagram));
                continue;
            }

            let runs = |program| is_listed(program, self.local.port());
            if self.first.is_some_and(|first| first != from && runs(first)) {
                self.waiting = Some((from, datagram));
                return None;
            }
            self.is_new |= self.first.replace(from) != Some(from);
            return Some(datagram);
        }
    }

    pub fn send(&self, datagram: &[u8]) {
        if let Some(program) = self.first {
            log_loss(self.socket.try_send_to(datagram, program));
        }
    }
}

impl Tunnel {
    /// Accepts only the datagrams of the program at this address. Returns the address to which it sends.
    #[doc(hidden)]
    pub async fn connect_program(&mut self, address: SocketAddr) -> io::Result<SocketAddr> {
        let Some(Program { port: Port::Socket(shared), .. }) = self.programs.program() else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        shared.socket.connect(address).await?;
        shared.socket.local_addr()
    }

    /// Starts the tunnel of a program that waits for one.
    pub(super) fn serve_further_program(&mut self) {
        let Some(program) = self.programs.program() else { return };
        let has_events = program.tickets().is_some();
        let Port::Socket(shared) = &mut program.port else { return };
        let Some((address, datagram)) = shared.waiting.take() else { return };

        while shared.tunnels.try_join_next().is_some() {}
        shared.others.retain(|_, other| !other.is_closed());
        if shared.others.len() >= MAX_PROGRAMS {
            return tracing::warn!(%address, "a program is not served: a client has at most {MAX_PROGRAMS}");
        }
        let (near, far) = Pipe::pair();
        near.send(datagram);
        shared.others.insert(address, near.sender.clone());

        let config = TunnelConfig {
            programs: Programs::Socket(shared.local),
            service: std::net::SocketAddrV4::new(0.into(), 0),
            protocol: self.shim.protocol,
            provider: self.shim.provider,
        };
        let services = self.services.clone();
        let answers = pass_answers(near, shared.socket.clone(), address, shared.local.port());
        shared.tunnels.spawn(async move {
            let tunnel = Self::with_local(&config, Local::Socket(Program::new(Port::Pipe(far))), None)
                .await?
                .with_services(services)
                .await?;
            let tunnel = if has_events { tunnel.with_events() } else { tunnel };
            tunnel.run(answers, |_, _| {}).await.map(drop)
        });
    }
}

/// Passes datagrams to a program until it has ended.
async fn pass_answers(mut pipe: Pipe, socket: Arc<UdpSocket>, program: SocketAddr, own_port: u16) {
    let mut checks = tokio::time::interval_at(tokio::time::Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
    loop {
        tokio::select! {
            datagram = pipe.receive() => log_loss(socket.try_send_to(&datagram, program)),
            _ = checks.tick() => if !is_listed(program, own_port) {
                return;
            },
        }
    }
}
