//! Path MTU discovery for tunnels to other gateways (RFC 1191), from ICMP errors about tunnelled packets. With the
//! known MTU, this gateway itself answers senders of larger packets.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::icmpv4::{Icmpv4Error, Icmpv4Message};
use dmux_wire::internal::twin;
use dmux_wire::{Ethernet, Ipv4, ipv4};

/// Time after the last error for which an MTU is kept. The path may have changed to a larger MTU by then.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// Lower bound, so that forged errors cannot reduce packets below the size that every host accepts (RFC 791).
const MIN_MTU: u16 = 576;
/// The IP protocol numbers of tunnels.
const IPV4_IN_IPV4: u8 = 4;
const IPV6_IN_IPV4: u8 = twin::TUNNEL;

/// Path MTU and expiry by gateway address.
#[derive(Debug, Default)]
pub struct PathMtus(BTreeMap<Ipv4Addr, PathMtu>);

#[derive(Debug)]
struct PathMtu {
    mtu: u16,
    expires: Duration,
}

impl PathMtus {
    /// Handles an ICMP error about a tunnel from `own`. Returns whether the frame is one.
    pub fn record(&mut self, now: Duration, frame: &[u8], own: Ipv4Addr) -> bool {
        let Some((to, mtu)) = about_tunnel(frame, own) else { return false };
        let mtu = mtu.max(MIN_MTU);
        let lowest = self.0.get(&to).map_or(mtu, |known| mtu.min(known.mtu));
        self.0.insert(to, PathMtu { mtu: lowest, expires: now + FORGET_AFTER });
        true
    }

    /// The known path MTUs by the other gateway's address, and when the next one expires.
    pub fn current(&mut self, now: Duration) -> (BTreeMap<Ipv4Addr, u16>, Option<Duration>) {
        self.0.retain(|_, path| path.expires > now);
        let mtus = self.0.iter().map(|(to, path)| (*to, path.mtu)).collect();
        (mtus, self.0.values().map(|path| path.expires).min())
    }
}

/// The far end of the tunnel and the reported MTU, if the frame is "fragmentation needed" about a tunnel from `own`.
fn about_tunnel(frame: &[u8], own: Ipv4Addr) -> Option<(Ipv4Addr, u16)> {
    let (_, packet) = Ethernet::parse(frame).ok()?;
    let packet = Ipv4::parse(packet).ok().filter(|packet| packet.header.protocol == ipv4::ICMP)?;
    let message = Icmpv4Message::parse(packet.payload).ok()?;
    let Icmpv4Error::FragmentationNeeded { mtu } = message.error else { return None };
    let (quoted, _) = Ipv4::parse_header(message.quoted).ok()?;
    let is_tunnel = [IPV4_IN_IPV4, IPV6_IN_IPV4].contains(&quoted.header.protocol);
    if is_tunnel && quoted.header.src == own { Some((quoted.header.dst, mtu)) } else { None }
}

#[cfg(test)]
mod tests {
    use dmux_wire::{MacAddr, icmpv4};

    use super::*;

    const OWN: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    const PEER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

    fn error_about(protocol: u8, mtu: u16) -> Vec<u8> {
        let packet = Ipv4::new(OWN, PEER, protocol).packet(&[0; 1400]).unwrap();
        let error = Icmpv4Error::FragmentationNeeded { mtu };
        let error = icmpv4::error([10, 0, 0, 9].into(), &packet, error).unwrap();
        let mut frame = Vec::new();
        Ethernet { dst: MacAddr::ZERO, src: MacAddr::ZERO, ether_type: 0x0800, vlan: None }.emit(&mut frame);
        [frame, error].concat()
    }

    #[test]
    fn the_lowest_path_mtu_is_used_until_it_expires() {
        let mut mtus = PathMtus::default();
        let now = Duration::from_secs(5);
        assert!(mtus.record(now, &error_about(IPV4_IN_IPV4, 1400), OWN));
        assert!(mtus.record(now, &error_about(IPV4_IN_IPV4, 1450), OWN));
        assert_eq!(mtus.current(now), ([(PEER, 1400)].into(), Some(now + FORGET_AFTER)));
        assert!(mtus.record(now, &error_about(IPV4_IN_IPV4, 0), OWN), "a router from before RFC 1191");
        assert_eq!(mtus.current(now).0, [(PEER, MIN_MTU)].into());
        assert_eq!(mtus.current(now + FORGET_AFTER), ([].into(), None));
        assert!(!mtus.record(now, &error_about(17, 1400), OWN), "about something else");
        assert!(!mtus.record(now, &error_about(IPV4_IN_IPV4, 1400), PEER), "about another host's packet");
    }
}
