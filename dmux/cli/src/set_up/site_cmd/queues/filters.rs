//! The `tc` filters that sort frames into the classes of the kernel's queues.
//!
//! The kernel cannot see the P4 program's queue, so the filters recognise frames by their headers. They use only the
//! classifiers `u32` and `bpf`, which small kernels also have. The offsets of `u32` count from the header behind the
//! EtherType.

use dmux_controller::announce::bfd;
use dmux_controller::config::ConfigFile;
use dmux_controller::internal::path_checks::frames::CHECK_PORT;
use dmux_wire::ipv6::{ICMPV6, IPV6_LEN};
use dmux_wire::{CONTROL_MLI, DMUX_PORT, Ipv4Prefix, MLI_DISCOVERY, ShimKind, ethernet, ipv4};

use super::bpf::{Condition, Field};
use super::classes::Class;

/// Selects all frames, for an action.
pub(super) const MATCH_ALL: &str = "u32 match u32 0 0";
/// A program of classic BPF with one instruction, which returns `TC_ACT_SHOT`.
pub(super) const DROP_ALL: &str = "bpf bytecode '1,6 0 0 2' direct-action";

/// Offsets of the EtherType, and of the two halves of a VLAN tag in front of it.
const ETHER_TYPE_AT: i8 = -2;
const TAG_CONTROL_AT: i8 = -4;
const TAG_TYPE_AT: i8 = -6;
const VID_MASK: u16 = 0xfff;
const MLI_MASK: u32 = 0xff_ffff;
/// Offsets in a packet of IPv4 and UDP, and of the shim and the origin header behind them.
const TOS_AT: u8 = 1;
const PROTOCOL_AT: u8 = 9;
const SOURCE_AT: u8 = 12;
const DESTINATION_AT: u8 = 16;
const SOURCE_PORT_AT: u8 = 20;
const DESTINATION_PORT_AT: u8 = 22;
const SHIM_AT: u8 = 28;
const ORIGIN_AT: u8 = 36;
const DSCP_MASK: u8 = 0xfc;
/// The shim's first byte is its version and its kind. Its second byte has the flags.
const SHIM_VERSION: u8 = 0x10;
const FLAG_METALINK: u8 = 1;
/// Offset of the next header in IPv6, and the types of RFC 4861.
const NEXT_HEADER_AT: u8 = 6;
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const BGP_PORT: u16 = 179;
/// For BPF, whose offsets count from the start of a frame without a tag.
const ETHER_TYPE: Field = Field::U16(12);
const ETHERNET_LEN: u32 = 14;

/// Where the VLAN tag of a frame is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tags {
    /// As BMv2 has sent it. All metalinks then share one class.
    InFrame,
    /// In the kernel's metadata, as in each frame that an interface has received.
    Stripped,
}

pub(super) enum Filter {
    /// Frames that pass these matches of `u32` go to one class.
    Fixed { class: Class, matches: String },
    /// Frames that meet the conditions go to the class of the MLI in this field.
    ByMli { conditions: Vec<Condition>, mli: Field },
}

fn by_u32(class: Class, matches: &[&str]) -> Filter {
    Filter::Fixed { class, matches: matches.join(" ") }
}

/// The filters for frames that leave a port. No host can claim the class of metalinks here: the gateway does not bridge
/// the provisioned VLAN, and does not accept its own address as a source.
pub(super) fn of_output(file: &ConfigFile, port: u16, tags: Tags) -> Vec<Filter> {
    let mut filters = vec![from_or_to_endpoints(CONTROL_MLI), forwarded_packets(file, tags)];
    if let Some(link) = file.site.access_links.iter().find(|link| link.ports.contains(&port)) {
        filters.push(metaframes(link.provisioned_vid, tags));
    }
    filters.extend(control_of_switch(file, "src", "sport"));

    // The controller's own sessions leave by the same queue. Their packets arrive without passing the input queue.
    filters.extend(in_both_families(Class::Bfd, ipv4::UDP, "dport", bfd::PORT));
    for field in ["sport", "dport"] {
        filters.extend(in_both_families(Class::Bgp, ipv4::TCP, field, BGP_PORT));
        filters.extend(in_both_families(Class::Raft, ipv4::TCP, field, file.cluster.listen.port()));
    }
    filters
}

/// The filters for frames that arrive at any port. A sender can claim a class here, as it can at an Ethernet switch,
/// because only the P4 program knows the metalinks and the routers.
pub(super) fn of_input(file: &ConfigFile) -> Vec<Filter> {
    let mut filters = vec![from_or_to_endpoints(CONTROL_MLI), returned_packets(file)];
    for link in &file.site.access_links {
        filters.push(metaframes(link.provisioned_vid, Tags::Stripped));
    }
    filters.extend(control_of_switch(file, "dst", "dport"));
    filters
}

/// The control frames that pass the switch. `address` and `port` name the fields that have the gateway's end.
fn control_of_switch(file: &ConfigFile, address: &str, port: &str) -> Vec<Filter> {
    // At any address, because each anycast prefix has its own for registrations.
    let dmux_port = with_port(ipv4::UDP, port, DMUX_PORT);
    let mut filters = vec![
        by_u32(Class::Registrations, &[&dmux_port, &shim_of(ShimKind::Control)]),
        by_u32(Class::Probes, &[&dmux_port, &shim_of(ShimKind::Probe)]),
        by_u32(Class::Neighbours, &[&ether_type(ethernet::ARP)]),
        neighbour_discovery(NEIGHBOUR_SOLICITATION),
        neighbour_discovery(NEIGHBOUR_ADVERTISEMENT),
        from_or_to_endpoints(MLI_DISCOVERY),
    ];

    let check_port = format!("match ip {port} {CHECK_PORT} 0xffff");
    for own in [Ipv4Prefix::host(file.gateway.address)].into_iter().chain(file.gateway.flow_addresses) {
        filters.push(by_u32(Class::Probes, &[&ipv4_with(address, own), &check_port]));
    }
    filters
}

fn neighbour_discovery(message_type: u8) -> Filter {
    let has_type = format!("match u8 {message_type} 0xff at {IPV6_LEN}");
    by_u32(Class::Neighbours, &[&ipv6_with(ICMPV6), &has_type])
}

/// The frames of the substrate with an MLI that belongs to no metalink.
fn from_or_to_endpoints(mli: u32) -> Filter {
    by_u32(Class::Endpoints, &[&ether_type(ethernet::SUBSTRATE), &format!("match u32 {mli:#x} {MLI_MASK:#x} at 0")])
}

/// The packets with a port, over IPv4 and over IPv6. `field` is `sport` or `dport`.
fn in_both_families(class: Class, protocol: u8, field: &str, port: u16) -> [Filter; 2] {
    [
        by_u32(class, &[&with_port(protocol, field, port)]),
        by_u32(class, &[&ipv6_with(protocol), &format!("match ip6 {field} {port} 0xffff")]),
    ]
}

fn ether_type(value: u16) -> String {
    format!("match u16 {value:#x} 0xffff at {ETHER_TYPE_AT}")
}

/// `field` is `src` or `dst`.
fn ipv4_with(field: &str, prefix: Ipv4Prefix) -> String {
    format!("{} match ip {field} {prefix}", ether_type(ethernet::IPV4))
}

fn ipv6_with(next_header: u8) -> String {
    format!("{} match u8 {next_header} 0xff at {NEXT_HEADER_AT}", ether_type(ethernet::IPV6))
}

/// `field` is `sport` or `dport`.
fn with_port(protocol: u8, field: &str, port: u16) -> String {
    format!("{} match ip protocol {protocol} 0xff match ip {field} {port} 0xffff", ether_type(ethernet::IPV4))
}

fn shim_of(kind: ShimKind) -> String {
    format!("match u8 {:#x} 0xff at {SHIM_AT}", SHIM_VERSION | kind as u8)
}

/// The packets of metalinks on their way to a protocol router.
fn forwarded_packets(file: &ConfigFile, tags: Tags) -> Filter {
    // With `metalink_dscp`, packets above their metalink's rate lack the mark. Without it, they cannot be told apart.
    let tos = file.routing.metalink_dscp.map_or(0, |dscp| dscp.get() << 2);
    if tags == Tags::InFrame {
        let own = ipv4_with("src", Ipv4Prefix::host(file.gateway.address));
        let from_dmux_port = with_port(ipv4::UDP, "sport", DMUX_PORT);
        let of_metalink = format!("match u8 {FLAG_METALINK} {FLAG_METALINK} at {}", SHIM_AT + 1);
        let within_rate = format!("match u8 {tos:#x} {DSCP_MASK:#x} at {TOS_AT}");
        return by_u32(
            Class::Metalinks,
            &[&own, &from_dmux_port, &shim_of(ShimKind::Forward), &of_metalink, &within_rate],
        );
    }

    let gateways_end = [
        Condition::equal(Field::U32(in_frame(SOURCE_AT)), file.gateway.address),
        Condition::equal(Field::U16(in_frame(SOURCE_PORT_AT)), DMUX_PORT),
        Condition { field: Field::U8(in_frame(TOS_AT)), mask: DSCP_MASK.into(), value: tos.into() },
    ];
    tunnelled(ShimKind::Forward, &gateways_end)
}

/// The packets of protocol routers for metalinks.
fn returned_packets(file: &ConfigFile) -> Filter {
    let gateways_end = [
        Condition::equal(Field::U32(in_frame(DESTINATION_AT)), file.gateway.address),
        Condition::equal(Field::U16(in_frame(DESTINATION_PORT_AT)), DMUX_PORT),
    ];
    tunnelled(ShimKind::Return, &gateways_end)
}

/// The packets with this kind of shim whose origin header names a metalink, if they also meet the `further` conditions.
fn tunnelled(kind: ShimKind, further: &[Condition]) -> Filter {
    let mut conditions = vec![
        Condition::equal(ETHER_TYPE, ethernet::IPV4),
        Condition::equal(Field::U8(in_frame(PROTOCOL_AT)), ipv4::UDP),
        Condition::equal(Field::U8(in_frame(SHIM_AT)), SHIM_VERSION | kind as u8),
        Condition { field: Field::U8(in_frame(SHIM_AT + 1)), mask: FLAG_METALINK.into(), value: FLAG_METALINK.into() },
    ];
    conditions.extend_from_slice(further);
    Filter::ByMli { conditions, mli: Field::U32(in_frame(ORIGIN_AT)) }
}

/// The frames of the substrate in the provisioned VLAN.
fn metaframes(vid: u16, tags: Tags) -> Filter {
    match tags {
        Tags::InFrame => {
            let is_tagged = format!("match u16 {:#x} 0xffff at {TAG_TYPE_AT}", ethernet::VLAN);
            let has_vid = format!("match u16 {vid} {VID_MASK:#x} at {TAG_CONTROL_AT}");
            by_u32(Class::Metalinks, &[&is_tagged, &has_vid, &ether_type(ethernet::SUBSTRATE)])
        }
        Tags::Stripped => {
            let conditions = vec![
                Condition::equal(ETHER_TYPE, ethernet::SUBSTRATE),
                Condition { field: Field::VlanTag, mask: VID_MASK.into(), value: vid.into() },
            ];
            Filter::ByMli { conditions, mli: Field::U32(ETHERNET_LEN) }
        }
    }
}

/// Converts an offset of `u32` to one of BPF.
fn in_frame(offset: u8) -> u32 {
    ETHERNET_LEN + u32::from(offset)
}
