//! The cable to the site's switch. It is a TAP interface, so that busy flows return by the switch's kernel path.

use std::io;

use dmux_wire::ipv4::UDP;
use dmux_wire::offload::{Coalescer, Layer, MAX_GSO_SIZE, OFFLOAD_LEN, Offload};
use dmux_wire::{Ethernet, Ipv4, Ipv6, MacAddr, ethernet};
use tun_rs::{AsyncDevice, DeviceBuilder};

use super::device::MTU;
use crate::device::Sysctl;

/// The interface's name, and the agent's Ethernet address on it.
pub const CABLE: &str = "dmux-cable";
pub const AGENT_MAC: MacAddr = MacAddr([2, 0x64, 0, 0, 0, 0xff]);

pub(super) struct Cable {
    device: AsyncDevice,
    buffer: Vec<u8>,
    unsent: Coalescer,
}

impl Cable {
    pub fn create() -> io::Result<Self> {
        let builder = DeviceBuilder::new().name(CABLE).layer(tun_rs::Layer::L2).mtu(MTU).enable(false);
        let device = builder.with(|builder| _ = builder.offload(true)).build_async()?;
        // A read-only /proc/sys only adds frames of the kernel, which `receive` skips.
        let _ = Sysctl::IPV6_OFF.set(CABLE);
        device.enabled(true)?;
        Ok(Self { device, buffer: vec![0; OFFLOAD_LEN + MAX_GSO_SIZE], unsent: Coalescer::new(Layer::Ethernet) })
    }

    pub async fn readable(&self) -> io::Result<()> {
        self.device.readable().await
    }

    /// Reads one packet, and calls `each` with the EtherType and payload of its frames. `false` if there is no packet.
    pub fn receive(&mut self, mut each: impl FnMut(u16, &[u8])) -> io::Result<bool> {
        let length = match self.device.try_recv(&mut self.buffer) {
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(_) => return self.restore().map(|()| false),
        };

        let deliver = |frame: &[u8]| {
            if let Ok((Ethernet { dst: AGENT_MAC, ether_type, .. }, payload)) = Ethernet::parse(frame) {
                each(ether_type, payload);
            }
        };
        let packet = Offload::split(&mut self.buffer[..length]);
        if let Err(error) = packet.and_then(|(offload, frame)| offload.wire_frames(frame, deliver)) {
            tracing::debug!(%error, "cannot split a packet from the switch");
        }
        Ok(true)
    }

    /// Sends a frame at the next [`flush`](Self::flush).
    pub fn send(&mut self, frame: &[u8]) {
        // The kernel path takes no batches of UDP, and neither does a TAP interface before Linux 6.2.
        if protocol(frame) == Some(UDP) { self.unsent.push_alone(frame) } else { self.unsent.push(frame) }
    }

    pub fn flush(&mut self) {
        for piece in self.unsent.pieces() {
            if let Err(error) = self.device.try_send(piece.bytes) {
                tracing::debug!(%error, "a packet could not be sent to the switch");
            }
        }
        self.unsent.clear();
    }

    /// Repairs the interface after another program has set it down or deleted it.
    pub fn restore(&mut self) -> io::Result<()> {
        if self.device.enabled(true).is_err() {
            *self = Self::create()?;
        }
        Ok(())
    }
}

fn protocol(frame: &[u8]) -> Option<u8> {
    let (header, packet) = Ethernet::parse(frame).ok()?;
    match header.ether_type {
        ethernet::IPV4 => Some(Ipv4::parse(packet).ok()?.header.protocol),
        ethernet::IPV6 => Some(Ipv6::parse(packet).ok()?.0.next_header),
        _ => None,
    }
}
