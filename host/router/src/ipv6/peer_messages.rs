//! The format of the messages between *peers*: IPv6 routers with the same prefix. `peers.rs` sends and receives them.
//!
//! | kind | after the version and the kind, one byte each |
//! | --- | --- |
//! | hello | nothing |
//! | clients | for each: prefix (8 bytes), identifier (8), gateway's address and port (6), shim, origin |
//! | path MTU | prefix (8), MTU (2) |
//! | reservations | for each: prefix (8), identifier (8), inner address of the client's machine (4) |
//!
//! The prefix is the upper half of a client's addresses, and the identifier is the lower half of its link-local
//! address. Numbers are big-endian.
//!
//! A packet for an encrypted client has no version and kind. It has a shim and an origin, as for a gateway, and may
//! come from the port of the peer's router (`relay.rs`).

use std::net::SocketAddrV4;

use dmux_wire::ShimKind;
use dmux_wire::frame::Datagram;

use super::prefix::UpperHalf;
use super::reservations::Reservation;
use crate::{Addressed, ReturnPath, WAY_LEN, relay};

const VERSION: u8 = 1;
/// Requests all clients.
const HELLO: u8 = 0;
/// Contains clients.
const CLIENTS: u8 = 1;
/// Contains the path MTU of a client. Earlier releases ignore it.
const PATH_MTU: u8 = 2;
/// Contains reservations. Earlier releases ignore it.
const RESERVATIONS: u8 = 3;
/// The whole message that requests all clients.
pub(super) const HELLO_MESSAGE: [u8; 2] = [VERSION, HELLO];

const RESERVATION_LEN: usize = 8 + 8 + 4;
const CLIENT_LEN: usize = 8 + 8 + WAY_LEN;
/// Clients or reservations in one message. They fit a datagram that no path fragments.
const MAX_CLIENTS: usize = 1200 / CLIENT_LEN;

/// An identified client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientLocation {
    /// The upper half of its addresses.
    pub upper: u64,
    /// Interface identifier: the lower half of its link-local address.
    pub identifier: u64,
    /// Return path to the client.
    pub way: ReturnPath,
}

impl ClientLocation {
    fn emit(&self, out: &mut Vec<u8>) {
        out.extend(self.upper.to_be_bytes());
        out.extend(self.identifier.to_be_bytes());
        out.extend(self.way.addressed(&[]));
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (upper, rest) = bytes.split_first_chunk()?;
        let (identifier, rest) = rest.split_first_chunk()?;
        let Addressed { gateway, datagram: Datagram { shim, origin, .. }, .. } = Addressed::parse(rest)?;
        Some(Self {
            upper: u64::from_be_bytes(*upper),
            identifier: u64::from_be_bytes(*identifier),
            way: ReturnPath { gateway, shim, origin: origin? },
        })
    }
}

impl Reservation {
    fn emit(&self, out: &mut Vec<u8>) {
        out.extend(self.upper.to_be_bytes());
        out.extend(self.identifier.to_be_bytes());
        out.extend(self.machine.octets());
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (upper, rest) = bytes.split_first_chunk()?;
        let (identifier, machine) = rest.split_first_chunk()?;
        Some(Self {
            upper: u64::from_be_bytes(*upper),
            identifier: u64::from_be_bytes(*identifier),
            machine: <[u8; 4]>::try_from(machine).ok()?.into(),
        })
    }
}

/// A message from a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PeerMessage {
    /// The peer has started and needs all clients.
    Hello,
    /// Clients that send to the peer.
    Clients(Vec<ClientLocation>),
    /// Subnets that belong to joined machines.
    Reservations(Vec<Reservation>),
    /// The path MTU of a client that sends to the peer.
    PathMtu {
        /// The upper half of the client's addresses.
        upper: UpperHalf,
        mtu: u16,
    },
    /// A packet for a client whose keys this router has.
    Relayed(Vec<u8>),
}

/// Parses a message. `None` if it is malformed, or of an unknown kind.
pub(super) fn parse(message: &[u8]) -> Option<PeerMessage> {
    match message {
        [VERSION, HELLO] => Some(PeerMessage::Hello),
        [VERSION, CLIENTS, body @ ..] => {
            let clients: Option<Vec<_>> = body.chunks(CLIENT_LEN).map(ClientLocation::parse).collect();
            Some(PeerMessage::Clients(clients?))
        }
        [VERSION, RESERVATIONS, body @ ..] => {
            let reservations: Option<Vec<_>> = body.chunks(RESERVATION_LEN).map(Reservation::parse).collect();
            Some(PeerMessage::Reservations(reservations?))
        }
        [VERSION, PATH_MTU, upper @ .., mtu_high, mtu_low] => {
            let upper = u64::from_be_bytes(upper.try_into().ok()?);
            Some(PeerMessage::PathMtu { upper, mtu: u16::from_be_bytes([*mtu_high, *mtu_low]) })
        }
        _ => {
            let relayed = Datagram::parse(message).ok()?;
            if relayed.shim.kind != ShimKind::Return {
                return None;
            }
            Some(PeerMessage::Relayed(relayed.payload.to_vec()))
        }
    }
}

/// The message with the path MTU of the client whose addresses have this upper half.
pub(super) fn path_mtu_message(upper: UpperHalf, mtu: u16) -> Vec<u8> {
    [&[VERSION, PATH_MTU][..], &upper.to_be_bytes(), &mtu.to_be_bytes()].concat()
}

/// As many messages as these reservations need.
pub(super) fn reservation_messages(reservations: &[Reservation]) -> impl Iterator<Item = Vec<u8>> {
    reservations.chunks(MAX_CLIENTS).map(|reservations| {
        let mut message = vec![VERSION, RESERVATIONS];
        for reservation in reservations {
            reservation.emit(&mut message);
        }
        message
    })
}

/// As many messages as these clients need. Encrypted clients get a return path that leads to this router at `own`,
/// because only it has their keys.
pub(super) fn client_messages(own: SocketAddrV4, clients: &[ClientLocation]) -> impl Iterator<Item = Vec<u8>> + '_ {
    clients.chunks(MAX_CLIENTS).map(move |clients| {
        let mut message = vec![VERSION, CLIENTS];
        for client in clients {
            let for_peers = ClientLocation { way: relay::for_peers(own, client.way), ..*client };
            for_peers.emit(&mut message);
        }
        message
    })
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::Ipv4Addr;

    use dmux_wire::{Origin, ProtocolId, ProviderId, ServiceIndex, Shim};

    use super::*;

    pub(crate) fn known(n: u16) -> ClientLocation {
        let origin = Origin::Client { address: Ipv4Addr::new(198, 18, 0, 1), port: n, service: ServiceIndex(1) };
        let shim = Shim::new(ShimKind::Return, ProtocolId(41), ProviderId(7));
        let way = ReturnPath { gateway: "192.0.2.1:51700".parse().unwrap(), shim, origin };
        ClientLocation { upper: 0x2001_0db8_0007_0000 | u64::from(n), identifier: n.into(), way }
    }

    #[test]
    fn clients_are_read_as_they_are_written_and_nothing_else_is() {
        let all: Vec<_> = (0..3).map(known).collect();
        let mut datagram = vec![VERSION, CLIENTS];
        all.iter().for_each(|client| client.emit(&mut datagram));
        assert_eq!(datagram.len(), 2 + 3 * CLIENT_LEN);
        assert_eq!(parse(&datagram), Some(PeerMessage::Clients(all)));
        let reserved = vec![Reservation { upper: 9, machine: Ipv4Addr::new(198, 19, 0, 7), identifier: 5 }; 2];
        let reservations = reservation_messages(&reserved).next().unwrap();
        assert_eq!(parse(&reservations), Some(PeerMessage::Reservations(reserved)));
        assert_eq!(parse(&[VERSION, HELLO]), Some(PeerMessage::Hello));
        let report = path_mtu_message(0x2001_0db8_0007_0009, 1420);
        assert_eq!(parse(&report), Some(PeerMessage::PathMtu { upper: 0x2001_0db8_0007_0009, mtu: 1420 }));
        for wrong in [
            &datagram[..datagram.len() - 1],
            &report[..11],
            &[],
            &[VERSION],
            &[VERSION, PATH_MTU],
            &[VERSION, RESERVATIONS, 0],
            &[VERSION, 4],
            &[2, HELLO],
        ] {
            assert_eq!(parse(wrong), None);
        }
    }
}
