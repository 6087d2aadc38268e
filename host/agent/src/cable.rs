//! The *cable*: the link between the agent of a gateway's machine and that gateway's switch. The agent's loop sends and
//! receives IP packets on it, and this module adds and removes their Ethernet headers.
//!
//! It is a TAP interface, which the switch uses as a port. So the switch can forward busy flows in the kernel, as on
//! any other interface.

use std::fs::File;
use std::io::{self, Read, Write};

use dmux_kernel::netlink::Netlink;
use dmux_kernel::{link, tap};
use dmux_netdev::tun::Sysctl;
use dmux_wire::internal::ip_packet::is_ipv6;
use dmux_wire::offload::{Coalescer, Layer, MAX_GSO_SIZE, OFFLOAD_LEN, Offload};
use dmux_wire::{Ethernet, MacAddr, WireError, ethernet};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::batch::{BATCH, Batch};
use super::device::MTU;

/// The interface's name.
pub const CABLE: &str = "dmux-cable";
/// The agent's MAC address on it.
pub const AGENT_MAC: MacAddr = MacAddr([2, 0x64, 0, 0, 0, 0xff]);

/// A deleted interface reports only an error, and [`Cable::receive`] must run to restore it.
const READABLE_OR_DELETED: Interest = Interest::READABLE.add(Interest::ERROR);

/// The agent's end of the cable.
pub(super) struct Cable {
    device: AsyncFd<File>,
    /// The interface's index.
    index: u32,
    buffer: Vec<u8>,
    /// The frame that is being built.
    frame: Vec<u8>,
    /// The frames for the next flush, merged where the kernel can segment them again.
    unsent: Coalescer,
}

impl Cable {
    /// Creates the interface, and brings it up.
    pub fn create() -> io::Result<Self> {
        let file = tap::open(CABLE).map_err(|error| io::Error::new(error.cause.kind(), format!("{CABLE}: {error}")))?;
        let index = link::index_of(CABLE).ok_or(io::ErrorKind::NotFound)?.cast_unsigned();

        // This fails if /proc/sys is read-only. The kernel then sends IPv6 frames of its own, which `receive` skips.
        let _ = Sysctl::IPV6_OFF.set(CABLE);
        set_up(index)?;

        // SAFETY: the file owns the descriptor and keeps it open for its lifetime.
        let device = unsafe { AsyncFd::register_with_interest(file, READABLE_OR_DELETED) }?;
        Ok(Self {
            device,
            index,
            buffer: vec![0; OFFLOAD_LEN + MAX_GSO_SIZE],
            frame: Vec::new(),
            unsent: Coalescer::new(Layer::Ethernet),
        })
    }

    /// Waits until the switch has sent something.
    pub async fn readable(&self) -> io::Result<()> {
        self.device.ready(READABLE_OR_DELETED).await.map(drop)
    }

    /// Adds the IP packets that the switch has sent. Returns the number of its frames, including those of ARP.
    pub fn receive(&mut self, batch: &mut Batch) -> io::Result<usize> {
        let mut frames = 0;
        for _ in 0..BATCH {
            match self.try_read() {
                Ok(length) => match unpack(&mut self.buffer[..length], batch) {
                    Ok(count) => frames += count,
                    Err(error) => batch.dropped.push(error.into()),
                },
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // Another program may have deleted the interface.
                Err(_) => {
                    self.restore()?;
                    break;
                }
            }
            if batch.is_full() {
                break;
            }
        }
        Ok(frames)
    }

    /// Reads one frame into the buffer. `try_io` takes one interest at a time, and would never read with both.
    fn try_read(&mut self) -> io::Result<usize> {
        let mut read_if = |interest| self.device.try_io(interest, |mut file| file.read(&mut self.buffer));
        match read_if(Interest::READABLE) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => read_if(Interest::ERROR),
            read => read,
        }
    }

    /// Sends an IP packet at the next [`flush`](Self::flush).
    pub fn send_packet(&mut self, switch: MacAddr, packet: &[u8]) {
        let ether_type = if is_ipv6(packet) { ethernet::IPV6 } else { ethernet::IPV4 };
        self.frame.clear();
        Ethernet { dst: switch, src: AGENT_MAC, vlan: None, ether_type }.emit(&mut self.frame);
        self.frame.extend_from_slice(packet);
        self.unsent.push(&self.frame);
    }

    /// Sends a frame at the next [`flush`](Self::flush).
    pub fn send_frame(&mut self, frame: &[u8]) {
        self.unsent.push(frame);
    }

    /// Writes the waiting frames.
    pub fn flush(&mut self) {
        for piece in self.unsent.pieces() {
            match self.device.get_ref().write(piece.bytes) {
                Ok(_) => {}
                // Before Linux 6.2, a TAP interface takes no batches of UDP. Single frames may be lost as on any link.
                Err(_) if piece.frames > 1 => {
                    for frame in piece.split().iter() {
                        let _ = self.device.get_ref().write(frame);
                    }
                }
                Err(error) => tracing::debug!(%error, "a packet could not be sent to the switch"),
            }
        }
        self.unsent.clear();
    }

    /// Repairs the interface after another program has set it down or deleted it.
    pub fn restore(&mut self) -> io::Result<()> {
        if set_up(self.index).is_err() {
            *self = Self::create()?;
        }
        Ok(())
    }
}

fn set_up(index: u32) -> io::Result<()> {
    link::set_up_with_mtu(&Netlink::for_routing()?, index, MTU.into())
}

/// Adds the IP packets of one read, which the kernel may have coalesced. Returns the number of frames to the agent.
fn unpack(received: &mut [u8], batch: &mut Batch) -> Result<usize, WireError> {
    let mut frames = 0;
    let (offload, coalesced) = Offload::split(received)?;
    offload.wire_frames(coalesced, |frame: &[u8]| {
        let Ok((Ethernet { dst: AGENT_MAC, ether_type, .. }, payload)) = Ethernet::parse(frame) else { return };
        frames += 1;
        if matches!(ether_type, ethernet::IPV4 | ethernet::IPV6) {
            batch.push(payload);
        }
    })?;
    Ok(frames)
}
