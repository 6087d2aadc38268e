//! Ethernet, ARP and IPv4 of a host with one UDP user. Pure. For hosts without a kernel interface, as in labs.

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_wire::icmpv4::{Icmpv4Error, Icmpv4Message};
use dmux_wire::{Arp, Ethernet, Ipv4, MacAddr, WireError, arp::ArpOperation, ethernet, frame, ipv4};

/// Maximum number of addresses of a station.
pub const MAX_ADDRESSES: usize = 4096;

/// A host with one interface, on a link to its gateway.
#[derive(Debug, Clone)]
pub struct Station {
    mac: MacAddr,
    gateway_mac: MacAddr,
    first: Ipv4Addr,
    count: u32,
}

/// A parsed frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Incoming<'a> {
    /// A UDP datagram for one of its addresses.
    Datagram {
        from: SocketAddrV4,
        to: SocketAddrV4,
        /// UDP payload.
        payload: &'a [u8],
    },
    /// An ARP request; this frame answers it.
    Answer(Vec<u8>),
    /// A datagram from the station was not delivered (ICMP error).
    Undelivered {
        /// Sender of the ICMP error.
        by: Ipv4Addr,
        /// Source address and port of the datagram.
        from: SocketAddrV4,
        to: SocketAddrV4,
        error: Icmpv4Error,
    },
    /// Not for this station, or not understood.
    Ignored,
}

impl Station {
    /// A station with `count` consecutive addresses, at least one and at most [`MAX_ADDRESSES`].
    pub fn new(mac: MacAddr, gateway_mac: MacAddr, first: Ipv4Addr, count: usize) -> Self {
        let count = u32::try_from(count.clamp(1, MAX_ADDRESSES)).unwrap_or(1);
        Self { mac, gateway_mac, first, count }
    }

    /// The station's address number `n`, modulo the number of its addresses.
    pub fn address(&self, n: usize) -> Ipv4Addr {
        let n = u32::try_from(n % self.count as usize).unwrap_or(0);
        Ipv4Addr::from_bits(self.first.to_bits().wrapping_add(n))
    }

    /// Whether an address is the station's.
    pub fn has(&self, address: Ipv4Addr) -> bool {
        address.to_bits().wrapping_sub(self.first.to_bits()) < self.count
    }

    /// The frame that carries a datagram to the gateway.
    pub fn datagram(&self, from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) -> Result<Vec<u8>, WireError> {
        frame::udp_frame(self.mac, self.gateway_mac, from, to, payload)
    }

    /// Parses any frame.
    pub fn incoming<'a>(&self, frame: &'a [u8]) -> Incoming<'a> {
        let Ok((header, payload)) = Ethernet::parse(frame) else { return Incoming::Ignored };
        let is_to_station = header.dst == self.mac;
        match header.ether_type {
            ethernet::ARP if is_to_station || header.dst == MacAddr::BROADCAST => self.incoming_arp(payload),
            ethernet::IPV4 if is_to_station => self.incoming_ipv4(payload),
            _ => Incoming::Ignored,
        }
    }

    fn incoming_arp<'a>(&self, bytes: &[u8]) -> Incoming<'a> {
        let Ok(arp) = Arp::parse(bytes) else { return Incoming::Ignored };
        let asks_for_station = arp.operation == ArpOperation::Request && self.has(arp.target);
        if !asks_for_station || arp.sender_mac.is_multicast() {
            return Incoming::Ignored;
        }
        Incoming::Answer(arp.reply(self.mac).frame())
    }

    fn incoming_ipv4<'a>(&self, bytes: &'a [u8]) -> Incoming<'a> {
        let Ok(packet) = Ipv4::parse(bytes) else { return Incoming::Ignored };
        if !self.has(packet.header.dst) {
            return Incoming::Ignored;
        }
        if packet.header.protocol == ipv4::ICMP && !packet.header.is_fragment() {
            return self.undelivered(packet.header.src, packet.payload).unwrap_or(Incoming::Ignored);
        }

        match frame::parse_udp_packet(bytes) {
            Ok((_, from, to, payload)) => Incoming::Datagram { from, to, payload },
            Err(_) => Incoming::Ignored,
        }
    }

    /// `None` unless the message is an error that quotes a datagram of the station.
    fn undelivered<'a>(&self, by: Ipv4Addr, icmp: &[u8]) -> Option<Incoming<'a>> {
        let message = Icmpv4Message::parse(icmp).ok()?;
        let (quoted, _) = Ipv4::parse_header(message.quoted).ok()?;
        if quoted.header.protocol != ipv4::UDP || !self.has(quoted.header.src) {
            return None;
        }

        // The quotation may end after the two ports.
        let (source_port, rest) = quoted.payload.split_first_chunk()?;
        let from = SocketAddrV4::new(quoted.header.src, u16::from_be_bytes(*source_port));
        let to = SocketAddrV4::new(quoted.header.dst, u16::from_be_bytes(*rest.first_chunk()?));
        Some(Incoming::Undelivered { by, from, to, error: message.error })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dmux_wire::icmpv4;
    use proptest::prelude::*;

    const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 9]);
    const GATEWAY: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
    const FIRST: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 96);
    const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 1), 51700);

    fn station() -> Station {
        Station::new(MAC, GATEWAY, FIRST, 32)
    }

    #[test]
    fn a_station_has_consecutive_addresses() {
        let station = station();
        assert!(station.has(FIRST) && station.has(Ipv4Addr::new(203, 0, 113, 127)));
        assert!(!station.has(Ipv4Addr::new(203, 0, 113, 95)) && !station.has(Ipv4Addr::new(203, 0, 113, 128)));
        assert_eq!(station.address(33), Ipv4Addr::new(203, 0, 113, 97));
    }

    #[test]
    fn only_datagrams_for_its_addresses_are_accepted() {
        let station = station();
        let own = SocketAddrV4::new(station.address(5), 40000);
        let frame = frame::udp_frame(GATEWAY, MAC, SERVICE, own, b"hello").unwrap();
        assert_eq!(station.incoming(&frame), Incoming::Datagram { from: SERVICE, to: own, payload: b"hello" });
        let other_mac = frame::udp_frame(GATEWAY, GATEWAY, SERVICE, own, b"hello").unwrap();
        assert_eq!(station.incoming(&other_mac), Incoming::Ignored);
        let other_ip = frame::udp_frame(GATEWAY, MAC, SERVICE, SERVICE, b"hello").unwrap();
        assert_eq!(station.incoming(&other_ip), Incoming::Ignored);
    }

    #[test]
    fn it_answers_arp_for_its_addresses_only() {
        let station = station();
        let gateway_ip = Ipv4Addr::new(192, 0, 2, 1);
        let question = Arp::request(GATEWAY, gateway_ip, station.address(1));
        let Incoming::Answer(answer) = station.incoming(&question.frame()) else { panic!("an answer") };
        let (header, payload) = Ethernet::parse(&answer).unwrap();
        assert_eq!(header.dst, GATEWAY);
        assert_eq!(Arp::parse(payload), Ok(question.reply(MAC)));
        assert_eq!(station.incoming(&answer), Incoming::Ignored, "answers are not questions");
        let other = Arp::request(GATEWAY, gateway_ip, Ipv4Addr::new(203, 0, 113, 1));
        assert_eq!(station.incoming(&other.frame()), Incoming::Ignored);
    }

    #[test]
    fn icmp_errors_about_its_datagrams_are_reported() {
        let station = station();
        let from = SocketAddrV4::new(station.address(2), 40000);
        let sent = station.datagram(from, SERVICE, &[0; 1400]).unwrap();
        let error = Icmpv4Error::FragmentationNeeded { mtu: 1392 };
        let by = Ipv4Addr::new(192, 0, 2, 1);
        let mut back = Vec::new();
        Ethernet { dst: MAC, src: GATEWAY, vlan: None, ether_type: ethernet::IPV4 }.emit(&mut back);
        back.extend(icmpv4::error(by, &sent[14..], error).unwrap());
        assert_eq!(station.incoming(&back), Incoming::Undelivered { by, from, to: SERVICE, error });
    }

    proptest! {
        #[test]
        fn no_frame_panics(start in 0usize..4, noise in prop::collection::vec(any::<u8>(), 0..120)) {
            const STARTS: [&[u8]; 4] = [
                &[],
                &[2, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 8, 0, 0x45],
                &[255, 255, 255, 255, 255, 255, 0, 0, 0, 0, 0, 0, 8, 6, 0, 1, 8, 0, 6, 4, 0, 1],
                &[2, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0x81, 0],
            ];
            station().incoming(&[STARTS[start], &noise].concat());
        }
    }
}
