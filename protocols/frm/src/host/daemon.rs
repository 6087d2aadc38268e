//! A host on its device: the program of `dmux client --socket --events`.

use std::io;
use std::time::Duration;

use dmux_kit::host::{Event, Message};
use dmux_overlay::pipe::Pipe;
use dmux_overlay::socket::{MAX_BATCH, MAX_DATAGRAM, log_loss};
use tokio::time::{Instant, sleep_until};

use super::device::Device;
use super::lan::Lan;
use super::{Host, Status};
use crate::MTU;
use crate::identity::Identity;
use crate::scope::Scope;

/// Interval at which removed addresses and routes are restored.
const CONFIGURE_INTERVAL: Duration = Duration::from_secs(5);

pub struct Daemon {
    host: Host,
    client: Pipe,
    /// Before the device, so that its groups are left first.
    lan: Option<Lan>,
    device: Device,
    mtu: u16,
    configure_at: Duration,
    buffer: Vec<u8>,
    started: Instant,
}

impl Daemon {
    /// Creates the device with this name.
    pub fn open(name: &str, identity: Identity, scope: Scope, client: Pipe) -> io::Result<Self> {
        Ok(Self {
            device: Device::create(name, identity.sources, scope.clone())?,
            host: Host::new(identity, scope, rand::random()),
            client,
            lan: None,
            mtu: MTU,
            configure_at: CONFIGURE_INTERVAL,
            buffer: vec![0; MAX_DATAGRAM],
            started: Instant::now(),
        })
    }

    /// Also carries the groups of the LAN at this interface.
    pub fn serve_lan(&mut self, interface: &str) -> io::Result<()> {
        self.lan = Some(Lan::open(interface)?);
        Ok(())
    }

    /// Waits for packets or a timer, and handles them. Cancel safe. Fails if the device was removed.
    pub async fn step(&mut self) -> io::Result<()> {
        let due = self.lan.as_ref().map_or(Duration::MAX, |lan| lan.poll_at).min(self.host.due());
        let mut first = tokio::select! {
            datagram = self.client.receive() => Some(datagram),
            _ = self.device.tun.readable() => None,
            Some(()) = async { self.lan.as_ref()?.readable().await } => None,
            () = sleep_until(self.started + due) => None,
        };
        let now = self.started.elapsed();
        for _ in 0..MAX_BATCH {
            let Some(datagram) = first.take().or_else(|| self.client.try_receive()) else { break };
            match Message::parse(&datagram) {
                Some(Message::Packet(message)) => self.host.receive_from_router(now, &message),
                Some(Message::Event(Event::Connected | Event::PathChanged)) => self.host.path_changed(now),
                _ => {}
            }
        }
        for _ in 0..MAX_BATCH {
            match self.device.tun.try_recv(&mut self.buffer) {
                Ok(length) => {
                    self.host.receive_from_kernel(now, &self.buffer[..length]);
                    self.lan.iter().for_each(|lan| lan.forward(&self.buffer[..length]));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        if let Some(lan) = &mut self.lan {
            let _none_waits = (0..MAX_BATCH).try_for_each(|_| lan.receive(now, &mut self.buffer, &mut self.host));
            if now >= lan.poll_at {
                lan.poll(now, self.device.tun.if_index()?, &mut self.host);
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
        self.host.output.to_router.drain(..).for_each(|message| self.client.send(message));
        for packet in self.host.output.to_kernel.drain(..) {
            log_loss(self.device.tun.try_send(&packet));
            self.lan.iter().for_each(|lan| lan.forward(&packet));
        }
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
