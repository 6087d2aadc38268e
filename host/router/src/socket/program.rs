//! The socket to a router's program in another process.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use dmux_host_base::udp::enlarge_receive_buffer;
use dmux_kernel::udp_table;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::PROBE;
use super::presence::Presence;

#[derive(Debug)]
pub(super) struct ProgramSocket {
    pub socket: UdpSocket,
    buffer: Vec<u8>,
    program: SocketAddr,
    opened: Instant,
    /// The socket's port, if the program has an address of this host.
    local_port: Option<u16>,
    pub presence: Presence,
    pub outage: watch::Sender<Option<String>>,
    /// Whether the program has started or stopped. The sink clears it.
    pub has_changed: bool,
}

impl ProgramSocket {
    pub async fn open(program: SocketAddr) -> io::Result<Self> {
        let local: SocketAddr = if program.is_ipv4() {
            (Ipv4Addr::UNSPECIFIED, 0).into()
        } else {
            (std::net::Ipv6Addr::UNSPECIFIED, 0).into()
        };
        let socket = UdpSocket::bind(local).await?;
        socket.connect(program).await?;
        enlarge_receive_buffer(&socket);
        // `try_send` works only after tokio has seen the socket writable.
        socket.writable().await?;
        let own = socket.local_addr()?;
        // The kernel sends to an address of its own from the same one.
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

    /// Cancel safe.
    pub async fn receive(&mut self) -> Vec<u8> {
        loop {
            tokio::select! {
                received = self.socket.recv(&mut self.buffer) => match received {
                    Ok(length) => {
                        self.presence.received(self.opened.elapsed());
                        return self.buffer[..length].to_vec();
                    }
                    // ICMP "port unreachable" for an earlier packet.
                    Err(error) => self.lost(&error),
                },
                () = sleep_until(self.opened + self.presence.due()) => self.check_presence(),
            }
        }
    }

    fn check_presence(&mut self) {
        let is_listed = self.local_port.is_some_and(|own| udp_table::is_listed(self.program, own));
        if self.presence.check(self.opened.elapsed(), is_listed) {
            self.send(&PROBE);
            // This host refuses it at once, so a router without its program does not begin to register.
            if let Ok(Some(error)) = self.socket.take_error() {
                self.lost(&error);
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
        let reason =
            is_missing.then(|| format!("no program listens at {program}, so the router takes no clients: start it"));
        match &reason {
            Some(reason) => tracing::warn!("{reason}"),
            None => tracing::info!(%program, "the program listens, so the router takes clients"),
        }
        self.has_changed = true;
        self.outage.send_replace(reason);
    }

    pub fn send(&mut self, datagram: &[u8]) {
        if let Err(error) = self.socket.try_send(datagram) {
            self.lost(&error);
        }
    }

    /// Handles the error of a datagram to the program.
    fn lost(&mut self, error: &io::Error) {
        tracing::debug!(%error, "cannot send a packet to the program");
        if error.kind() == io::ErrorKind::ConnectionRefused {
            self.presence.refused();
            self.report_presence();
        }
    }
}
