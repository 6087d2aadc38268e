//! The sockets and timers around a [`Host`], which is a machine's end of the multicast tunnel. `dmux client
//! --multicast` calls [`Daemon::step`] in a loop. Each step waits for input, passes it to the host, and sends what the
//! host has queued.
//!
//! ```text
//!  applications ── kernel ── TUN device ──┐
//!                                         Host ── pipe ── dmux client ── tunnel ── router
//!  LAN, if one is served ─ packet socket ─┘
//! ```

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

/// Interval at which the device's addresses and routes are added again. The kernel removes them when the device goes
/// down.
const CONFIGURE_INTERVAL: Duration = Duration::from_secs(5);

/// A host with its device, its way to the tunnel, and its LAN.
pub struct Daemon {
    host: Host,
    /// The way to `dmux client`, which runs the tunnel.
    tunnel: Pipe,
    /// Declared before the device, so that the LAN's groups are left before the device is dropped.
    lan: Option<Lan>,
    device: Device,
    /// The MTU that the device has now.
    mtu: u16,
    /// Time at which the device's addresses and routes are next restored.
    configure_at: Duration,
    buffer: Vec<u8>,
    /// The origin of all times.
    started: Instant,
}

impl Daemon {
    /// Creates the device with this name.
    pub fn open(name: &str, identity: Identity, scope: Scope, tunnel: Pipe) -> io::Result<Self> {
        Ok(Self {
            device: Device::create(name, identity.sources, scope.clone())?,
            host: Host::new(identity, scope, rand::random()),
            tunnel,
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
        let first_datagram = tokio::select! {
            datagram = self.tunnel.receive() => Some(datagram),
            _ = self.device.tun.readable() => None,
            Some(()) = async { self.lan.as_ref()?.readable().await.ok() } => None,
            () = sleep_until(self.started + due) => None,
        };

        // Each input gets its turn, whichever has ended the wait.
        let now = self.started.elapsed();
        self.read_tunnel(now, first_datagram);
        self.read_device(now)?;
        self.step_lan(now)?;
        if now >= self.host.due() {
            self.host.poll(now);
            self.maintain_device(now)?;
        }

        self.flush();
        // `dmux client` may run on this thread, and has these packets to send.
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Handles a batch of datagrams from `dmux client`. `first` has been taken from the pipe already.
    fn read_tunnel(&mut self, now: Duration, mut first: Option<Vec<u8>>) {
        for _ in 0..MAX_BATCH {
            let Some(datagram) = first.take().or_else(|| self.tunnel.try_receive()) else { break };
            match Message::parse(&datagram) {
                Some(Message::Packet(message)) => self.host.receive_from_router(now, &message),
                Some(Message::Event(Event::Connected | Event::PathChanged)) => self.host.path_changed(now),
                _ => {}
            }
        }
    }

    /// Handles a batch of packets from the kernel.
    fn read_device(&mut self, now: Duration) -> io::Result<()> {
        for _ in 0..MAX_BATCH {
            let packet = match self.device.tun.try_recv(&mut self.buffer) {
                Ok(length) => &self.buffer[..length],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            };
            self.host.receive_from_kernel(now, packet);
            if let Some(lan) = &self.lan {
                lan.forward(packet);
            }
        }
        Ok(())
    }

    /// Handles a batch of frames from the LAN, and the LAN's timer.
    fn step_lan(&mut self, now: Duration) -> io::Result<()> {
        let Some(lan) = &mut self.lan else { return Ok(()) };
        for _ in 0..MAX_BATCH {
            // An error usually means that no frame waits.
            if lan.receive(now, &mut self.buffer, &mut self.host).is_err() {
                break;
            }
        }
        if now >= lan.poll_at {
            lan.poll(now, self.device.tun.if_index()?, &mut self.host);
        }
        Ok(())
    }

    /// Gives the device the MTU that the host has found, and from time to time its addresses and routes.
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

    /// Sends all that the host has queued.
    fn flush(&mut self) {
        self.host.output.to_router.drain(..).for_each(|message| self.tunnel.send(message));
        for packet in self.host.output.to_kernel.drain(..) {
            log_loss(self.device.tun.try_send(&packet));
            if let Some(lan) = &self.lan {
                lan.forward(&packet);
            }
        }
    }

    /// Tells the router that the host stops, so that its streams end at once.
    pub fn detach(&mut self) {
        self.host.detach();
        self.flush();
    }

    /// The state and the counters, for `dmux client status`.
    pub fn status(&self) -> Status {
        self.host.status(self.started.elapsed())
    }
}
