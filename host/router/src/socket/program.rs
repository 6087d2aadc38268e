//! The UDP socket of a `SocketSink` to its program, the process that implements the router's protocol.
//!
//! The program may start and stop at any time. `presence.rs` decides from refused datagrams and the kernel's table of
//! sockets whether it runs. While it does not, this module reports an *outage*, in which the router takes no clients.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use dmux_host_base::udp::enlarge_receive_buffer;
use dmux_kernel::udp_table;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::PROBE;
use super::presence::Presence;

/// A socket that is connected to the program.
#[derive(Debug)]
pub(super) struct ProgramSocket {
    pub socket: UdpSocket,
    buffer: Vec<u8>,
    program: SocketAddr,
    opened: Instant,
    /// The socket's port, if the program has an address of this host.
    local_port: Option<u16>,
    pub presence: Presence,
    /// The reason for the outage, while the program is missing.
    pub outage: watch::Sender<Option<String>>,
    /// Whether the program has started or stopped since the last [`Self::take_change`].
    has_changed: bool,
}

impl ProgramSocket {
    /// Connects to the program's address, and checks whether it listens there.
    pub async fn open(program: SocketAddr) -> io::Result<Self> {
        let local: SocketAddr =
            if program.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
        let socket = UdpSocket::bind(local).await?;
        socket.connect(program).await?;
        enlarge_receive_buffer(&socket);
        // `try_send` works only after tokio has seen the socket writable.
        socket.writable().await?;

        let own = socket.local_addr()?;
        // For a destination on this host, the kernel picks that same address as the source.
        let is_local = program.ip().is_loopback() || program.ip().is_unspecified() || program.ip() == own.ip();

        // The kernel has replaced an unspecified address.
        let program = socket.peer_addr()?;
        let mut opened = Self {
            program,
            socket,
            buffer: vec![0; u16::MAX.into()],
            opened: Instant::now(),
            local_port: is_local.then_some(own.port()),
            presence: Presence::new(is_local),
            outage: watch::Sender::new(None),
            has_changed: false,
        };
        opened.check_presence();
        Ok(opened)
    }

    /// The program's next datagram. Checks the program's presence while it waits. Cancel safe.
    pub async fn receive(&mut self) -> Vec<u8> {
        loop {
            tokio::select! {
                received = self.socket.recv(&mut self.buffer) => match received {
                    Ok(length) => {
                        self.presence.received(self.opened.elapsed());
                        return self.buffer[..length].to_vec();
                    }
                    // ICMP "port unreachable" for an earlier packet.
                    Err(error) => self.on_send_error(&error),
                },
                () = sleep_until(self.opened + self.presence.due()) => self.check_presence(),
            }
        }
    }

    fn check_presence(&mut self) {
        let is_listed = self.local_port.is_some_and(|own| udp_table::is_listed(self.program, own));
        if self.presence.check(self.opened.elapsed(), is_listed) {
            self.send(&PROBE);
            // On this host the refusal arrives at once, so a router without its program does not begin to register.
            if let Ok(Some(error)) = self.socket.take_error() {
                self.on_send_error(&error);
            }
        }
        self.report_presence();
    }

    /// Starts or ends the outage.
    fn report_presence(&mut self) {
        let program = self.program;
        let is_missing = self.presence.is_missing();
        if is_missing == self.outage.borrow().is_some() {
            return;
        }

        self.has_changed = true;
        if is_missing {
            let reason = format!("no application listens at {program}, so the router takes no clients: start it");
            tracing::warn!("{reason}");
            self.outage.send_replace(Some(reason));
        } else {
            tracing::info!(application = %program, "the application listens, so the router takes clients");
            self.outage.send_replace(None);
        }
    }

    /// Whether the program has started or stopped since the last call.
    pub fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Sends a datagram to the program, or drops it if the socket is full.
    pub fn send(&mut self, datagram: &[u8]) {
        if let Err(error) = self.socket.try_send(datagram) {
            self.on_send_error(&error);
        }
    }

    /// Handles the error of a datagram to the program.
    fn on_send_error(&mut self, error: &io::Error) {
        tracing::debug!(%error, "cannot send a packet to the program");
        if error.kind() == io::ErrorKind::ConnectionRefused {
            self.presence.refused();
            self.report_presence();
        }
    }
}
