//! The cable to the site's switch. It is a TAP interface, so that busy flows return by the switch's kernel path.

use std::io;

use dmux_wire::{Ethernet, MacAddr};
use tun_rs::{AsyncDevice, DeviceBuilder, Layer};

use super::device::MTU;
use crate::device::Sysctl;

/// The interface's name, and the agent's Ethernet address on it.
pub const CABLE: &str = "dmux-cable";
pub const AGENT_MAC: MacAddr = MacAddr([2, 0x64, 0, 0, 0, 0xff]);

pub(super) struct Cable(AsyncDevice);

impl Cable {
    pub fn create() -> io::Result<Self> {
        let device = DeviceBuilder::new().name(CABLE).layer(Layer::L2).mtu(MTU).enable(false).build_async()?;
        // A read-only /proc/sys only adds frames of the kernel, which `receive` skips.
        let _ = Sysctl::IPV6_OFF.set(CABLE);
        device.enabled(true)?;
        Ok(Self(device))
    }

    pub async fn readable(&self) -> io::Result<()> {
        self.0.readable().await
    }

    /// The type and the payload of the next frame to the agent, if one waits.
    pub fn receive<'a>(&mut self, room: &'a mut [u8]) -> io::Result<Option<(u16, &'a mut [u8])>> {
        loop {
            let length = match self.0.try_recv(room) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                Err(_) => return self.restore().map(|()| None),
                Ok(length) => length,
            };
            if let Ok((Ethernet { dst: AGENT_MAC, ether_type, .. }, payload)) = Ethernet::parse(&room[..length]) {
                let start = length - payload.len();
                return Ok(Some((ether_type, &mut room[start..length])));
            }
        }
    }

    pub fn send(&self, frame: &[u8]) -> Option<()> {
        self.0.try_send(frame).ok().map(drop)
    }

    /// Repairs the interface after another program has set it down or deleted it.
    pub fn restore(&mut self) -> io::Result<()> {
        if self.0.enabled(true).is_err() {
            *self = Self::create()?;
        }
        Ok(())
    }
}
