//! Constructors for each kind of planned entry, in the order of a packet's way through the switch. They decide nothing:
//! the other files of the plan call them, and p4src/ describes the tables.
//!
//! | term | meaning |
//! | --- | --- |
//! | punt | to send a packet to the controller |
//! | endpoint | a host on an access LAN |
//! | access link | some ports of such a LAN, which share a capacity |
//! | metalink, MLI | an endpoint's virtual link with a promised rate, and its number in its frames (*metaframes*) |
//! | destination | what a client asks for: a pair of protocol and provider |
//! | set | the hash buckets that distribute a destination's clients over its routers |
//! | standby | a destination's second set, which is kept ready for a failover |
//! | side | one of a destination's two sets, A or B. Either can be the standby |
//! | shim | dmux's header after UDP. Its kind tells clients' packets from probes and control messages |
//! | draining router | a router that keeps its clients and gets no new ones |
//! | member | a backend server of an anycast group |
//! | cell | a numbered element of a counter array, or of the table `nexthop` |

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_tables::internal::{
    AccessLinkIndex, AccessPortAction, AccessPortKey, AccessVlanAction, AccessVlanKey, BucketAction, BucketKey,
    DemuxAction, DemuxKey, DiscoveryPortAction, DiscoveryPortKey, EndpointAction, EndpointIndex, EndpointKey,
    Ipv4RouteAction, Ipv4RouteKey, LanForwardAction, LanForwardKey, LanSourceAction, LanSourceKey, LocalServiceAction,
    LocalServiceKey, MetalinkRxAction, MetalinkRxKey, MetalinkTxAction, MetalinkTxKey, Mli, MulticastGroup,
    NexthopAction, NexthopIndex, NexthopKey, OutOfProfile, PortId, PortRole, PortRoleAction, PortRoleKey, Prefix,
    Priority, ProbePeerAction, ProbePeerKey, ProxySourceAction, ProxySourceKey, PuntAction, PuntKey,
    ReturnSourceAction, ReturnSourceKey, RouterAction, RouterKey, ServiceSourceAction, ServiceSourceKey,
    SetId as SwitchSetId, SharedMliAction, SharedMliKey, SourceGuardAction, SourceGuardKey, Ternary, VlanId,
};
use dmux_wire::{DMUX_PORT, GatewayId, MacAddr, ProbeType, PuntReason, ServiceIndex, ShimKind};

use super::{Entry, Key};
use crate::mac_table::LanMac;
use crate::model::{Destination, Ipv4Prefix, Metalink, RegistrationKey, RouterIndex, SetId};
use crate::path_checks::frames::CHECK_PORT;
use crate::selection::Side;
use crate::site::LanPort;
use crate::site::next_hop_cells::Target;

const ETHER_TYPE_IPV4: u16 = 0x0800;
const ETHER_TYPE_ARP: u16 = 0x0806;
/// `PUNT_ARP_REPLY` of p4src/include/constants.p4.
const ARP_REPLY: u8 = 2;
/// The kind of all other ARP packets.
const ARP_OTHER: u8 = 0;
const IP_PROTOCOL_UDP: u8 = 17;
/// The `probe_type` by which the program marks ICMP errors: `UNDELIVERABLE` of p4src/arch/v1model/suspicions.p4.
const UNDELIVERABLE: u8 = 0xff;
/// No packet matches two punt entries, so one priority is enough.
const PUNT_PRIORITY: Priority = Priority::of::<10>();
/// Longer than any frame. Tofino treats larger values as negative lengths.
const MAX_MTU: u16 = i16::MAX.unsigned_abs();

/// A port's role and MAC address. `None` for an invalid port number, which `SiteConfig::check` rejects.
pub(super) fn port_role(port: u16, role: PortRole, mac: MacAddr) -> Option<Entry> {
    Some((PortRoleKey { port: PortId::new(port)? }, PortRoleAction::SetRole { role, mac }).into())
}

/// A port of an access link. Metaframes from it get this gateway as their origin.
pub(super) fn access_port(port: PortId, link: AccessLinkIndex, gateway: GatewayId, gateway_addr: Ipv4Addr) -> Entry {
    let flood_group = flood_group(link);
    (AccessPortKey { port }, AccessPortAction::SetAccessLink { link, flood_group, gateway, gateway_addr }).into()
}

/// Lets the hosts at a port of an access link ask for the gateway and its offers, at the rate of the entry's meter.
pub(super) fn discovery_port(port: PortId) -> Entry {
    (DiscoveryPortKey { port }, DiscoveryPortAction::Discover).into()
}

/// The multicast group of an access link, with all its ports.
pub(super) fn flood_group(link: AccessLinkIndex) -> MulticastGroup {
    MulticastGroup(link.0)
}

/// Admits a VLAN on an access link, for metalinks or for multipoint traffic.
pub(super) fn access_vlan(link: AccessLinkIndex, vid: VlanId, action: AccessVlanAction) -> Entry {
    (AccessVlanKey { link, vid }, action).into()
}

/// Admits an MLI on the *multipoint* VLAN, on which endpoints exchange frames directly.
pub(super) fn shared_mli(link: AccessLinkIndex, mli: Mli) -> Entry {
    (SharedMliKey { link, mli }, SharedMliAction::Shared).into()
}

/// The entries of a learned MAC address: the port of its source, and the port for frames to it.
pub(super) fn learned_mac(&LanMac { link, vid, mac }: &LanMac, port: PortId) -> [Entry; 2] {
    [
        (LanSourceKey { port, vid, src: mac }, LanSourceAction::KnownSource).into(),
        (LanForwardKey { link, vid, dst: mac }, LanForwardAction::ToPort { port }).into(),
    ]
}

/// Maps the source port and MAC of a frame to its endpoint, whose MLIs are then valid.
pub(super) fn endpoint(port: PortId, mac: MacAddr, endpoint: EndpointIndex) -> Entry {
    (EndpointKey { port, src: mac }, EndpointAction::SetEndpoint { endpoint }).into()
}

/// The key of an [`endpoint`] entry.
pub(super) fn endpoint_key(port: PortId, mac: MacAddr) -> Key {
    EndpointKey { port, src: mac }.into()
}

/// Admits the control messages by which an endpoint negotiates its metalinks. They have an MLI of their own.
pub(super) fn metalink_control(endpoint: EndpointIndex, cell: u32) -> Entry {
    (MetalinkRxKey { endpoint, mli: Mli::CONTROL }, MetalinkRxAction::MetalinkControl { cell }).into()
}

/// Both directions of a metalink; `None` for an invalid MLI. `out_of_profile` applies to frames above its rate.
pub(super) fn metalink(
    metalink: &Metalink,
    endpoint: EndpointIndex,
    lan_port: &LanPort,
    out_of_profile: OutOfProfile,
) -> Option<[Entry; 2]> {
    let mli = Mli::new(metalink.mli.0)?;
    let cell = u32::from(metalink.cell.0);
    // The metanet, the network to which a metalink leads, is the destination of all its frames.
    let Destination { protocol, provider } = metalink.metanet;

    let tx = MetalinkTxAction::SendMetalink {
        port: lan_port.port,
        src_mac: lan_port.mac,
        dst_mac: metalink.endpoint.mac,
        vid: lan_port.provisioned,
        pcp: lan_port.pcp,
        queue: lan_port.queue,
        mtu: lan_port.mtu.min(MAX_MTU),
        cell,
    };
    Some([
        (
            MetalinkRxKey { endpoint, mli },
            MetalinkRxAction::Metalink { protocol, provider, cell, police: out_of_profile },
        )
            .into(),
        (MetalinkTxKey { gateway: metalink.link.gateway, mli, protocol }, tx).into(),
    ])
}

/// Drops packets from outside that have a source in this prefix.
pub(super) fn deny_source(prefix: Ipv4Prefix) -> Entry {
    (SourceGuardKey { src: lpm(prefix) }, SourceGuardAction::Deny).into()
}

/// An exception within a shorter prefix of [`deny_source`].
pub(super) fn allow_source(prefix: Ipv4Prefix) -> Entry {
    (SourceGuardKey { src: lpm(prefix) }, SourceGuardAction::Allow).into()
}

/// ARP requests, and replies in programs that do not distinguish them.
pub(super) fn punt_arp() -> Entry {
    punt_arp_operation(ARP_OTHER, PuntReason::Arp)
}

/// ARP replies, which have a meter of their own.
pub(super) fn punt_arp_reply() -> Entry {
    punt_arp_operation(ARP_REPLY, PuntReason::ArpReply)
}

fn punt_arp_operation(operation: u8, reason: PuntReason) -> Entry {
    // The program puts the kind of an ARP packet into the field of the IP protocol.
    let protocol = Ternary::exact(operation);
    let key = PuntKey { ether_type: Ternary::exact(ETHER_TYPE_ARP), protocol, ..any_frame() };
    (key, PuntAction::Punt { reason }).into()
}

/// Control messages of routers and members to this address.
pub(super) fn punt_control(dst: Ipv4Addr) -> Entry {
    let key = PuntKey { shim_kind: Ternary::exact(ShimKind::Control as u8), ..punt_dmux(dst) };
    (key, PuntAction::Punt { reason: PuntReason::Control }).into()
}

/// The answers to checks of members, by TCP and UDP.
pub(super) fn punt_check_reply(dst: Ipv4Addr) -> Entry {
    let key = PuntKey { protocol: Ternary::<u8>::ANY, dst_port: Ternary::exact(CHECK_PORT), ..punt_dmux(dst) };
    (key, PuntAction::Punt { reason: PuntReason::Control }).into()
}

/// ICMP errors about packets to routers, and about checks.
pub(super) fn punt_undeliverable(dst: Ipv4Addr) -> Entry {
    let protocol = Ternary::exact(dmux_wire::ipv4::ICMP);
    let probe_type = Ternary::exact(UNDELIVERABLE);
    let key = PuntKey { protocol, probe_type, dst_port: Ternary::<u16>::ANY, ..punt_dmux(dst) };
    (key, PuntAction::Punt { reason: PuntReason::Control }).into()
}

/// The answers of other gateways to this gateway's probes.
pub(super) fn punt_probe_reply(dst: Ipv4Addr) -> Entry {
    let key = PuntKey {
        shim_kind: Ternary::exact(ShimKind::Probe as u8),
        probe_type: Ternary::exact(ProbeType::Reply as u8),
        ..punt_dmux(dst)
    };
    (key, PuntAction::Punt { reason: PuntReason::ProbeReply }).into()
}

/// Matches every frame; callers narrow it.
fn any_frame() -> PuntKey {
    PuntKey {
        priority: PUNT_PRIORITY,
        ether_type: Ternary::<u16>::ANY,
        dst: Ternary::<Ipv4Addr>::ANY,
        protocol: Ternary::<u8>::ANY,
        dst_port: Ternary::<u16>::ANY,
        shim_kind: Ternary::<u8>::ANY,
        probe_type: Ternary::<u8>::ANY,
    }
}

/// Matches dmux packets to an address.
fn punt_dmux(dst: Ipv4Addr) -> PuntKey {
    PuntKey {
        ether_type: Ternary::exact(ETHER_TYPE_IPV4),
        dst: Ternary::exact(dst),
        protocol: Ternary::exact(IP_PROTOCOL_UDP),
        dst_port: Ternary::exact(DMUX_PORT),
        ..any_frame()
    }
}

/// A service address, at which the switch takes clients' tunnelled packets to their routers.
pub(super) fn shim_service(dst: Ipv4Addr, service_index: ServiceIndex, gateway_addr: Ipv4Addr) -> Entry {
    (local_service(dst), LocalServiceAction::ShimService { service_index, gateway_addr }).into()
}

/// The gateway's own address, at which the switch takes probes and the answers of routers.
pub(super) fn gateway_service(dst: Ipv4Addr) -> Entry {
    (local_service(dst), LocalServiceAction::GatewayService).into()
}

fn local_service(dst: Ipv4Addr) -> LocalServiceKey {
    LocalServiceKey { dst, protocol: IP_PROTOCOL_UDP, dst_port: DMUX_PORT }
}

/// The source address of answers to a service's clients.
pub(super) fn service_source(service_index: ServiceIndex, src: Ipv4Addr) -> Entry {
    let action = ServiceSourceAction::SetServiceSource { src, src_port: DMUX_PORT };
    (ServiceSourceKey { service_index }, action).into()
}

/// Lets the switch answer the probes of another gateway.
pub(super) fn probe_peer(src: Ipv4Addr) -> Entry {
    (ProbePeerKey { src }, ProbePeerAction::KnownPeer).into()
}

/// Accepts the flows of anycast groups that another gateway tunnels to this one.
pub(super) fn proxy_source(src: Ipv4Addr, own: Ipv4Addr) -> Entry {
    (ProxySourceKey { src, dst: own }, ProxySourceAction::AcceptProxied).into()
}

/// Sends all of a destination's clients to one router.
pub(super) fn demux_router(destination: Destination, router: RouterIndex) -> Entry {
    (demux(destination), DemuxAction::ToRouter { router: switch_router_index(router) }).into()
}

/// Distributes a destination's clients over the buckets of a set, whose number is a power of two.
pub(super) fn demux_set(destination: Destination, set: SwitchSetId, buckets: usize) -> Entry {
    // A set has at most `MAX_BUCKETS_PER_SET` buckets.
    let mask = u16::try_from(buckets.saturating_sub(1)).unwrap_or(u16::MAX);
    (demux(destination), DemuxAction::ToSet { set, mask }).into()
}

/// The switch's id of one of a destination's two sets, from the one id that the model has for the destination.
pub(super) fn switch_set(set: SetId, side: Side) -> SwitchSetId {
    SwitchSetId(2 * set.0 + side.number() as u32)
}

/// Inverse of [`switch_set`].
pub(super) fn set_and_side(set: SwitchSetId) -> (SetId, Side) {
    (SetId(set.0 / 2), if set.0.is_multiple_of(2) { Side::A } else { Side::B })
}

fn demux(Destination { protocol, provider }: Destination) -> DemuxKey {
    DemuxKey { protocol, provider }
}

/// Sends the clients of one bucket to a router.
pub(super) fn bucket(set: SwitchSetId, bucket: u16, router: RouterIndex) -> Entry {
    (BucketKey { set, bucket }, BucketAction::ToRouter { router: switch_router_index(router) }).into()
}

/// A bucket that moves from a draining router to its successor.
pub(super) fn draining_bucket(set: SwitchSetId, bucket: u16, leaving: DrainingRouter, router: RouterIndex) -> Entry {
    let action = BucketAction::ToDraining {
        leaving: switch_router_index(leaving.router),
        router: switch_router_index(router),
        idle: leaving.idle,
        learning: u8::from(leaving.learning),
    };
    (BucketKey { set, bucket }, action).into()
}

/// A draining router in a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DrainingRouter {
    pub(super) router: RouterIndex,
    /// Idle time after which a client no longer belongs to the draining router, in ticks of 2^20 µs.
    pub(super) idle: u32,
    /// The switch still learns the clients: until it ends, every client counts as one of the draining router.
    pub(super) learning: bool,
}

/// Converts ms to ticks of 2^20 µs, rounded up.
pub(super) fn ticks(ms: u32) -> u32 {
    let us = u64::from(ms) * 1_000;
    u32::try_from(us.div_ceil(1 << 20)).unwrap_or(u32::MAX)
}

/// The key of a router's entry.
pub(super) fn router_key(router: RouterIndex) -> Key {
    RouterKey { router: switch_router_index(router) }.into()
}

/// Tunnels the packets for a router to its address.
pub(super) fn router(router: RouterIndex, to: SocketAddrV4) -> Entry {
    let action = RouterAction::Tunnel { dst: *to.ip(), dst_port: to.port() };
    (RouterKey { router: switch_router_index(router) }, action).into()
}

/// The key of a [`return_source`] entry.
pub(super) fn return_source_key(key: &RegistrationKey) -> Key {
    return_source_match(key).into()
}

/// Accepts a registered router's answers to clients.
pub(super) fn return_source(key: &RegistrationKey) -> Entry {
    (return_source_match(key), ReturnSourceAction::AcceptReturn).into()
}

fn return_source_match(key: &RegistrationKey) -> ReturnSourceKey {
    ReturnSourceKey { src: *key.router.ip(), src_port: key.router.port(), protocol: key.protocol }
}

/// A route to one next hop, or to an ECMP group.
pub(super) fn route(prefix: Ipv4Prefix, target: Target) -> Entry {
    let action = match target {
        Target::One(cell) => Ipv4RouteAction::Via { nexthop: NexthopIndex(cell) },
        Target::Group { first, mask } => Ipv4RouteAction::ViaGroup { first: NexthopIndex(first), mask },
    };
    (Ipv4RouteKey { dst: lpm(prefix) }, action).into()
}

/// A prefix of the gateway itself. The switch does not forward packets to it, but answers ARP requests for it.
pub(super) fn drop_local(prefix: Ipv4Prefix) -> Entry {
    (Ipv4RouteKey { dst: lpm(prefix) }, Ipv4RouteAction::DropLocal).into()
}

/// A cell of the `nexthop` table. `None` for an invalid port number, which `SiteConfig::check` rejects.
pub(super) fn next_hop(cell: u16, port: u16, src_mac: MacAddr, dst_mac: MacAddr, mtu: u16) -> Option<Entry> {
    let action = NexthopAction::SetNexthop { port: PortId::new(port)?, src_mac, dst_mac, mtu: mtu.min(MAX_MTU) };
    Some((NexthopKey { nexthop: NexthopIndex(cell) }, action).into())
}

/// The model's router index as the type of the tables.
pub(super) fn switch_router_index(router: RouterIndex) -> dmux_tables::internal::RouterIndex {
    dmux_tables::internal::RouterIndex(router.0)
}

/// A prefix as the key of a longest-prefix match.
pub(super) fn lpm(prefix: Ipv4Prefix) -> Prefix<Ipv4Addr> {
    // An [`Ipv4Prefix`] has at most 32 bits, so the fallback is never used.
    Prefix::new(prefix.address(), prefix.length()).unwrap_or(Prefix::host(prefix.address()))
}
