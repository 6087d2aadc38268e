//! A host on its device: the program of `dmux client --socket --events`.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_kit::host::{Event, Message};
use dmux_overlay::socket::{MAX_BATCH, MAX_DATAGRAM, bind, log_loss};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until};

use super::device::Device;
use super::{Host, Status};
use crate::MTU;
use crate::identity::Identity;
use crate::scope::Scope;

/// Interval at which removed addresses and routes are restored.
const CONFIGURE_INTERVAL: Duration = Duration::from_secs(5);

pub struct Daemon {
    host: Host,
    /// The socket for `dmux client`, to which the caller connects it.
    pub client: UdpSocket,
    device: Device,
    mtu: u16,
    configure_at: Duration,
    buffer: Vec<u8>,
    started: Instant,
}

impl Daemon {
    /// Creates the device with this name.
    pub async fn open(name: &str, identity: Identity, scope: Scope) -> io::Result<Self> {
        Ok(Self {
            device: Device::create(name, identity.sources, scope.clone())?,
            host: Host::new(identity, scope, rand::random()),
            client: bind(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0)).await?,
            mtu: MTU,
            configure_at: CONFIGURE_INTERVAL,
            buffer: vec![0; MAX_DATAGRAM],
            started: Instant::now(),
        })
    }

    /// Waits for packets or a timer, and handles them. Cancel safe. Fails if the device was removed.
    pub async fn step(&mut self) -> io::Result<()> {
        tokio::select! {
            _ = self.client.readable() => {}
            _ = self.device.tun.readable() => {}
            () = sleep_until(self.started + self.host.due()) => {}
        }
        let now = self.started.elapsed();
        for _ in 0..MAX_BATCH {
            let Ok(length) = self.client.try_recv(&mut self.buffer) else { break };
            match Message::parse(&self.buffer[..length]) {
                Some(Message::Packet(message)) => self.host.receive_from_router(now, &message),
                Some(Message::Event(Event::Connected | Event::PathChanged)) => self.host.path_changed(now),
                _ => {}
            }
        }
        for _ in 0..MAX_BATCH {
            match self.device.tun.try_recv(&mut self.buffer) {
                Ok(length) => self.host.receive_from_kernel(now, &self.buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        if now >= self.host.due() {
            self.host.poll(now);
            self.maintain_device(now)?;
        }
        self.flush();
        // `dmux client` may run on this thread, and has these packets to send.
        tokio::task::yield_now().await;
        Ok(())
    }

    fn maintain_device(&mut self, now: Duration) -> io::Result<()> {
        if self.mtu != self.host.mtu() {
            self.mtu = self.host.mtu();
            self.device.tun.set_mtu(self.mtu)?;
        }
        if now >= self.configure_at {
            self.configure_at = now + CONFIGURE_INTERVAL;
            match self.device.configure() {
                Err(error) if error.raw_os_error() == Some(libc::ENODEV) => return Err(error),
                Err(error) => tracing::warn!(%error, "cannot restore the routes of the groups; is the device down?"),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    fn flush(&mut self) {
        self.host.output.to_router.drain(..).for_each(|message| log_loss(self.client.try_send(&message)));
        self.host.output.to_kernel.drain(..).for_each(|packet| log_loss(self.device.tun.try_send(&packet)));
    }

    /// Ends the host's streams.
    pub fn detach(&mut self) {
        self.host.detach();
        self.flush();
    }

    pub fn status(&self) -> Status {
        self.host.status(self.started.elapsed())
    }
}
