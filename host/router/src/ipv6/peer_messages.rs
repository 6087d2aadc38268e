//! Messages between routers with the same prefix: subnet and return path of each client.
//!
//! ```text
//!  version, kind │ n × ( upper half of the client's addresses │ its identifier │ gateway │ shim │ origin )
//!  version, kind │ upper half of the client's addresses │ path MTU
//!  version, kind │ n × ( upper half of the client's addresses │ its identifier │ the inner address of its machine )
//!  shim │ origin │ packet for an encrypted client, from the port of the peer's router (`relay.rs`)
//! ```

use std::net::SocketAddrV4;

use dmux_wire::ShimKind;
use dmux_wire::frame::Datagram;

use super::reservations::Reservation;
use crate::{ReturnPath, WAY_LEN, relay, split_addressed};

pub(super) const VERSION: u8 = 1;
/// Requests all clients.
pub(super) const HELLO: u8 = 0;
/// Contains clients.
const CLIENTS: u8 = 1;
/// Contains the path MTU of a client. Earlier releases ignore it.
const PATH_MTU: u8 = 2;
/// Contains reservations. Earlier releases ignore it.
const RESERVATIONS: u8 = 3;
const RESERVATION_LEN: usize = 8 + 8 + 4;
const CLIENT_LEN: usize = 8 + 8 + WAY_LEN;
/// Fits a datagram that no path fragments.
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
        let (gateway, Datagram { shim, origin, .. }, _) = split_addressed(rest)?;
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
        upper: u64,
        mtu: u16,
    },
    /// A packet for a client whose keys this router has.
    Relayed(Vec<u8>),
}

pub(super) fn parse(datagram: &[u8]) -> Option<PeerMessage> {
    match datagram {
        [VERSION, HELLO] => Some(PeerMessage::Hello),
        [VERSION, CLIENTS, clients @ ..] => {
            clients.chunks(CLIENT_LEN).map(ClientLocation::parse).collect::<Option<_>>().map(PeerMessage::Clients)
        }
        [VERSION, RESERVATIONS, all @ ..] => {
            all.chunks(RESERVATION_LEN).map(Reservation::parse).collect::<Option<_>>().map(PeerMessage::Reservations)
        }
        [VERSION, PATH_MTU, upper @ .., high, low] => {
            let upper = u64::from_be_bytes(upper.try_into().ok()?);
            Some(PeerMessage::PathMtu { upper, mtu: u16::from_be_bytes([*high, *low]) })
        }
        _ => {
            let relayed = Datagram::parse(datagram).ok().filter(|relayed| relayed.shim.kind == ShimKind::Return)?;
            Some(PeerMessage::Relayed(relayed.payload.to_vec()))
        }
    }
}

pub(super) fn path_mtu(upper: u64, mtu: u16) -> Vec<u8> {
    [&[VERSION, PATH_MTU][..], &upper.to_be_bytes(), &mtu.to_be_bytes()].concat()
}

pub(super) fn reservation_datagrams(reservations: &[Reservation]) -> impl Iterator<Item = Vec<u8>> {
    reservations.chunks(MAX_CLIENTS).map(|reservations| {
        let mut datagram = vec![VERSION, RESERVATIONS];
        reservations.iter().for_each(|reservation| reservation.emit(&mut datagram));
        datagram
    })
}

pub(super) fn datagrams(own: SocketAddrV4, clients: &[ClientLocation]) -> impl Iterator<Item = Vec<u8>> + '_ {
    clients.chunks(MAX_CLIENTS).map(move |clients| {
        let mut datagram = vec![VERSION, CLIENTS];
        for client in clients {
            ClientLocation { way: relay::for_peers(own, client.way), ..*client }.emit(&mut datagram);
        }
        datagram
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
        let reservations = reservation_datagrams(&reserved).next().unwrap();
        assert_eq!(parse(&reservations), Some(PeerMessage::Reservations(reserved)));
        assert_eq!(parse(&[VERSION, HELLO]), Some(PeerMessage::Hello));
        let report = path_mtu(0x2001_0db8_0007_0009, 1420);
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
