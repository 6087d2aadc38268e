//! A network of two sites and a machine of each kind, for the tests of the core.

mod policy;
mod port_tests;
mod sites;
mod visitors;

use dmux_wire::internal::ip_packet::{IPV4_IN_IPV4, IPV6_IN_IPV4, is_ipv6};
use dmux_wire::internal::{Tcp, TcpSegment};
use dmux_wire::ipv4::{TCP, UDP};
use dmux_wire::{Ipv4, MacAddr};

use super::*;
use crate::batch::IpHeader;
use crate::map::{Peer, Ports, Site};

const BERLIN: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 1);
const PARIS: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 2);
const LAPTOP: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 3);
const ROUTER: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 4);
const OTHER_ROUTER: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 5);
const MEMBER: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 6);
const ENDPOINT: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 7);
const MACHINES: [Ipv4Addr; 7] = [BERLIN, PARIS, LAPTOP, ROUTER, OTHER_ROUTER, MEMBER, ENDPOINT];

const BERLIN_SWITCH: Ipv4Addr = Ipv4Addr::new(198, 19, 128, 1);
const PARIS_SWITCH: Ipv4Addr = Ipv4Addr::new(198, 19, 128, 2);

const SERVICE: &str = "198.51.100.1:51700";
const GROUP: &str = "198.51.100.3:80";
const GROUP_V6: &str = "[fd64::3]:80";
const VISITOR: &str = "192.0.2.9:5555";
const VISITOR_V6: &str = "[2001:db8:ffff::9]:5555";

/// The map of one machine.
fn map(own: Ipv4Addr) -> Map {
    let site = |machine, gateway| Site { machine, outer: None, gateway, has_one_address: true, is_drained: false };
    let groups = [TCP, UDP].map(|protocol| Ports { first: GROUP.parse().unwrap(), last: 81, protocol }).to_vec();
    let peer = |machine| Peer {
        is_client: machine == LAPTOP,
        is_router: [BERLIN, ROUTER, OTHER_ROUTER].contains(&machine),
        groups: if machine == MEMBER { groups.clone() } else { Vec::new() },
        ..Peer::default()
    };
    let known = if [BERLIN, PARIS].contains(&own) { MACHINES.to_vec() } else { vec![BERLIN, PARIS, own] };
    Map {
        own,
        prefix: "198.51.100.0/24".parse().unwrap(),
        service: Ipv4Addr::new(198, 51, 100, 1),
        registration: Ipv4Addr::new(198, 51, 100, 2),
        sites: vec![site(BERLIN, BERLIN_SWITCH), site(PARIS, PARIS_SWITCH)],
        peers: known.into_iter().map(|machine| (machine, peer(machine))).collect(),
        public_groups: groups.clone(),
        local: Some(Ipv4Addr::new(203, 0, 113, 1)),
        switch_mac: MacAddr::ZERO,
        ipv6: Some(("2001:db8:1::2".parse().unwrap(), "fd64::/64".parse().unwrap())),
        has_controller: true,
    }
}

/// A core with its clock.
struct Agent {
    core: Core,
    now: Duration,
}

impl Agent {
    /// The agent of a machine that uses berlin.
    fn of(own: Ipv4Addr) -> Self {
        let mut core = Core::new(map(own));
        core.sites.nearest = Some(BERLIN);
        Self { core, now: Duration::ZERO }
    }

    fn pass(&mut self, from: Hop, packet: &[u8]) -> Result<Hop, DropReason> {
        match self.core.on_packet(self.now, from, &Packet::parse(packet)?)? {
            Verdict::Forward(hop) => Ok(hop),
            other => panic!("{other:?}"),
        }
    }
}

fn at(machine: Ipv4Addr, port: u16) -> String {
    format!("{machine}:{port}")
}

fn udp(from: &str, to: &str) -> Vec<u8> {
    let mut packet = Vec::new();
    emit_datagram(from.parse().unwrap(), to.parse().unwrap(), &[0; SHIM_LEN], &mut packet).unwrap();
    packet
}

pub fn tcp(from: &str, to: &str, flags: u16) -> Vec<u8> {
    let from: SocketAddr = from.parse().unwrap();
    let to: SocketAddr = to.parse().unwrap();
    let header = Tcp { src_port: from.port(), dst_port: to.port(), flags, ..Tcp::default() };
    let segment = TcpSegment { header, options: &[], payload: &[] };

    let mut packet = Vec::new();
    IpHeader { source: from.ip(), destination: to.ip(), tos: 0 }.emit(TCP, segment.wire_len(), &mut packet).unwrap();
    segment.emit(from.ip(), to.ip(), &mut packet).unwrap();
    packet
}

/// The first packet of a flow, by UDP and by TCP.
fn openings(from: &str, to: &str) -> [Vec<u8>; 2] {
    [udp(from, to), tcp(from, to, Tcp::SYN)]
}

pub fn tunnel(from: Ipv4Addr, to: Ipv4Addr, packet: &[u8]) -> Vec<u8> {
    let protocol = if is_ipv6(packet) { IPV6_IN_IPV4 } else { IPV4_IN_IPV4 };
    Ipv4::new(from, to, protocol).packet(packet).unwrap()
}
