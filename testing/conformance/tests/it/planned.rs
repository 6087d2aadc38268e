//! The gateway's own paths: the entries of a controller's plan, and a frame for each path.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use dmux_conformance::program::Program;
use dmux_conformance::target::{CPU_PORT, Frame};
use dmux_controller_core::groups::{Count, Flow, Share, Shares};
use dmux_controller_core::internal::Ipv6Route;
use dmux_controller_core::mac_table::LanMac;
use dmux_controller_core::model::filters::Service;
use dmux_controller_core::model::{
    AccessLink, Admission, Claim, Command, Destination, Endpoint, Gateway, Group, GroupAddress, GroupPolicy, LeaseKind,
    Level, LinkKey, Metanet, Model, Policy, Registration, RegistrationKey,
};
use dmux_controller_core::plan::{Entry, Planner, SiteConfig, TrafficClasses, plan};
use dmux_controller_core::selection::{LocalState, Selection};
use dmux_p4rt::p4::v1::TableEntry;
use dmux_tables::{AccessLinkIndex, Dscp, PortId, VlanId};
use dmux_wire::arp::ArpOperation;
use dmux_wire::frame::{Datagram, udp_frame};
use dmux_wire::internal::{DropReason, Ipv6Prefix, twin};
use dmux_wire::{
    Arp, DMUX_PORT, Ethernet, GatewayId, Ipv4, MacAddr, Origin, Probe, ProbeType, ProtocolId, ProviderId, PuntReason,
    ServiceIndex, Shim, ShimKind, Substrate, Vlan, ethernet, ipv4,
};

const SITE: &str = r#"
ports = [
    { number = 1, role = "wan", mac = "02:00:00:00:01:01" },
    { number = 2, role = "wan", mac = "02:00:00:00:01:01" },
    { number = 3, role = "access", mac = "02:00:00:00:01:01" },
    { number = 4, role = "access", mac = "02:00:00:00:01:01" },
]
next_hops.clients = { port = 1, mac = "02:00:00:00:ff:01", mtu = 1500 }
next_hops.routers = { port = 2, mac = "02:00:00:00:ff:02", mtu = 1300 }
routes = [{ prefix = "0.0.0.0/0", next_hops = ["clients"] }, { prefix = "10.1.0.0/16", next_hops = ["routers"] }]
access_links = [{ name = "lan", ports = [3, 4], provisioned_vid = 100, multipoint_vid = 200, pcp = 5, queue = QUEUE }]
"#;
pub const CLIENTS: u16 = 1;
pub const ROUTERS: u16 = 2;
pub const LAN: u16 = 3;
pub const OTHER_LAN: u16 = 4;
const OWN_MAC: MacAddr = MacAddr([2, 0, 0, 0, 1, 1]);
const HOST_MAC: MacAddr = MacAddr([2, 0, 0, 0, 9, 9]);
const NEIGHBOUR_MAC: MacAddr = MacAddr([2, 0, 0, 0, 9, 10]);
const OWN: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), DMUX_PORT);
const PEER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 2), DMUX_PORT);
const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 1), DMUX_PORT);
const REGISTRATION: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 2), DMUX_PORT);
/// An anycast group, and the one that serves some of its clients.
const GROUPS: [&str; 2] = ["198.51.100.20:53/udp", "198.51.100.21:53/udp"];
/// A group with members at both gateways.
const SHARED: &str = "198.51.100.20:80/tcp";
/// Groups that need no flows: with members at the other gateway, and with direct members here.
const REMOTE: &str = "198.51.100.30:80/tcp";
const DIRECT: &str = "198.51.100.31:53/udp";
const EXPEDITED: u8 = 46;
const PROTOCOL: ProtocolId = ProtocolId(41);
/// Providers with one router, with three, and with two of which one drains.
const SINGLE: ProviderId = ProviderId(7);
const SEVERAL: ProviderId = ProviderId(8);
const DRAINING: ProviderId = ProviderId(9);
const PAYLOAD: &[u8] = b"a packet of a new protocol, long enough for a frame without padding";

/// Places in the frame of a UDP datagram, and of a probe.
pub const UDP_CHECKSUM: Range<usize> = 40..42;
const SENDING_TIME: Range<usize> = 58..64;
const REFLECTION_TIMES: Range<usize> = 64..76;

/// The result that a case is about.
#[derive(Debug, PartialEq)]
pub enum Fate {
    Sent(u16),
    Punted(PuntReason),
    Dropped(DropReason),
}

pub struct Case {
    pub name: String,
    pub frame: Frame,
    pub fate: Fate,
    /// The time stamps that the switch writes into a probe.
    pub stamps: Option<Range<usize>>,
}

fn client(n: u8) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, n), 5555)
}

fn router(n: u8) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(10, 1, 0, n), 4000)
}

pub fn v1model_program() -> Program {
    Program::load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../bmv2-configs/gateway")).unwrap()
}

/// The program for Tofino has no groups with flows. `queue` is that of metaframes.
pub fn entries(has_flows: bool, queue: u8) -> Vec<TableEntry> {
    let own = GatewayId(1);
    let mut commands = vec![Command::RaiseLevel { level: Level::NEWEST }];
    for (id, address) in [(1, OWN), (2, PEER)] {
        let gateway = Gateway {
            id: GatewayId(id),
            name: format!("g{id}"),
            unicast: *address.ip(),
            api: String::new(),
            node: id.into(),
        };
        commands.push(Command::PutGateway { at: 0, gateway });
    }
    for (n, provider) in (1..).zip([SINGLE, SEVERAL, SEVERAL, SEVERAL, DRAINING, DRAINING]) {
        let registration = Registration {
            key: RegistrationKey { protocol: PROTOCOL, router: router(n) },
            provider,
            weight: 1,
            gateway: own,
            public_key: [0; 32],
            sequence: 1,
            name: String::new(),
            registered_at: 0,
            not_after: 0,
            draining: None,
            chain: Vec::new(),
        };
        commands.push(Command::Register { at: 0, registration });
    }
    let link = LinkKey { gateway: own, name: "lan".into() };
    let metanet = Destination { protocol: PROTOCOL, provider: SINGLE };
    let endpoint = Endpoint { port: LAN, mac: HOST_MAC };
    commands.push(Command::PutAccessLink { at: 0, link: AccessLink::new(link.clone(), 1_000_000_000) });
    commands.push(Command::PutMetanet {
        at: 0,
        metanet: Metanet { multipoint: true, ..Metanet::new(metanet, "ipv6", Admission::ByOperator) },
    });
    let lease = LeaseKind::Long;
    let claim =
        Claim { link, endpoint, metanet, rate: 1_000_000, lease, request: 1, by_operator: true, chain: Vec::new() };
    commands.push(Command::ClaimMetalink { at: 0, claim });
    let station = |mac| LanMac { link: AccessLinkIndex(1), vid: VlanId::new(0).unwrap(), mac };
    let stations = [(station(HOST_MAC), PortId::of::<LAN>()), (station(NEIGHBOUR_MAC), PortId::of::<OTHER_LAN>())];
    let mut local = LocalState { stations: Arc::new(stations.into()), ..LocalState::new(own) };
    let [remote, direct]: [GroupAddress; 2] = [REMOTE, DIRECT].map(|address| address.parse().unwrap());
    for address in [remote, direct] {
        let policy = GroupPolicy { by: Policy::Weighted, affinity: true, ..GroupPolicy::default() };
        commands.push(Command::PutGroup { at: 0, group: Group { address, name: "tunnelled".into(), policy } });
    }
    let shares: Shares =
        (11..15).map(|n| (SocketAddrV4::new(*router(n).ip(), 53), Share { direct: true, ..Share::EQUAL })).collect();
    let elsewhere = [remote, direct].map(|group| (group, [(GatewayId(2), Count::of(&shares))].into()));
    local = LocalState {
        elsewhere: Arc::new(elsewhere.into()),
        members: Arc::new([(direct, shares)].into()),
        proxies: true,
        choices: true,
        ..local
    };
    if has_flows {
        let [group, to]: [GroupAddress; 2] = GROUPS.map(|address| address.parse().unwrap());
        let shared = SHARED.parse().unwrap();
        Arc::make_mut(&mut local.elsewhere)
            .insert(shared, [(GatewayId(2), Count::of(&[(router(8), Share::EQUAL)].into()))].into());
        for address in [group, to, shared] {
            commands.push(Command::PutGroup {
                at: 0,
                group: Group { address, name: "dns".into(), policy: GroupPolicy::default() },
            });
        }
        commands.push(Command::PutScope { at: 0, group, clients: "203.0.113.2/32".parse().unwrap(), to });
        let members = [(group, 7), (to, 8), (shared, 7)].map(|(group, n)| (group, [(router(n), Share::EQUAL)].into()));
        Arc::make_mut(&mut local.members).extend(members);
        local.scopes = true;
        commands.extend([
            Command::SetIpv6Prefix { at: 0, prefix: "2001:db8::/48".parse().ok() },
            Command::SetIpv6Scope { at: 0, group, clients: "2001:db8:c::2/128".parse().unwrap(), to: Some(to) },
        ]);
        for (group, address) in [(group, "2001:db8::20"), (direct, "2001:db8::31")] {
            commands.push(Command::SetIpv6Address { at: 0, twin: *group.address.ip(), address: address.parse().ok() });
        }
        commands.push(Command::SetLastPort { at: 0, group, last_port: 60 });
        for (service, clients, is_allowed) in [
            (Service::Protocol(PROTOCOL), "203.0.113.0/24", true),
            (Service::Group(group), "203.0.113.99/32", false),
            (Service::Protocol(PROTOCOL), "::/0", true),
            (Service::Group(group), "2001:db8:c::99/128", false),
        ] {
            commands.push(Command::SetFilter {
                at: 0,
                service,
                clients: clients.parse().unwrap(),
                is_allowed: Some(is_allowed),
            });
        }
    }

    let mut model = Model::new();
    let apply =
        |model: &mut Model, command| assert_eq!(model.apply_command(model.applied() + 1, &command).refusal(), None);
    commands.into_iter().for_each(|command| apply(&mut model, command));
    let site = SiteConfig::parse(&SITE.replace("QUEUE", &queue.to_string())).unwrap();
    // A router drains from the buckets that it had before.
    let (_, before) = plan(&model, &local, &site, &Selection::default());
    let key = RegistrationKey { protocol: PROTOCOL, router: router(5) };
    apply(&mut model, Command::Drain { at: 1, key, draining: true });
    let elsewhere = std::mem::take(&mut local.elsewhere);
    let mut planner = Planner::new(site, &model, local, &before);
    if has_flows {
        planner.enable_second_chance();
        planner.enable_filters(&model);
        let routes =
            (0..8).map(|share| Ipv6Route { prefix: Ipv6Prefix::ALL, share, port: CLIENTS, mac: HOST_MAC, mtu: 1500 });
        planner.set_ipv6(&model, Vec::new(), routes.collect());
    }
    planner.update_members_elsewhere(&model, Arc::unwrap_or_clone(elsewhere));
    planner.set_traffic_classes(&model, TrafficClasses { metalink_dscp: Dscp::new(EXPEDITED), has_port_rates: false });
    let mut all: Vec<_> = planner.plan().table_entries().values().cloned().collect();
    all.sort_by_key(Entry::stage);
    all.iter().map(Entry::encode).collect()
}

fn datagram(from: SocketAddrV4, to: SocketAddrV4, shim: Shim, origin: Option<Origin>, payload: &[u8]) -> Vec<u8> {
    udp_frame(HOST_MAC, OWN_MAC, from, to, &Datagram { shim, origin, payload }.to_vec()).unwrap()
}

fn ethernet_frame(vlan: Option<Vlan>, ether_type: u16, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    Ethernet { dst: OWN_MAC, src: HOST_MAC, vlan, ether_type }.emit(&mut frame);
    frame.extend(payload);
    frame
}

fn metaframe(vid: Option<u16>, mli: u32) -> Vec<u8> {
    let mut payload = Vec::new();
    Substrate::new(mli).emit(&mut payload);
    payload.extend(PAYLOAD);
    ethernet_frame(vid.map(|vid| Vlan { pcp: 0, dei: false, vid }), ethernet::SUBSTRATE, &payload)
}

fn probe(from: SocketAddrV4, to: SocketAddrV4, probe_type: ProbeType) -> Vec<u8> {
    let mut payload = Vec::new();
    Probe { probe_type, ..Probe::request(GatewayId(2), 77) }.emit(&mut payload);
    datagram(from, to, Shim::of_no_protocol(ShimKind::Probe), None, &payload)
}

pub fn cases() -> Vec<Case> {
    use Fate::{Dropped, Punted, Sent};

    let data = |n, provider, payload| {
        datagram(client(n), SERVICE, Shim::new(ShimKind::Data, PROTOCOL, provider), None, payload)
    };
    let back =
        |n, origin| datagram(router(n), OWN, Shim::new(ShimKind::Return, PROTOCOL, SINGLE), Some(origin), PAYLOAD);
    let of_client = Origin::Client { address: *client(1).ip(), port: 5555, service: ServiceIndex(1) };
    let of_metalink = Origin::Metalink { mli: 1, gateway: GatewayId(1) };
    let control = datagram(router(1), REGISTRATION, Shim::of_no_protocol(ShimKind::Control), None, PAYLOAD);
    let packet = |header: Ipv4, payload: &[u8]| ethernet_frame(None, ethernet::IPV4, &header.packet(payload).unwrap());
    let transit = Ipv4::new(*client(1).ip(), *router(9).ip(), 253);
    let ping = [&[8, 0, 0xf7, 0xfd, 0, 1, 0, 1][..], &[0; 40]].concat();
    let arp = |operation| {
        let arp =
            Arp { operation, sender_mac: HOST_MAC, sender: *client(1).ip(), target_mac: OWN_MAC, target: *OWN.ip() };
        let mut frame = arp.frame();
        frame.resize(60, 0);
        frame
    };
    let mut without_checksum = data(1, SINGLE, PAYLOAD);
    without_checksum[UDP_CHECKSUM].fill(0);
    let packet_out = |port: u8, submit: u8, frame: Vec<u8>| [vec![0, port, submit, 0], frame].concat();

    let mut bridged = packet(transit, PAYLOAD);
    bridged[..6].copy_from_slice(&NEIGHBOUR_MAC.0);

    let mut for_neighbour = arp(ArpOperation::Request);
    for_neighbour[..6].copy_from_slice(&NEIGHBOUR_MAC.0);
    for_neighbour[38..42].copy_from_slice(&client(2).ip().octets());
    let expedited = packet(Ipv4 { tos: EXPEDITED << 2 | 1, ..transit }, PAYLOAD);

    let simple = [
        ("ARP between hosts", LAN, for_neighbour, Sent(OTHER_LAN)),
        ("claimed DSCP", LAN, expedited.clone(), Sent(ROUTERS)),
        ("DSCP in transit", CLIENTS, expedited, Sent(ROUTERS)),
        ("VLAN 0", CLIENTS, priority_tagged(&data(1, SINGLE, PAYLOAD)), Sent(ROUTERS)),
        ("ARP request with VLAN 0", CLIENTS, priority_tagged(&arp(ArpOperation::Request)), Sent(CLIENTS)),
        ("metaframe out, from VLAN 0", ROUTERS, priority_tagged(&back(1, of_metalink)), Sent(LAN)),
        ("LAN traffic", LAN, bridged, Sent(OTHER_LAN)),
        ("client to router", CLIENTS, data(1, SINGLE, PAYLOAD), Sent(ROUTERS)),
        ("without UDP checksum", CLIENTS, without_checksum, Sent(ROUTERS)),
        ("longest packet", CLIENTS, data(1, SINGLE, &[7; 1256]), Sent(ROUTERS)),
        ("router to client", ROUTERS, back(1, of_client), Sent(CLIENTS)),
        ("unregistered router", ROUTERS, back(9, of_client), Dropped(DropReason::UnregisteredReturner)),
        ("metaframe in", LAN, metaframe(Some(100), 1), Sent(ROUTERS)),
        ("metaframe out", ROUTERS, back(1, of_metalink), Sent(LAN)),
        ("unknown metalink", LAN, metaframe(Some(100), 2), Dropped(DropReason::UnknownMetalink)),
        ("discovery", LAN, metaframe(None, 0), Punted(PuntReason::Discovery)),
        ("endpoint's control message", LAN, metaframe(Some(100), 0xff_ffff), Punted(PuntReason::MetalinkControl)),
        ("router's control message", ROUTERS, control, Punted(PuntReason::Control)),
        ("probe reply", CLIENTS, probe(PEER, OWN, ProbeType::Reply), Punted(PuntReason::ProbeReply)),
        ("stranger's probe", CLIENTS, probe(client(1), OWN, ProbeType::Request), Dropped(DropReason::UnknownProber)),
        ("ARP request", CLIENTS, arp(ArpOperation::Request), Sent(CLIENTS)),
        ("ARP reply", CLIENTS, arp(ArpOperation::Reply), Punted(PuntReason::ArpReply)),
        ("ping", CLIENTS, packet(Ipv4::new(*client(1).ip(), *OWN.ip(), ipv4::ICMP), &ping), Sent(CLIENTS)),
        (
            "spoofed source",
            CLIENTS,
            packet(Ipv4 { src: *OWN.ip(), ..transit }, PAYLOAD),
            Dropped(DropReason::SpoofedSource),
        ),
        ("transit", CLIENTS, packet(transit, PAYLOAD), Sent(ROUTERS)),
        ("TTL expired", CLIENTS, packet(Ipv4 { ttl: 1, ..transit }, PAYLOAD), Punted(PuntReason::TtlExpired)),
        ("too big", CLIENTS, data(1, SINGLE, &[7; 1257]), Punted(PuntReason::TooBig)),
        ("no router", CLIENTS, data(1, ProviderId(99), PAYLOAD), Punted(PuntReason::NoRoute)),
        ("packet-out to a port", CPU_PORT, packet_out(3, 0, arp(ArpOperation::Reply)), Sent(LAN)),
        ("routed packet-out", CPU_PORT, packet_out(0, 1, packet(transit, PAYLOAD)), Sent(ROUTERS)),
        ("packet-out as received", CPU_PORT, packet_out(0, 2, data(1, SINGLE, PAYLOAD)), Sent(ROUTERS)),
    ];
    let case = |name: &str, port, frame, fate| Case { name: name.to_owned(), frame: (port, frame), fate, stamps: None };
    let mut all: Vec<_> = simple.into_iter().map(|(name, port, frame, fate)| case(name, port, frame, fate)).collect();
    let reflected = case("reflected probe", CLIENTS, probe(PEER, OWN, ProbeType::Request), Sent(CLIENTS));
    let own = case("own probe", CPU_PORT, packet_out(0, 1, probe(OWN, PEER, ProbeType::Request)), Sent(CLIENTS));
    all.extend([Case { stamps: Some(REFLECTION_TIMES), ..reflected }, Case { stamps: Some(SENDING_TIME), ..own }]);
    for (name, provider) in [("bucket", SEVERAL), ("any provider", ProviderId::ANY), ("draining", DRAINING)] {
        all.extend(
            (1..=8).map(|n| case(&format!("{name}, client {n}"), CLIENTS, data(n, provider, PAYLOAD), Sent(ROUTERS))),
        );
    }
    all.extend(group_cases().into_iter().map(|(name, frame, fate)| case(&name, CLIENTS, frame, fate)));
    all
}

fn priority_tagged(frame: &[u8]) -> Vec<u8> {
    [&frame[..12], &[0x81, 0, 0xa0, 0], &frame[12..]].concat()
}

/// The paths of an ingress proxy.
fn group_cases() -> Vec<(String, Vec<u8>, Fate)> {
    use Fate::{Dropped, Punted, Sent};

    let [remote, direct] = [REMOTE, DIRECT].map(|group| group.parse::<GroupAddress>().unwrap().address);
    let packet = |from: SocketAddrV4, to: SocketAddrV4, protocol, payload: &[u8]| {
        Ipv4::new(*from.ip(), *to.ip(), protocol).packet(payload).unwrap()
    };
    let syn = |from: SocketAddrV4, to: SocketAddrV4, length| {
        let header = [from.port(), to.port(), 0, 0, 0, 0, 0x5002, 0, 0, 0].map(u16::to_be_bytes).concat();
        packet(from, to, 6, &[header, vec![7; length]].concat())
    };
    let udp = |n| udp_frame(HOST_MAC, OWN_MAC, client(n), direct, PAYLOAD).unwrap()[14..].to_vec();
    let too_big =
        |to, quoted: Vec<u8>| packet(router(9), to, ipv4::ICMP, &[&[3, 4, 0, 0, 0, 0, 5, 0], &quoted[..]].concat());
    let frame = |packet: Vec<u8>| ethernet_frame(None, ethernet::IPV4, &packet);

    let named = [
        ("to another gateway", frame(syn(client(1), remote, 1440)), Sent(CLIENTS)),
        ("to another gateway, from VLAN 0", priority_tagged(&frame(syn(client(1), remote, 40))), Sent(CLIENTS)),
        ("too big for the tunnel", frame(syn(client(1), remote, 1441)), Punted(PuntReason::TooBig)),
        ("error about an answer", frame(too_big(remote, syn(remote, client(1), 40))), Sent(CLIENTS)),
        ("error about a tunnel", frame(too_big(OWN, packet(OWN, PEER, 4, &udp(1)))), Punted(PuntReason::TooBig)),
        ("tunnelled twice", frame(packet(PEER, OWN, 4, &syn(client(2), remote, 40))), Dropped(DropReason::NoService)),
        ("stranger's tunnel", frame(packet(client(9), OWN, 4, &udp(1))), Dropped(DropReason::NoService)),
    ];
    let mut all: Vec<_> = named.into_iter().map(|(name, frame, fate)| (name.to_owned(), frame, fate)).collect();
    for n in 1..=6 {
        all.push((format!("direct member, client {n}"), frame(udp(n)), Sent(ROUTERS)));
        all.push((
            format!("direct member, tunnelled client {n}"),
            frame(packet(PEER, OWN, 4, &udp(10 + n))),
            Sent(ROUTERS),
        ));
    }
    all
}

/// Frames for the tables that the cases do not reach: those of anycast groups, and of shared MLIs.
pub fn further_frames() -> Vec<Frame> {
    let group = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 20), 53);
    let udp = |from, to| udp_frame(HOST_MAC, OWN_MAC, from, to, PAYLOAD).unwrap();
    let tunnelled = Ipv4::new(*PEER.ip(), *OWN.ip(), 4).packet(&udp(client(3), group)[14..]).unwrap();
    let ack = [5555, 80, 0, 0, 0, 0, 0x5010, 0, 0, 0, 0, 0, 0].map(u16::to_be_bytes).concat();
    let unknown_connection = Ipv4::new(*client(1).ip(), *group.ip(), 6).packet(&ack).unwrap();
    vec![
        (CLIENTS, udp(client(1), group)),
        (CLIENTS, ethernet_frame(None, ethernet::IPV4, &unknown_connection)),
        (CLIENTS, udp(client(2), group)),
        (CLIENTS, udp(client(99), group)),
        (CLIENTS, udp(client(1), SocketAddrV4::new(*group.ip(), 59))),
        (CLIENTS, ethernet_frame(None, ethernet::IPV4, &tunnelled)),
        (ROUTERS, udp(router(7), SocketAddrV4::new(*OWN.ip(), 40_000))),
        (LAN, metaframe(Some(200), 0xff_fc00)),
    ]
}

/// Frames of IPv6 clients, and the answers to them.
pub fn ipv6_frames() -> Vec<Frame> {
    let [client, scoped, denied, service, group, direct] =
        ["c::1", "c::2", "c::99", ":1", ":20", ":31"].map(|end| format!("2001:db8:{end}").parse().unwrap());
    let udp = |from, to, [src_port, dst_port]: [u16; 2], payload: &[u8]| {
        dmux_wire::ipv6::udp_packet(from, to, dmux_wire::Udp { src_port, dst_port }, payload).unwrap()
    };
    let question = |from, to| udp(from, to, [5555, 53], PAYLOAD);
    let message = |next_header, head: [u8; 8], rest: &[u8]| {
        let mut packet = Vec::new();
        dmux_wire::Ipv6::new(client, group, next_header).emit(8 + rest.len(), &mut packet).unwrap();
        [&packet, &head[..], rest].concat()
    };
    let data = Datagram { shim: Shim::new(ShimKind::Data, PROTOCOL, SINGLE), origin: None, payload: PAYLOAD }.to_vec();
    let packets = [
        question(client, group),
        question(scoped, group),
        question(denied, group),
        question(client, direct),
        udp(client, service, [5555, DMUX_PORT], &data),
        message(6, [21, 179, 0, 80, 0, 0, 0, 0], &[0, 0, 0, 0, 0x50, 2, 0, 0, 0, 0, 0, 0]),
        message(44, [17, 0, 0, 1, 0, 0, 0, 9], &udp(client, group, [5555, 53], &[7; 800])[40..]),
        message(58, [2, 0, 0, 0, 0, 0, 5, 0], &udp(group, client, [53, 5555], PAYLOAD)),
        message(58, [128, 0, 0, 0, 0, 0, 0, 0], PAYLOAD),
    ];

    let flow =
        Flow { client: SocketAddrV4::new(twin::group_client(client.into()), 5555), group: GROUPS[0].parse().unwrap() };
    let cell = SocketAddrV4::new(*OWN.ip(), flow.cells(0).next().unwrap() as u16);
    let to_gateway = |from: SocketAddrV4, protocol, payload: &[u8]| {
        ethernet_frame(None, ethernet::IPV4, &Ipv4::new(*from.ip(), *OWN.ip(), protocol).packet(payload).unwrap())
    };
    let origin = Origin::Client { address: twin::tunnel_client(client.into()), port: 5555, service: ServiceIndex(1) };
    let inside = [
        udp_frame(HOST_MAC, OWN_MAC, router(7), cell, PAYLOAD).unwrap(),
        to_gateway(
            router(9),
            ipv4::ICMP,
            &[&[11, 0, 0, 0, 0, 0, 0, 0], &udp_frame(HOST_MAC, OWN_MAC, cell, router(7), PAYLOAD).unwrap()[14..]]
                .concat(),
        ),
        datagram(router(1), OWN, Shim::new(ShimKind::Return, PROTOCOL, SINGLE), Some(origin), PAYLOAD),
        to_gateway(PEER, twin::TUNNEL, &question(client, group)),
        to_gateway(router(11), twin::TUNNEL, &question(direct, client)),
    ];
    packets
        .map(|packet| ethernet_frame(None, 0x86dd, &packet))
        .into_iter()
        .chain(inside)
        .map(|frame| (CLIENTS, frame))
        .collect()
}
