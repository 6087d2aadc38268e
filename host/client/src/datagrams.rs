//! A batch of datagrams on its way to the router. The run loop collects it, and `send.rs` sends it.
//!
//! The datagrams lie one after another in one buffer, as UDP segmentation offload needs them:
//!
//! ```text
//!  │ shim │ packet        │ shim │ packet        │ shim │ packet │
//!  ◀────── length ───────▶◀────── length ───────▶◀─ may be less ─▶
//! ```
//!
//! The *shim* is the tunnel's header. It names the packet's protocol and provider.

use dmux_wire::SHIM_LEN;

/// One or more datagrams, each of which is a shim and a packet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Datagrams<'a> {
    pub(super) bytes: &'a [u8],
    /// Length of each datagram except the last, which may be shorter.
    pub(super) length: usize,
}

impl<'a> Datagrams<'a> {
    /// A batch of one datagram, which begins with its shim.
    pub(super) fn single(datagram: &'a [u8]) -> Self {
        Self { bytes: datagram, length: datagram.len() }
    }

    /// The first packet, without its shim.
    pub(super) fn first_packet(self) -> &'a [u8] {
        &self.bytes[SHIM_LEN..self.length]
    }

    /// All packets, without their shims.
    pub(super) fn packets(self) -> impl Iterator<Item = &'a [u8]> {
        self.bytes.chunks(self.length).map(|datagram| &datagram[SHIM_LEN..])
    }
}

/// Collects the packets of one read from the applications. Its memory is used again for the next read.
#[derive(Debug, Default)]
pub(super) struct DatagramBuffer {
    bytes: Vec<u8>,
    /// Length of the first datagram.
    length: usize,
}

impl DatagramBuffer {
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
    }

    /// Appends a datagram. Only the last packet of a batch may be shorter than the first.
    pub(super) fn push(&mut self, shim: &[u8], packet: &[u8]) {
        if self.bytes.is_empty() {
            self.length = SHIM_LEN + packet.len();
        }
        self.bytes.extend_from_slice(shim);
        self.bytes.extend_from_slice(packet);
    }

    /// The collected datagrams; `None` if there are none.
    pub(super) fn datagrams(&self) -> Option<Datagrams<'_>> {
        if self.bytes.is_empty() { None } else { Some(Datagrams { bytes: &self.bytes, length: self.length }) }
    }
}
