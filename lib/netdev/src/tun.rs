//! TUN devices, which end with the process that created them.
//!
//! The kernel hands over many packets of a stream as one (GSO), which is split here, and accepts coalesced packets
//! (GRO); see [`dmux_wire::offload`].
//!
//! TCP connections get a segment size that fits the path, in both directions, also those that the kernel forwards.

mod settings;

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::time::{Duration, Instant};

use dmux_kernel::link::index_of;
use dmux_kernel::netlink::Netlink;
use dmux_wire::internal::{MIN_MTU, fragment, mss_clamp};
use dmux_wire::offload::{Coalescer, IP_ROOM, Layer, MAX_GSO_SIZE, OFFLOAD_LEN, cut_packet};
use tokio::task::JoinSet;
use tun_rs::{AsyncDevice, DeviceBuilder};

pub use self::settings::{Settings, Sysctl};

/// Lifetime of a reduced MTU, as of the kernel's path MTU cache (`net.ipv4.route.mtu_expires`).
const MTU_EXPIRES: Duration = Duration::from_secs(600);

/// Parameters of a TUN device.
#[derive(Debug, Clone)]
pub struct DeviceConfig {
    pub name: String,
    /// MTU, bytes.
    pub mtu: u16,
    /// Exchange many packets of a stream as one with the kernel (GSO and GRO). Without it, a stream takes several times
    /// the CPU time.
    pub offload: bool,
}

/// A TUN device with its offloads.
pub struct Device {
    device: AsyncDevice,
    config: DeviceConfig,
    /// Length of the longest packet that the path takes. The device's MTU is the same, but at least [`MIN_MTU`].
    path_mtu: usize,
    /// When the path MTU was reported, if it is less than the configured MTU.
    reduced_at: Option<Instant>,
    fragments: Fragments,
    buffer: Vec<u8>,
    /// Packets for the kernel, until [`flush`](Self::flush).
    joined: Coalescer,
    /// The task that keeps the settings. It ends with the device.
    upkeep: JoinSet<()>,
}

/// Fragments for a path below the minimum MTU of IPv6. The kernel cannot make them, because the device's MTU stays at
/// that minimum.
struct Fragments {
    /// For the next calls of [`Device::receive`].
    waiting: VecDeque<Vec<u8>>,
    /// Identification of the last fragmented packet.
    identification: u32,
}

impl Fragments {
    /// Queues the fragments of a packet that needs them. Returns whether it has.
    #[inline]
    fn split(&mut self, packet: &[u8], path_mtu: usize) -> bool {
        if packet.len() <= path_mtu || path_mtu >= MIN_MTU.into() {
            return false;
        }
        self.identification = self.identification.wrapping_add(1);
        let parts = fragment::split(packet, path_mtu, self.identification);
        let is_split = !parts.is_empty();
        self.waiting.extend(parts);
        is_split
    }
}

impl Device {
    /// Creates the device, which stays down until [`up`](Self::up). Requires CAP_NET_ADMIN. An existing device is an
    /// error even if it could be shared, because it belongs to another process. Must be called within a tokio runtime.
    pub fn create(config: &DeviceConfig) -> io::Result<Self> {
        if index_of(&config.name).is_some() {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, "an interface with this name exists already"));
        }
        let builder = DeviceBuilder::new().name(&config.name).mtu(config.mtu).enable(false);
        let device = builder.with(|builder| _ = builder.offload(config.offload)).build_async()?;
        let buffer = vec![0; IP_ROOM + MAX_GSO_SIZE];
        Ok(Self {
            device,
            config: config.clone(),
            path_mtu: config.mtu.into(),
            reduced_at: None,
            // Unpredictable, because others could insert fragments otherwise (RFC 7739).
            fragments: Fragments { waiting: VecDeque::new(), identification: rand::random() },
            buffer,
            joined: Coalescer::new(Layer::Ip),
            upkeep: JoinSet::new(),
        })
    }

    /// The kernel's index of the device.
    pub fn index(&self) -> io::Result<u32> {
        self.device.if_index()
    }

    /// Sets the device up, and keeps these settings against other programs.
    pub fn up(&mut self, settings: Settings) -> io::Result<()> {
        // The task reports an error. It is not fatal, because /proc/sys is read-only in containers.
        let _ = settings.set_sysctls(&self.config.name);
        self.device.enabled(true)?;

        let socket = Netlink::for_routing()?;
        let index = self.device.if_index()?;
        settings.add_missing(&socket, index)?;
        self.upkeep.spawn(settings.keep(socket, index));
        Ok(())
    }

    /// Waits until the kernel sends something out of the device and passes each packet to `each`: one, or many of a
    /// stream, which have one length except for the last. Cancel safe.
    pub async fn receive(&mut self, mut each: impl FnMut(&[u8])) -> io::Result<()> {
        loop {
            if let Some(fragment) = self.fragments.waiting.pop_front() {
                each(&fragment);
                return Ok(());
            }

            // With offload, the packet follows a header, and the room before that is needed to split it in place.
            let start = if self.config.offload { IP_ROOM - OFFLOAD_LEN } else { 0 };
            let length = self.device.recv(&mut self.buffer[start..]).await?;
            if self.reduced_at.is_some_and(|since| since.elapsed() >= MTU_EXPIRES) {
                self.set_path_mtu(self.config.mtu.into());
            }

            let mut has_passed_any = false;
            let mut pass = |packet: &[u8]| {
                if !self.fragments.split(packet, self.path_mtu) {
                    has_passed_any = true;
                    each(mss_clamp::clamp(packet, self.path_mtu).as_deref().unwrap_or(packet));
                }
            };
            let received = &mut self.buffer[..start + length];
            if !self.config.offload {
                pass(received);
            } else if let Err(error) = cut_packet(received, pass) {
                tracing::debug!(%error, "cannot split a packet from the kernel");
            }

            // Fragments have other lengths than whole packets, so each waits for a call of its own.
            if has_passed_any || self.fragments.waiting.is_empty() {
                return Ok(());
            }
        }
    }

    /// Sends a packet to the kernel, at [`flush`](Self::flush) at the latest.
    pub fn send(&mut self, packet: &[u8]) {
        let clamped = mss_clamp::clamp(packet, self.path_mtu);
        let packet = clamped.as_deref().unwrap_or(packet);
        if self.config.offload {
            self.joined.push(packet);
        } else {
            write(&self.device, packet);
        }
    }

    /// Sends all queued packets to the kernel.
    pub fn flush(&mut self) {
        for piece in self.joined.pieces() {
            match self.device.try_send(piece.bytes) {
                Ok(_) => {}
                Err(error) if piece.frames > 1 => {
                    tracing::debug!(%error, "the kernel refuses coalesced packets; sending them one by one");
                    piece.split().iter().for_each(|packet| write(&self.device, packet));
                }
                Err(error) => tracing::debug!(%error, "the kernel refuses a packet"),
            }
        }
        self.joined.clear();
    }

    /// Reduces the MTU for `MTU_EXPIRES`, because the path takes no longer packets. The kernel then reports it to the
    /// senders of longer ones.
    pub fn reduce_mtu(&mut self, longest: usize) {
        self.set_path_mtu(longest.min(self.config.mtu.into()));
    }

    fn set_path_mtu(&mut self, longest: usize) {
        self.reduced_at = if longest < self.config.mtu.into() { Some(Instant::now()) } else { None };
        let before = std::mem::replace(&mut self.path_mtu, longest);
        if longest == before {
            return;
        }
        if longest < MIN_MTU.into() {
            tracing::warn!(
                longest,
                "the path MTU is below the {MIN_MTU} bytes that IPv6 requires: TCP uses shorter segments, other long \
                 packets are fragmented"
            );
        }
        let mtu = device_mtu(longest);
        if mtu == device_mtu(before) {
            return;
        }
        match self.device.set_mtu(mtu) {
            Ok(()) => tracing::info!(device = self.config.name, mtu, "the device's MTU has changed"),
            Err(error) => tracing::warn!(%error, mtu, "cannot set the device's MTU"),
        }
    }
}

/// The MTU of a device whose path takes packets of `longest` bytes.
fn device_mtu(longest: usize) -> u16 {
    u16::try_from(longest).unwrap_or(u16::MAX).max(MIN_MTU)
}

impl fmt::Debug for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Device").field("config", &self.config).finish_non_exhaustive()
    }
}

fn write(device: &AsyncDevice, bytes: &[u8]) {
    if let Err(error) = device.try_send(bytes) {
        tracing::debug!(%error, "the kernel refuses a packet");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_keeps_the_minimum_mtu_of_ipv6() {
        assert_eq!([1456, 1281, 1244, 70_000].map(device_mtu), [1456, 1281, 1280, u16::MAX]);
    }
}
