//! The measured gateway: its program, its entries, frames to send and the expected results.
//!
//! ```text
//!   client 198.18.x.y ── port 1 ── gateway 192.0.2.1, service 198.51.100.1 ── port 2 ── routers 203.0.113.z:port
//! ```

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;

use anyhow::{Context, Result};
use dmux_controller::config::MAX_FLOW_ADDRESSES;
use dmux_controller::groups::Cell;
use dmux_controller::model::{GroupAddress, Transport};
use dmux_lab::CPU_PORT;
use dmux_p4rt::P4Info;
use dmux_p4rt::p4::v1::TableEntry;
use dmux_tables::internal::ForwardingMethod::Translated;
use dmux_tables::internal::{
    AnyEntry, AnycastAddressAction, AnycastAddressKey, BucketAction, BucketKey, DemuxAction, DemuxKey, GroupAction,
    GroupBucketAction, GroupBucketKey, GroupKey, Ipv4RouteAction, Ipv4RouteKey, LocalServiceAction, LocalServiceKey,
    MemberAction, MemberKey, NexthopAction, NexthopIndex, NexthopKey, PortId, PortRole, PortRoleAction, PortRoleKey,
    Prefix, Priority, PuntAction, PuntKey, ReturnSourceAction, ReturnSourceKey, RouterAction, RouterIndex, RouterKey,
    ServiceSourceAction, ServiceSourceKey, SetId, SourceGuardAction, SourceGuardKey, Ternary,
};
use dmux_wire::frame::Datagram;
pub use dmux_wire::ipv4::TCP;
use dmux_wire::{
    DMUX_PORT, Ethernet, Ipv4, MacAddr, Origin, ProbeType, ProtocolId, ProviderId, PuntReason, ServiceIndex, Shim,
    ShimKind, Udp, ethernet, ipv4, udp,
};

/// Number of routers, and of registrations, on the forward path.
pub const ROUTERS: u32 = 10_000;
/// Port of the clients, and port of the routers.
pub const PORTS: [u16; 2] = [1, 2];

const PROTOCOL: ProtocolId = ProtocolId(41);
const SERVICE_INDEX: ServiceIndex = ServiceIndex(7);
const SERVICE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
/// An anycast group, for UDP and TCP.
pub const GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 20), 53);
/// Number of its members, which are the first routers' hosts.
const MEMBERS: u16 = 64;
const REGISTRATION: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);
const DMUX_PREFIX: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 0);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// First of the gateway's addresses for translated flows.
const FLOW_ADDRESSES: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 16);
pub const GATEWAY_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 0x10]);
pub const NEIGHBOUR_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 0x20]);
/// The set of routers for provider ANY.
const SET: SetId = SetId(1);
const MTU: u16 = 1500;
/// Number of addresses that the routers share, with different ports. More would exceed the documentation range.
const ROUTER_ADDRESSES: u32 = 250;
const FIRST_ROUTER_PORT: u16 = 4000;
/// First provider number of the routers (1 is ANY).
const FIRST_PROVIDER: u32 = 1000;

/// A compiled P4 program with its P4Info.
#[derive(Debug, Clone)]
pub struct Pipeline {
    /// The BMv2 JSON.
    pub json: Vec<u8>,
    /// The P4Info.
    pub info: P4Info,
}

impl Pipeline {
    /// Reads `prefix.json` and `prefix.p4info.txtpb`.
    pub fn load(prefix: &Path) -> Result<Self> {
        let file = |extension: &str| {
            let mut name = prefix.as_os_str().to_owned();
            name.push(extension);
            std::path::PathBuf::from(name)
        };
        let missing =
            |path: &Path| format!("{} cannot be read; --pipeline names the files without ending", path.display());
        let (json, info) = (file(".json"), file(".p4info.txtpb"));
        let text = std::fs::read_to_string(&info).with_context(|| missing(&info))?;
        let info = P4Info::from_text(&text).with_context(|| format!("{} is not a P4Info", info.display()))?;
        Ok(Self { json: std::fs::read(&json).with_context(|| missing(&json))?, info })
    }

    /// The gateway program with cells for the flows of 16 addresses.
    pub fn for_many_flows() -> Result<Self> {
        let program = dmux_controller::runtime::Pipeline::built_in_for(MAX_FLOW_ADDRESSES)?;
        Ok(Self { json: program.to_config().p4_device_config, info: program.p4info().clone() })
    }
}

/// A router's address and port, which is also the source of its answers.
pub fn router_address(router: u32) -> SocketAddrV4 {
    let host = u8::try_from(1 + router % ROUTER_ADDRESSES).unwrap_or(u8::MAX);
    let port = FIRST_ROUTER_PORT + u16::try_from(router / ROUTER_ADDRESSES).unwrap_or(u16::MAX - FIRST_ROUTER_PORT);
    SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, host), port)
}

/// An entry of the table `router`, as the section "table writes" uses it.
pub fn router_entry(router: u32) -> AnyEntry {
    let to = router_address(router % ROUTERS);
    let action = RouterAction::Tunnel { dst: *to.ip(), dst_port: to.port() };
    AnyEntry::from((RouterKey { router: RouterIndex(router) }, action))
}

/// All entries of the gateway, as its controller would install them: referenced entries first.
pub fn entries() -> Result<Vec<TableEntry>> {
    entries_with(1)
}

/// As [`entries`], with 1 or 16 addresses for translated flows.
pub fn entries_with(flow_addresses: u8) -> Result<Vec<TableEntry>> {
    let mut all: Vec<AnyEntry> = Vec::new();
    network(&mut all)?;
    services(&mut all);
    registrations(&mut all);
    group(&mut all, flow_addresses);
    all.sort_by_key(AnyEntry::stage);
    Ok(all.iter().map(AnyEntry::encode).collect())
}

/// Ports, next hops, routes, and invalid source addresses.
fn network(all: &mut Vec<AnyEntry>) -> Result<()> {
    let prefix = |address, len| Prefix::new(address, len).with_context(|| format!("{address}/{len} is not a prefix"));
    for port in PORTS {
        let at = PortId::new(port).context("no such port")?;
        let nexthop = NexthopKey { nexthop: NexthopIndex(port) };
        let hop = NexthopAction::SetNexthop { port: at, src_mac: GATEWAY_MAC, dst_mac: NEIGHBOUR_MAC, mtu: MTU };
        all.push((nexthop, hop).into());
        all.push((PortRoleKey { port: at }, PortRoleAction::SetRole { role: PortRole::Wan, mac: GATEWAY_MAC }).into());
    }
    let cpu = PortRoleKey { port: PortId::of::<CPU_PORT>() };
    all.push((cpu, PortRoleAction::SetRole { role: PortRole::Cpu, mac: MacAddr::ZERO }).into());

    let route = |address, len, action| {
        Ok::<AnyEntry, anyhow::Error>((Ipv4RouteKey { dst: prefix(address, len)? }, action).into())
    };
    let [clients, routers] = PORTS.map(|port| Ipv4RouteAction::Via { nexthop: NexthopIndex(port) });
    all.push(route(Ipv4Addr::new(198, 18, 0, 0), 15, clients)?);
    all.push(route(Ipv4Addr::new(203, 0, 113, 0), 24, routers)?);
    all.push(route(DMUX_PREFIX, 24, Ipv4RouteAction::DropLocal)?);
    all.push(route(GATEWAY, 32, Ipv4RouteAction::DropLocal)?);

    // The gateway's own addresses, and those that RFC 6890 excludes from wide-area networks.
    let spoofed = [
        (DMUX_PREFIX, 24),
        (GATEWAY, 32),
        (Ipv4Addr::UNSPECIFIED, 8),
        (Ipv4Addr::new(127, 0, 0, 0), 8),
        (Ipv4Addr::new(224, 0, 0, 0), 4),
        (Ipv4Addr::new(240, 0, 0, 0), 4),
    ];
    for (address, len) in spoofed {
        all.push((SourceGuardKey { src: prefix(address, len)? }, SourceGuardAction::Deny).into());
    }
    Ok(())
}

/// The gateway's local addresses, and which of their packets are punted to the controller.
fn services(all: &mut Vec<AnyEntry>) {
    let any = PuntKey {
        priority: Priority::of::<10>(),
        ether_type: Ternary::<u16>::ANY,
        dst: Ternary::<Ipv4Addr>::ANY,
        protocol: Ternary::<u8>::ANY,
        dst_port: Ternary::<u16>::ANY,
        shim_kind: Ternary::<u8>::ANY,
        probe_type: Ternary::<u8>::ANY,
    };
    let mut punt = |key: PuntKey, reason| all.push((key, PuntAction::Punt { reason }).into());
    punt(PuntKey { ether_type: Ternary::exact(ethernet::ARP), ..any }, PuntReason::Arp);
    for address in [REGISTRATION, SERVICE, GATEWAY] {
        let shim_kind = Ternary::exact(ShimKind::Control as u8);
        punt(PuntKey { dst: Ternary::exact(address), shim_kind, ..any }, PuntReason::Control);
    }
    let shim_kind = Ternary::exact(ShimKind::Probe as u8);
    let probe_type = Ternary::exact(ProbeType::Reply as u8);
    punt(PuntKey { dst: Ternary::exact(GATEWAY), shim_kind, probe_type, ..any }, PuntReason::ProbeReply);

    let service = |dst| LocalServiceKey { dst, protocol: ipv4::UDP, dst_port: DMUX_PORT };
    let shim = LocalServiceAction::ShimService { service_index: SERVICE_INDEX, gateway_addr: GATEWAY };
    all.push((service(SERVICE), shim).into());
    all.push((service(GATEWAY), LocalServiceAction::GatewayService).into());
    let source = ServiceSourceAction::SetServiceSource { src: SERVICE, src_port: DMUX_PORT };
    all.push((ServiceSourceKey { service_index: SERVICE_INDEX }, source).into());
}

/// Routers with a different provider each, and a set of some of them for provider ANY.
fn registrations(all: &mut Vec<AnyEntry>) {
    let demux = |provider| DemuxKey { protocol: PROTOCOL, provider };
    all.push((demux(ProviderId::ANY), DemuxAction::ToSet { set: SET, mask: 255 }).into());
    for bucket in 0..256 {
        let router = RouterIndex(u32::from(bucket) * (ROUTERS / 256));
        all.push((BucketKey { set: SET, bucket }, BucketAction::ToRouter { router }).into());
    }
    for router in 0..ROUTERS {
        all.push(router_entry(router));
        let action = DemuxAction::ToRouter { router: RouterIndex(router) };
        all.push((demux(ProviderId(FIRST_PROVIDER + router)), action).into());
        let at = router_address(router);
        let key = ReturnSourceKey { src: *at.ip(), src_port: at.port(), protocol: PROTOCOL };
        all.push((key, ReturnSourceAction::AcceptReturn).into());
    }
}

/// An anycast group with equally weighted members.
fn group(all: &mut Vec<AnyEntry>, flow_addresses: u8) {
    let (dst, dst_port) = (*GROUP.ip(), GROUP.port());
    all.push((AnycastAddressKey { dst }, AnycastAddressAction::GroupAddress).into());
    let flow_addr = if flow_addresses == 1 { GATEWAY } else { FLOW_ADDRESSES };
    for number in 0..flow_addresses {
        let key = AnycastAddressKey { dst: Ipv4Addr::from_bits(flow_addr.to_bits() + u32::from(number)) };
        all.push((key, AnycastAddressAction::NumberedFlowAddress { number }).into());
    }
    for transport in [Transport::Udp, Transport::Tcp] {
        let protocol = transport.number();
        let to_members = GroupAction::ToMembersBy {
            mask: MEMBERS - 1,
            gateway_addr: GATEWAY,
            flow_addr,
            last_flow_addr: flow_addresses - 1,
            affinity: true,
            first_proxied: 0,
            proxied_mask: MEMBERS - 1,
        };
        all.push((GroupKey { dst, protocol, dst_port }, to_members).into());
        for bucket in 0..MEMBERS {
            let [member, other] = [bucket, bucket + 1].map(|n| router_address((n % MEMBERS).into()));
            let key = GroupBucketKey { dst, protocol, dst_port, bucket };
            let lead = GroupBucketAction::ToMemberBy {
                dst: *member.ip(),
                dst_port: member.port(),
                way: Translated,
                other: *other.ip(),
                other_port: other.port(),
                other_way: Translated,
            };
            all.push((key, lead).into());
        }
        let group = Cell::group_number(GroupAddress { address: GROUP, transport });
        for member in (0..MEMBERS.into()).map(router_address) {
            let key = MemberKey { dst: *member.ip(), dst_port: member.port(), group };
            all.push((key, MemberAction::KnownMember).into());
        }
    }
}

/// A client's packet to the group; a TCP packet if `flags` are given.
pub fn flow_packet(client: u32, port: u16, flags: Option<u8>) -> Result<Vec<u8>> {
    let mut frame = exchange(ForwardingPath::Group, client, 128)?.sent;
    frame[34..36].copy_from_slice(&port.to_be_bytes());
    // The UDP checksum is optional.
    frame[40..42].fill(0);
    if let Some(flags) = flags {
        // The TCP flags are where the UDP payload was. The other TCP fields have no effect here.
        (frame[23], frame[47]) = (TCP, flags);
        frame[24..26].fill(0);
        let sum: u32 = frame[14..34].chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
        let folded = (sum & 0xffff) + (sum >> 16);
        let sum = !((folded & 0xffff) + (folded >> 16)) as u16;
        frame[24..26].copy_from_slice(&sum.to_be_bytes());
    }
    Ok(frame)
}

/// A forwarding path through the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardingPath {
    /// Client to a router of a specific provider.
    Named,
    /// Client to a router of any provider: by set and bucket.
    Any,
    /// Router to client.
    Return,
    Transit,
    /// Client to a member of an anycast group.
    Group,
}

impl ForwardingPath {
    /// Ingress port of its frames.
    pub fn ingress(self) -> u16 {
        if self == Self::Return { PORTS[1] } else { PORTS[0] }
    }
}

/// A frame to send, and the expected result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exchange {
    /// The frame to send.
    pub sent: Vec<u8>,
    /// The expected frame; `None` where a hash chooses the router or the port.
    pub expected: Option<Vec<u8>>,
}

/// A frame of `bytes` bytes (without frame check sequence) of flow `flow`. Flows are distributed evenly over the
/// routers.
pub fn exchange(way: ForwardingPath, flow: u32, bytes: usize) -> Result<Exchange> {
    // A prime stride, so that neighbouring flows are not adjacent in any table.
    let router = flow.wrapping_mul(7919) % ROUTERS;
    let [_, _, high, low] = flow.to_be_bytes();
    let client = SocketAddrV4::new(Ipv4Addr::new(198, 18, high, low), 5555);
    let service = SocketAddrV4::new(SERVICE, DMUX_PORT);
    let gateway = SocketAddrV4::new(GATEWAY, DMUX_PORT);
    let provider = if way == ForwardingPath::Any { ProviderId::ANY } else { ProviderId(FIRST_PROVIDER + router) };
    let origin = Origin::Client { address: *client.ip(), port: client.port(), service: SERVICE_INDEX };
    let shim = |kind, origin, payload| Datagram { shim: Shim::new(kind, PROTOCOL, provider), origin, payload }.to_vec();

    let headers = ethernet_len() + ipv4::IPV4_LEN + udp::UDP_LEN;
    let inside = match way {
        ForwardingPath::Named | ForwardingPath::Any => dmux_wire::SHIM_LEN,
        ForwardingPath::Return => dmux_wire::SHIM_LEN + dmux_wire::ORIGIN_LEN,
        ForwardingPath::Transit | ForwardingPath::Group => 0,
    };
    let payload_len =
        bytes.checked_sub(headers + inside).with_context(|| format!("no room for {way:?} in {bytes} bytes"))?;
    let payload: Vec<u8> = (0u8..=255).cycle().take(payload_len).collect();
    let to_router = router_address(router);
    let (from, to, sent, and_then) = match way {
        ForwardingPath::Named | ForwardingPath::Any => {
            let forward = shim(ShimKind::Forward, Some(origin), &payload);
            let expected = (way == ForwardingPath::Named).then_some((gateway, to_router, forward));
            (client, service, shim(ShimKind::Data, None, &payload), expected)
        }
        ForwardingPath::Return => {
            let deliver = shim(ShimKind::Deliver, None, &payload);
            (to_router, gateway, shim(ShimKind::Return, Some(origin), &payload), Some((service, client, deliver)))
        }
        ForwardingPath::Transit => {
            let to = SocketAddrV4::new(*to_router.ip(), 9);
            (client, to, payload.clone(), Some((client, to, payload)))
        }
        ForwardingPath::Group => (client, GROUP, payload, None),
    };
    let sent = frame(NEIGHBOUR_MAC, GATEWAY_MAC, ipv4::DEFAULT_TTL, from, to, &sent)?;
    let expected = match and_then {
        Some((from, to, payload)) => {
            Some(frame(GATEWAY_MAC, NEIGHBOUR_MAC, ipv4::DEFAULT_TTL - 1, from, to, &payload)?)
        }
        None => None,
    };
    Ok(Exchange { sent, expected })
}

const fn ethernet_len() -> usize {
    14
}

fn frame(src: MacAddr, dst: MacAddr, ttl: u8, from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    Ethernet { dst, src, vlan: None, ether_type: ethernet::IPV4 }.emit(&mut out);
    let header = Ipv4 { ttl, ..Ipv4::new(*from.ip(), *to.ip(), ipv4::UDP) };
    header.emit(udp::UDP_LEN + payload.len(), &mut out)?;
    Udp { src_port: from.port(), dst_port: to.port() }.emit_v4(*from.ip(), *to.ip(), payload, &mut out)?;
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn entries_are_unique_and_follow_those_that_they_refer_to() {
        let entries = entries().unwrap();
        assert!(entries.len() > 30_000);
        let keys: HashSet<_> =
            entries.iter().map(|e| format!("{} {:?} {}", e.table_id, e.r#match, e.priority)).collect();
        assert_eq!(keys.len(), entries.len());
        assert!(entries.is_sorted_by_key(|e| dmux_tables::internal::write_order(e.table_id)));
    }

    #[test]
    fn frames_have_the_size_that_is_asked_for() {
        for way in [
            ForwardingPath::Named,
            ForwardingPath::Any,
            ForwardingPath::Return,
            ForwardingPath::Transit,
            ForwardingPath::Group,
        ] {
            for bytes in [64, 128, 1400] {
                let exchange = exchange(way, 300, bytes).unwrap();
                assert_eq!(exchange.sent.len(), bytes);
                let growth: isize = match way {
                    ForwardingPath::Named | ForwardingPath::Any => 8,
                    ForwardingPath::Return => -8,
                    ForwardingPath::Transit | ForwardingPath::Group => 0,
                };
                let expected = exchange.expected.map(|e| e.len());
                assert_eq!(
                    expected,
                    (!matches!(way, ForwardingPath::Any | ForwardingPath::Group))
                        .then_some(bytes.strict_add_signed(growth)),
                    "{way:?}"
                );
            }
        }
        assert!(exchange(ForwardingPath::Return, 0, 50).is_err());
    }

    #[test]
    fn routers_have_addresses_of_their_own() {
        let all: HashSet<_> = (0..ROUTERS).map(router_address).collect();
        assert_eq!(all.len(), ROUTERS as usize);
    }
}
