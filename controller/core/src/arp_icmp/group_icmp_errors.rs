//! ICMP errors about the answers that members (backend servers) of anycast groups send to clients.
//!
//! Such an answer has the group's address as its source, so an error about it goes to that address. All gateways
//! announce it, so the error may arrive at one that does not have the flow. The controller there finds the group with
//! [`group_of_icmp_error`], and tunnels the error to the gateways with members ([`encapsulate`]).

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_wire::icmpv4::Icmpv4Message;
use dmux_wire::internal::twin;
use dmux_wire::{Ethernet, Ipv4, WireError, ipv4};

use super::Outgoing;
use crate::model::{GroupAddress, Transport};

/// The IP protocol numbers of tunnels.
const IPV4_IN_IPV4: u8 = 4;
const IPV6_IN_IPV4: u8 = twin::TUNNEL;

/// The group whose answer a frame's ICMP error refers to, if any.
pub fn group_of_icmp_error(frame: &[u8]) -> Option<GroupAddress> {
    let (_, packet) = Ethernet::parse(frame).ok()?;
    let packet = Ipv4::parse(packet).ok().filter(|packet| packet.header.protocol == ipv4::ICMP)?;
    let message = Icmpv4Message::parse(packet.payload).ok()?;

    // The error quotes the member's answer, whose source is the group's address and port.
    let (quoted, _) = Ipv4::parse_header(message.quoted).ok()?;
    if packet.header.dst != quoted.header.src {
        return None;
    }
    let transport = Transport::numbered(quoted.header.protocol)?;
    let source_port = u16::from_be_bytes(*quoted.payload.first_chunk()?);
    Some(GroupAddress { address: SocketAddrV4::new(quoted.header.src, source_port), transport })
}

/// Encapsulates the frame's packet in a tunnel from this gateway to another one.
pub fn encapsulate(frame: &[u8], own: Ipv4Addr, to: Ipv4Addr) -> Result<Outgoing, WireError> {
    let (_, packet) = Ethernet::parse(frame)?;
    let tunnelled = match super::icmpv6::packet(frame) {
        Some(ipv6) => Ipv4::new(own, to, IPV6_IN_IPV4).packet(ipv6)?,
        None => Ipv4::new(own, to, IPV4_IN_IPV4).packet(packet)?,
    };
    Ok(Outgoing::routed(&tunnelled))
}

#[cfg(test)]
mod tests {
    use dmux_wire::MacAddr;
    use dmux_wire::icmpv4::{self, Icmpv4Error};

    use super::*;

    #[test]
    fn an_error_about_an_answer_names_its_group() {
        let (group, client) = (Ipv4Addr::new(198, 51, 100, 20), Ipv4Addr::new(10, 0, 0, 1));
        let frame_about = |protocol, from| {
            let answer = Ipv4::new(from, client, protocol).packet(&[0, 80, 19, 137, 0, 8, 0, 0]).unwrap();
            let error = icmpv4::error([10, 0, 0, 9].into(), &answer, Icmpv4Error::TimeExceeded).unwrap();
            let mut frame = Vec::new();
            Ethernet { dst: MacAddr::ZERO, src: MacAddr::ZERO, ether_type: 0x0800, vlan: None }.emit(&mut frame);
            [frame, error].concat()
        };
        let frame = frame_about(6, group);
        assert_eq!(group_of_icmp_error(&frame).unwrap().to_string(), "198.51.100.20:80/tcp");
        assert_eq!(group_of_icmp_error(&frame_about(47, group)), None);
        let Outgoing { frame: sent, .. } = encapsulate(&frame, [192, 0, 2, 1].into(), [192, 0, 2, 2].into()).unwrap();
        let outer = Ipv4::parse(Ethernet::parse(&sent).unwrap().1).unwrap();
        assert_eq!((outer.header.protocol, outer.payload), (IPV4_IN_IPV4, Ethernet::parse(&frame).unwrap().1));
    }
}
