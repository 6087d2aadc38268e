//! For `PutGroup`: refuses a group whose ports the gateways with one address could not open. Pure.
//!
//! A group is a load-balanced address with a port or a range of ports. A gateway with one address, for example a cloud
//! VM, announces no prefix, and serves groups at the address of its own machine. Those groups are stored under one
//! private address, the `public_group_address`. The groups share that address's ports with the machine's ssh server and
//! with dmux itself, and their number is limited.

use std::net::SocketAddrV4;
use std::ops::Bound;

use dmux_wire::internal::{MAX_PUBLIC_PORTS, RESERVED_PORTS};
use thiserror::Error;

use crate::internal::model::{GroupAddress, Model, Transport};

const SSH_PORT: u16 = 22;

/// The reason why a group's ports cannot be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(super) enum PublicPortRefusal {
    #[error(
        "the gateways keep port 22 for their own ssh; give the group another port, as in `--group 2222/tcp`, and let the \
         server join with `--port 22`"
    )]
    Ssh,
    #[error("the gateways keep port {0} for themselves; give the group other ports")]
    Reserved(u16),
    #[error(
        "a gateway with one address opens at most {MAX_PUBLIC_PORTS} ports, and other groups leave {free} of them; give the \
         group fewer ports"
    )]
    TooMany { free: usize },
}

/// Checks a new group, or a new range of ports. `last_port` is `None` if the group keeps its range.
pub(super) fn check(model: &Model, group: GroupAddress, last_port: Option<u16>) -> Result<(), PublicPortRefusal> {
    let address = model.public_group_address();
    let is_public = *group.address.ip() == address && model.issuers().any(|(_, issuer)| issuer.has_one_address);
    let last_of = |group: GroupAddress| model.last_ports().get(&group).copied().unwrap_or(group.address.port());
    let last = last_port.unwrap_or(last_of(group));
    let takes_no_new_port = model.group(group).is_some() && last <= last_of(group);
    if !is_public || takes_no_new_port {
        return Ok(());
    }

    let ports = group.address.port()..=last;
    match RESERVED_PORTS.into_iter().flatten().find(|reserved| ports.contains(reserved)) {
        Some(SSH_PORT) if group.transport == Transport::Tcp && ports.len() == 1 => return Err(PublicPortRefusal::Ssh),
        Some(reserved) => return Err(PublicPortRefusal::Reserved(reserved)),
        None => {}
    }

    // Groups are ordered by address, so those at the public address follow its lowest possible key.
    let first = GroupAddress { address: SocketAddrV4::new(address, 0), transport: Transport::Tcp };
    let all = model.groups_from(Bound::Included(first)).map(|known| known.address);
    let others = all.take_while(|other| *other.address.ip() == address).filter(|other| *other != group);
    let used: usize = others.map(|other| (other.address.port()..=last_of(other)).len()).sum();
    let free = MAX_PUBLIC_PORTS.saturating_sub(used);
    if ports.len() <= free { Ok(()) } else { Err(PublicPortRefusal::TooMany { free }) }
}
