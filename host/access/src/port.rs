//! The endpoint's port on the access LAN: an interface, which may come and go, or a frame link.
//!
//! A *frame link* carries Ethernet frames in UDP datagrams to a software switch, for labs without privileges. `lan.rs`
//! and `multipoint.rs` use both kinds through [`AccessPort`].

use std::io;

use dmux_host_base::link::FrameLink;
use dmux_wire::MacAddr;

use crate::interface::{Interface, InterfaceFault, LinkState};

/// The endpoint's port on the access LAN.
#[derive(Debug)]
pub enum AccessPort {
    /// A network interface.
    Interface(Interface),
    /// A frame link to a port of the switch.
    Link(FrameLink),
}

impl AccessPort {
    /// Sends a frame. An interface drops it while it is missing or down.
    pub(super) async fn send(&self, frame: &[u8]) -> io::Result<()> {
        match self {
            Self::Interface(interface) => interface.send(frame).await,
            Self::Link(link) => link.send(frame).await,
        }
    }

    /// Waits for a frame, and returns its length. Cancel safe.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Interface(interface) => interface.receive(buffer).await,
            Self::Link(link) => link.receive(buffer).await,
        }
    }

    /// Waits until the interface has changed, and needs a [`refresh`](Self::refresh). A frame link never changes.
    pub(super) async fn changed(&self) {
        match self {
            Self::Interface(interface) => interface.changed().await,
            Self::Link(_) => std::future::pending().await,
        }
    }

    /// Adopts the present state of the interface. Returns whether the socket is now bound to a new interface.
    pub(super) fn refresh(&mut self) -> bool {
        match self {
            Self::Interface(interface) => interface.refresh(),
            Self::Link(_) => false,
        }
    }

    /// The interface; `None` for a frame link.
    pub(super) fn interface(&self) -> Option<&Interface> {
        match self {
            Self::Interface(interface) => Some(interface),
            Self::Link(_) => None,
        }
    }

    /// The state of the interface; `None` for a frame link, and while the interface is missing.
    pub(super) fn state(&self) -> Option<LinkState> {
        self.interface()?.state()
    }

    /// The reason why the interface carries no frames, if there is one.
    pub(super) fn fault(&self) -> Option<InterfaceFault> {
        self.interface()?.fault()
    }

    /// Whether the port is connected. A frame link always is.
    pub(super) fn has_carrier(&self) -> bool {
        match self {
            Self::Interface(interface) => interface.state().is_some_and(|state| state.has_carrier),
            Self::Link(_) => true,
        }
    }

    /// Whether `mac` is the interface's address, as of the last [`refresh`](Self::refresh).
    pub(super) fn has_address(&self, mac: MacAddr) -> bool {
        self.interface().is_some_and(|interface| interface.mac() == mac)
    }
}
