//! The state of an endpoint's interface, and the reasons why it carries no frames.

use std::ffi::c_int;

use dmux_kernel::link::{Link, index_of};
use dmux_kernel::netlink::Netlink;
use dmux_wire::MacAddr;
use thiserror::Error;

/// What an endpoint must follow of its interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LinkState {
    pub(crate) index: c_int,
    pub(crate) mac: MacAddr,
    pub(crate) is_up: bool,
    pub(crate) has_carrier: bool,
    pub(crate) mtu: Option<u32>,
}

impl LinkState {
    /// `None` unless an Ethernet interface has this index.
    pub(super) fn of(queries: &Netlink, index: c_int) -> Option<Self> {
        let Link { address, is_up, has_carrier, mtu, .. } = Link::get(queries, index.cast_unsigned())?;
        Some(Self { index, mac: MacAddr(address?), is_up, has_carrier, mtu })
    }
}

/// The reason why the interface with this name carries no frames.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum InterfaceFault {
    #[error("there is no interface {0}; plug it in, or compare --interface with `ip link`")]
    Missing(String),
    #[error("{0} is down; run `ip link set {0} up`")]
    Down(String),
    #[error("{0} has no carrier; check its cable")]
    NoCarrier(String),
}

impl InterfaceFault {
    /// Asks the kernel. `None` if the interface works, or if this process may not use netlink.
    pub fn of(name: &str) -> Option<Self> {
        let queries = Netlink::for_routing().ok()?;
        let state = index_of(name).and_then(|index| LinkState::of(&queries, index));
        Self::of_state(name, state)
    }

    /// The fault of an interface in this state, where `None` stands for a missing interface.
    pub(super) fn of_state(name: &str, state: Option<LinkState>) -> Option<Self> {
        match state {
            None => Some(Self::Missing(name.to_owned())),
            Some(LinkState { is_up: false, .. }) => Some(Self::Down(name.to_owned())),
            Some(LinkState { has_carrier: false, .. }) => Some(Self::NoCarrier(name.to_owned())),
            Some(_) => None,
        }
    }
}
