use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use dmux_host_base::ecn::ECN_OPTION;
use dmux_host_base::ping::{Pings, ipv6_of};
use dmux_wire::checksum::Sum;
use dmux_wire::ipv6::{self, Echo, ICMPV6};
use dmux_wire::{Origin, ProtocolId, ProviderId, ServiceIndex, Shim, ShimKind, Udp};
use proptest::prelude::*;

use super::identification::{ROUTER, parameter_problem};
use super::when_to_identify::MAX_TEST_REQUESTS;
use super::*;
use crate::Delivery;
use crate::metalink::METALINK;

const PREFIX: &str = "2001:db8:7::/48";
const SERVER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 9);
const START: Duration = Duration::from_secs(1000);

fn hop() -> FirstHop {
    FirstHop::new(PREFIX.parse().unwrap(), 1456)
}

fn origin(port: u16) -> Origin {
    Origin::Client { address: Ipv4Addr::new(198, 18, 0, 1), port, service: ServiceIndex(1) }
}

/// A client's kernel behind an IPv4 address and port.
struct Host {
    link_local: Ipv6Addr,
    port: u16,
    address: Option<Ipv6Addr>,
}

impl Host {
    fn new(identifier: u64, port: u16) -> Self {
        let link_local = Ipv6Addr::from_bits(0xfe80 << 112 | u128::from(identifier));
        Self { link_local, port, address: None }
    }

    fn send(&self, hop: &mut FirstHop, now: Duration, packet: &[u8]) -> Verdict {
        let origin = origin(self.port);
        let shim = Shim::new(ShimKind::Forward, ProtocolId(41), ProviderId(7));
        hop.delivered(now, &Delivery { gateway: "192.0.2.1:51700".parse().unwrap(), shim, origin, packet })
    }

    fn solicitation(&self) -> Vec<u8> {
        self.solicitation_with(&[])
    }

    fn solicitation_with(&self, options: &[u8]) -> Vec<u8> {
        let routers = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
        let mut body = [&[133, 0, 0, 0, 0, 0, 0, 0], options].concat();
        let sum = Sum::default().pseudo_v6(self.link_local, routers, ICMPV6, body.len() as u32).bytes(&body).finish();
        body[2..4].copy_from_slice(&sum.to_be_bytes());

        let mut packet = Vec::new();
        Ipv6 { hop_limit: 255, ..Ipv6::new(self.link_local, routers, ICMPV6) }.emit(body.len(), &mut packet).unwrap();
        packet.extend(body);
        packet
    }

    fn solicit(&mut self, hop: &mut FirstHop, now: Duration) {
        let verdict = self.send(hop, now, &self.solicitation());
        assert!(!verdict.pass, "it is for the router");
        self.hear(&verdict.answer.expect("an advertisement"));
    }

    /// Handles an advertisement or an echo request. Returns the answer.
    fn hear(&mut self, packet: &[u8]) -> Option<Vec<u8>> {
        let (header, body) = Ipv6::parse(packet).unwrap();
        assert_eq!(header.src, ROUTER);
        if let Ok(echo) = Echo::parse(body, header.src, header.dst) {
            return Some(Echo { reply: true, ..echo }.packet(self.link_local, ROUTER).unwrap());
        }
        assert_eq!(body[0], 134);
        // Without the router's own address.
        for option in body[24..].chunks(32).filter(|option| option[3] & 0x40 != 0) {
            let mut address = [0; 16];
            address[..8].copy_from_slice(&option[16..24]);
            address[15] = 5;
            let address = Ipv6Addr::from(address);
            match option[4..8] {
                [0, 0, 0, 0] if self.address == Some(address) => self.address = None,
                [0, 0, 0, 0] => {}
                _ => self.address = Some(address),
            }
        }
        None
    }

    fn packet(&self) -> Vec<u8> {
        packet(self.address.expect("it has an address"), SERVER)
    }
}

fn packet(src: Ipv6Addr, dst: Ipv6Addr) -> Vec<u8> {
    ipv6::udp_packet(src, dst, Udp { src_port: 5000, dst_port: 53 }, &[0; 40]).unwrap()
}

fn passes(hop: &mut FirstHop, host: &Host, now: Duration) -> bool {
    host.send(hop, now, &host.packet()).pass
}

#[test]
fn the_tunnel_has_ecn_only_while_its_client_announces_that_it_passes_marks_on() {
    let mut hop = hop();
    let mut host = Host::new(0xa1, 1000);
    host.solicit(&mut hop, START);
    let mut capable = packet(SERVER, host.address.unwrap());
    Ecn::Ect0.set(&mut capable);
    assert_eq!(hop.outer_ecn(&capable), Ecn::NotEct);

    let advertisement = host.send(&mut hop, START, &host.solicitation_with(&ECN_OPTION)).answer.unwrap();
    assert!(advertisement.ends_with(&ECN_OPTION));
    assert_eq!(hop.outer_ecn(&capable), Ecn::Ect0);
    assert_eq!(hop.outer_ecn(&packet(SERVER, host.address.unwrap())), Ecn::NotEct);

    host.solicit(&mut hop, START);
    assert_eq!(hop.outer_ecn(&capable), Ecn::NotEct, "the host runs an earlier release again");
}

/// A metalink has no outer header that could carry the marks.
#[test]
fn a_client_is_told_to_stop_using_ecn_when_its_router_gets_a_metalink() {
    let mut hop = hop();
    let mut host = Host::new(0xa1, 1000);
    host.solicit(&mut hop, START);
    host.send(&mut hop, START, &host.solicitation_with(&ECN_OPTION));
    let shim = Shim::new(ShimKind::Forward, ProtocolId(41), ProviderId(7));
    let packet = host.packet();
    let over_metalink = Delivery { gateway: METALINK, shim, origin: origin(host.port), packet: &packet };

    let advertisement = hop.delivered(START, &over_metalink).answer.expect("an advertisement");

    assert!(!advertisement.ends_with(&ECN_OPTION));
    assert_eq!(hop.delivered(START, &over_metalink).answer, None, "it is told once");
}

#[test]
fn a_restarted_router_identifies_a_client_by_its_mtu_probe() {
    let probe = vec![0; 1400];
    let mut host = Host::new(0xa1, 1000);
    host.solicit(&mut hop(), START);
    let to_host = packet(SERVER, host.address.unwrap());
    let mut restarted = hop();

    let request = host.send(&mut restarted, START, &probe).answer.unwrap();
    assert_ne!(request, probe);
    let identity = host.hear(&request).expect("an identification request");
    host.send(&mut restarted, START, &identity);

    assert!(restarted.routed(&to_host).is_some());
    assert_eq!(host.send(&mut restarted, START, &probe).answer, Some(probe));
}

#[test]
fn a_host_gets_a_prefix_and_packets_go_both_ways() {
    let mut hop = hop();
    let mut hosts = [Host::new(0xa1, 1000), Host::new(0xa2, 1001)];
    for host in &mut hosts {
        host.solicit(&mut hop, START);
        assert_eq!(host.send(&mut hop, START, &host.packet()), Verdict { pass: true, ..Verdict::default() });
        let back = packet(SERVER, host.address.unwrap());
        let way = hop.routed(&back).unwrap();
        assert_eq!(way.gateway, "192.0.2.1:51700".parse().unwrap());
        let datagram = way.answer(&back);
        assert!(datagram.ends_with(&back) && datagram[0] & 0xf == ShimKind::Return as u8);
    }
    let subnet = |host: &Host| host.address.unwrap().segments()[..4].to_vec();
    assert_ne!(subnet(&hosts[0]), subnet(&hosts[1]));
    assert_eq!(hop.routed(&packet(SERVER, "2001:db8:7:ffff::1".parse().unwrap())), None);
    assert_eq!(hop.dropped(), Dropped { no_client: 1, ..Dropped::default() });
}

#[test]
fn a_host_keeps_its_address_wherever_it_is_and_after_a_restart_of_the_router() {
    let mut first = hop();
    let mut host = Host::new(0xb0b, 1000);
    host.solicit(&mut first, START);
    let address = host.address;
    host.port = 2000;
    host.solicit(&mut first, START);
    assert_eq!((host.address, first.clients.len()), (address, 1));

    // The router has restarted without the host's knowledge: its packets still pass, and answers reach it.
    let mut second = hop();
    let verdict = host.send(&mut second, START, &host.packet());
    assert!(verdict.pass);
    let told = host.hear(&verdict.answer.expect("the router requests its identity")).expect("and it answers");
    assert!(second.routed(&packet(SERVER, address.unwrap())).is_some());
    host.send(&mut second, START, &told);
    host.port = 3000;
    host.solicit(&mut second, START);
    assert_eq!((host.address, second.clients.len()), (address, 1));
}

#[test]
fn a_host_that_moves_before_its_identification_keeps_its_address() {
    let mut host = Host::new(0xb0b, 1000);
    host.solicit(&mut hop(), START);
    let address = host.address;
    let mut hop = hop();
    // The echo request is lost.
    assert!(passes(&mut hop, &host, START));
    host.port = 2000;
    let question = host.send(&mut hop, START, &host.packet()).answer.unwrap();
    let told = host.hear(&question).unwrap();
    host.hear(&host.send(&mut hop, START, &told).answer.unwrap());
    assert!(passes(&mut hop, &host, START));
    assert_eq!((host.address, hop.clients.len()), (address, 1));
}

#[test]
fn a_host_that_moves_before_its_identification_and_solicits_gets_its_address_back() {
    for solicits in [true, false] {
        let mut host = Host::new(0xb0b, 1000);
        host.solicit(&mut hop(), START);
        let (address, connection) = (host.address, host.packet());
        let mut hop = hop();
        // The echo request is lost.
        assert!(passes(&mut hop, &host, START));
        host.port = 2000;
        // Neither a solicitation nor the answer to a keepalive has the host's address.
        if solicits {
            host.solicit(&mut hop, START);
        } else {
            let answer = host.hear(&host.send(&mut hop, START, &[]).answer.unwrap()).unwrap();
            host.hear(&host.send(&mut hop, START, &answer).answer.unwrap());
        }
        let second = host.address.unwrap();
        assert_ne!(Some(second), address);

        let answer = host.hear(&host.send(&mut hop, START, &connection).answer.unwrap()).unwrap();
        let verdict = host.send(&mut hop, START, &answer);
        assert_eq!(verdict.released, [connection]);
        let advertisement = verdict.answer.unwrap();
        assert!(advertisement.windows(8).any(|bytes| bytes == &second.octets()[..8]), "the second one is withdrawn");
        host.hear(&advertisement);
        assert_eq!((host.address, hop.clients.len()), (address, 1));
        assert_eq!(hop.routed(&packet(SERVER, address.unwrap())).unwrap().origin, origin(2000));
    }
}

#[test]
fn a_restarted_router_assigns_no_address_twice() {
    let (mut host, thief) = (Host::new(0xb0b, 1000), Host::new(0xbad, 1001));
    host.solicit(&mut hop(), START);
    let mut hop = hop();
    let told =
        thief.send(&mut hop, START, &host.packet()).answer.and_then(|question| Host::new(0xbad, 0).hear(&question));
    thief.send(&mut hop, START, &told.unwrap());
    assert!(!thief.send(&mut hop, START, &host.packet()).pass);
    assert!(passes(&mut hop, &host, START));
}

#[test]
fn a_moved_host_must_identify_itself() {
    let mut hop = hop();
    let (mut host, mut thief) = (Host::new(1, 1000), Host::new(2, 1001));
    host.solicit(&mut hop, START);
    thief.solicit(&mut hop, START);
    // The attacker sends from the host's address, and must identify itself.
    let verdict = thief.send(&mut hop, START, &host.packet());
    assert!(!verdict.pass);
    let told = thief.hear(&verdict.answer.unwrap()).unwrap();
    assert_eq!(thief.send(&mut hop, START, &told).released, Vec::<Vec<u8>>::new());
    assert_eq!(hop.dropped().foreign, 1);
    assert!(!thief.send(&mut hop, START, &host.packet()).pass);
    assert!(passes(&mut hop, &host, START) && passes(&mut hop, &thief, START));

    // A NAT assigns another port to the host. No packet is lost, neither from the new port nor from the old one.
    host.port = 2000;
    let verdict = host.send(&mut hop, START, &host.packet());
    assert!(!verdict.pass);
    let told = host.hear(&verdict.answer.unwrap()).unwrap();
    assert_eq!(host.send(&mut hop, START, &told).released, [host.packet()]);
    assert!(passes(&mut hop, &host, START));
    host.port = 1000;
    assert!(passes(&mut hop, &host, START));
    assert_eq!(hop.routed(&packet(SERVER, host.address.unwrap())).unwrap().origin, origin(2000));
    assert!(!passes(&mut hop, &host, START + Duration::from_secs(3)));
}

#[test]
fn a_keepalive_from_another_port_updates_the_return_path() {
    let mut hop = hop();
    let mut host = Host::new(1, 1000);
    host.solicit(&mut hop, START);
    host.port = 2000;
    let question = host.send(&mut hop, START, &[]).answer.unwrap();
    let told = host.hear(&question).unwrap();
    host.send(&mut hop, START, &told);
    assert!(passes(&mut hop, &host, START));
    // Keepalives of a tunnel are empty; on a metalink, Ethernet pads them.
    for sign in [&[][..], &[0; 38]] {
        assert_eq!(host.send(&mut hop, START, sign), Verdict::default());
    }
    for length in [1200, 1456] {
        let probe = vec![0; length];
        assert_eq!(host.send(&mut hop, START, &probe).answer, Some(probe));
    }
}

#[test]
fn a_host_whose_kernel_ignores_pings_keeps_its_address_when_it_moves() {
    let mut hop = hop();
    let mut host = Host::new(1, 1000);
    host.solicit(&mut hop, START);
    host.port = 2000;
    let now = START + Duration::from_secs(1);
    assert!(host.hear(&host.send(&mut hop, START, &host.packet()).answer.unwrap()).is_some(), "a ping");
    let request = host.send(&mut hop, now, &host.packet()).answer.unwrap();
    let answer = parameter_problem(&request, host.link_local);
    assert_eq!(host.send(&mut hop, now, &answer).released, [host.packet(), host.packet()]);
    assert!(passes(&mut hop, &host, now));
}

#[test]
fn a_host_that_answers_no_request_moves_after_three_keepalives() {
    let mut hop = hop();
    let (mut host, mut other) = (Host::new(1, 1000), Host::new(2, 1001));
    host.solicit(&mut hop, START);
    other.solicit(&mut hop, START);
    // The other one answers when its first keepalive is tested.
    let request = other.send(&mut hop, START, &[]).answer.unwrap();
    let told = other.hear(&request).unwrap();
    other.send(&mut hop, START, &told);
    (host.port, other.port) = (2000, 2001);
    let after = |seconds| START + Duration::from_secs(seconds);
    assert!(!passes(&mut hop, &host, after(64)));
    assert!(passes(&mut hop, &host, after(65)));
    assert_eq!(hop.routed(&packet(SERVER, host.address.unwrap())).unwrap().origin, origin(2000));
    assert!(!passes(&mut hop, &other, after(899)), "it must identify itself");
    assert_eq!(hop.clients.len(), 2);
}

#[test]
fn requests_that_test_a_client_are_few() {
    let mut hop = hop();
    let mut host = Host::new(1, 1000);
    host.solicit(&mut hop, START);
    let requests = (0..10).filter(|_| host.send(&mut hop, START, &[]).answer.is_some()).count();
    assert_eq!(requests, usize::from(MAX_TEST_REQUESTS));
}

#[test]
fn two_machines_with_one_identity_are_reported_once_and_notified() {
    let mut hop = hop();
    let mut hosts = [1000, 2000].map(|port| Host::new(1, port));
    hosts.iter_mut().for_each(|host| host.solicit(&mut hop, START));
    let (mut notices, mut reports) = ([0, 0], Vec::new());
    for turn in 0..20 {
        let (now, host) = (START + Duration::from_secs(3) * (turn + 1), &mut hosts[turn as usize % 2]);
        let request = host.send(&mut hop, now, &host.packet()).answer.expect("the address has moved");
        let told = host.hear(&request).expect("it identifies itself");
        let advertisement = host.send(&mut hop, now, &told).answer.expect("an advertisement");
        notices[turn as usize % 2] += u32::from(advertisement.ends_with(&DUPLICATE_OPTION));
        reports.extend(hop.take_duplicates());
        assert!(turn >= 3 || reports.is_empty(), "a host may return to a network three times");
    }
    let [DuplicateClient { origins, .. }] = reports[..] else { panic!("{reports:?}") };
    assert_eq!(origins, [origin(2000), origin(1000)]);
    assert_eq!(notices, [8, 9]);
}

#[test]
fn the_router_answers_dmux_ping_from_its_own_address() {
    let mut hop = hop();
    let mut pings = Pings::new(ipv6_of(Ipv4Addr::new(198, 18, 0, 1)), 7);
    let request = pings.request(START).unwrap();
    let verdict = Host::new(1, 1000).send(&mut hop, START, &request);
    assert!(!verdict.pass);
    let reply = pings.reply(START, &verdict.answer.unwrap()).unwrap();
    assert_eq!(reply.router, hop.prefix.own());
    assert_eq!((hop.clients.len(), hop.dropped()), (0, Dropped::default()), "a ping makes no client");
}

#[test]
fn a_host_from_another_router_gets_a_new_prefix() {
    let mut there = FirstHop::new("2001:db8:8::/48".parse().unwrap(), 1456);
    let mut host = Host::new(1, 1000);
    host.solicit(&mut there, START);
    let before = host.address;
    let mut hop = hop();
    let verdict = host.send(&mut hop, START, &host.packet());
    assert!(!verdict.pass);
    let told = host.hear(&verdict.answer.unwrap()).unwrap();
    let advertisement = host.send(&mut hop, START, &told).answer.unwrap();
    assert_eq!(advertisement.windows(8).filter(|w| *w == &before.unwrap().octets()[..8]).count(), 1, "it ends");
    // The router's own prefix is advertised first.
    host.address = None;
    host.hear(&advertisement[..advertisement.len()]);
    assert!(passes(&mut hop, &host, START));
}

#[test]
fn routers_with_one_prefix_share_their_clients() {
    let (mut first, mut second) = (hop(), hop());
    let mut host = Host::new(0xb0b, 1000);
    host.solicit(&mut first, START);
    let [known] = first.news()[..] else { panic!("one client") };
    assert_eq!((first.everybody(), first.news()), (vec![known], vec![]));
    second.learn(START, &known);
    let back = packet(SERVER, host.address.unwrap());
    assert_eq!(second.routed(&back).unwrap().origin, origin(1000));
    assert_eq!((second.news(), second.everybody()), (vec![], vec![]), "no packets of the client arrived here");

    // From another origin the client reaches the second router, and identifies itself there.
    host.port = 2000;
    let question = host.send(&mut second, START, &host.packet()).answer.unwrap();
    let told = host.hear(&question).unwrap();
    assert_eq!(host.send(&mut second, START, &told).released, [host.packet()]);
    let [known] = second.news()[..] else { panic!("one client") };
    first.learn(START, &known);
    assert_eq!(first.routed(&back).unwrap().origin, origin(2000));
    assert_eq!((first.everybody().len(), second.everybody().len(), first.clients.len()), (0, 1, 1));
    // Addresses outside the prefix, and the router's own, belong to no client.
    for upper in [0x2001_0db8_0007_0000, 0x2001_0db8_0008_0001] {
        first.learn(START, &ClientLocation { upper, ..known });
    }
    assert_eq!(first.clients.len(), 1);
}

#[test]
fn prefixes_are_advertised_to_active_hosts_and_expire() {
    let mut hop = FirstHop::new("2001:db8::/63".parse().unwrap(), 1456);
    let (mut first, second) = (Host::new(1, 1000), Host::new(2, 1001));
    first.solicit(&mut hop, START);
    let mut told = 0;
    for minute in 1..=60 {
        let answer = first.send(&mut hop, START + Duration::from_secs(60 * minute), &[]).answer;
        told += usize::from(answer.is_some_and(|packet| packet[40] == 134));
    }
    assert_eq!(told, 30);
    // There is one subnet for clients, and it stays assigned while the first client is active.
    let last = START + Duration::from_secs(3600);
    let quarter = Duration::from_secs(900);
    assert_eq!(second.send(&mut hop, last + quarter / 2, &second.solicitation()), Verdict::default());
    assert_eq!(hop.dropped().no_room, 1);
    assert!(second.send(&mut hop, last + quarter, &second.solicitation()).answer.is_some());
    assert_eq!(hop.clients.len(), 1);
}

#[test]
fn invalid_packets_are_dropped_and_counted() {
    let mut hop = hop();
    let mut host = Host::new(1, 1000);
    host.solicit(&mut hop, START);
    let own = host.address.unwrap();
    let cut = &host.packet()[..50];
    for bad in [cut, &[0x45; 60], &[0x60]] {
        assert_eq!(host.send(&mut hop, START, bad), Verdict::default());
    }
    for dst in ["::1", "::", "ff0e::1", "fe80::9"] {
        assert_eq!(host.send(&mut hop, START, &packet(own, dst.parse().unwrap())), Verdict::default(), "{dst}");
    }
    for src in ["::1", "::", "ff02::1", "2001:db8:7::1"] {
        assert_eq!(host.send(&mut hop, START, &packet(src.parse().unwrap(), SERVER)), Verdict::default(), "{src}");
    }
    assert_eq!(hop.dropped(), Dropped { malformed: 3, unroutable: 4, foreign: 4, ..Dropped::default() });
}

#[test]
fn forged_sources_cause_no_amplification() {
    let mut hop = hop();
    let answers = (0..20_000).filter(|n| Host::new(1, *n).send(&mut hop, START, &[]).answer.is_some()).count();
    assert_eq!(answers, MAX_LONGER_ANSWERS as usize);
    let next = START + Duration::from_secs(1);
    assert!(Host::new(1, 1).send(&mut hop, next, &[]).answer.is_some());
}

#[test]
fn ten_thousand_hosts_have_a_prefix_each() {
    let mut hop = hop();
    let mut subnets = std::collections::HashSet::new();
    for n in 0..10_000_u16 {
        let mut host = Host::new(u64::from(n) + 1, n);
        host.solicit(&mut hop, START + Duration::from_millis(u64::from(n)));
        assert!(subnets.insert(host.address.unwrap()));
    }
    assert_eq!(hop.clients.len(), 10_000);
}

proptest! {
    #[test]
    fn no_packet_panics(start in 0usize..4, noise in prop::collection::vec(any::<u8>(), 0..120)) {
        let mut hop = hop();
        let host = Host::new(1, 1000);
        let starts = [Vec::new(), host.solicitation(), packet(SERVER, SERVER), packet(hop.prefix.own(), SERVER)];
        let packet = [&starts[start][..], &noise].concat();
        host.send(&mut hop, START, &packet);
        hop.routed(&packet);
    }
}
