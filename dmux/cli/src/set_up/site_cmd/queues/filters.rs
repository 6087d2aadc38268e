//! The `tc` filters that sort frames into the classes of the kernel's queues.
//!
//! The kernel cannot see the P4 program's queue, so the filters recognise frames by their headers. They use only the
//! classifiers `u32` and `bpf`, which small kernels also have. The offsets of `u32` count from the header behind the
//! EtherType.

use dmux_controller::announce::bfd;
use dmux_controller::config::ConfigFile;
use dmux_controller::internal::path_checks::frames::CHECK_PORT;
use dmux_wire::ipv6::{ICMPV6, IPV6_LEN};
use dmux_wire::{DMUX_PORT, Ipv4Prefix, ShimKind, ethernet, ipv4};

/// Selects all frames, for an action.
pub(super) const MATCH_ALL: &str = "u32 match u32 0 0";
/// A program of classic BPF with one instruction, which returns `TC_ACT_SHOT`.
pub(super) const DROP_ALL: &str = "bpf bytecode '1,6 0 0 2' direct-action";

/// Offsets of the EtherType, and of the two halves of a VLAN tag in front of it.
const ETHER_TYPE_AT: i8 = -2;
const TAG_CONTROL_AT: i8 = -4;
const TAG_TYPE_AT: i8 = -6;
const VID_MASK: u16 = 0xfff;
/// Offsets of the type of service in IPv4, and of the shim behind IPv4 and UDP.
const TOS_AT: u8 = 1;
const SHIM_AT: u8 = 28;
/// The shim's first byte is its version and its kind. Its second byte has the flags.
const SHIM_VERSION: u8 = 0x10;
const FLAG_METALINK: u8 = 1;
/// Offset of the next header in IPv6, and the types of RFC 4861.
const NEXT_HEADER_AT: u8 = 6;
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const BGP_PORT: u16 = 179;

/// The classes of a queue with their minor numbers, the highest priority first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Class {
    Metalinks = 2,
    /// Frames whose loss would make the controller think that a neighbour has failed.
    Control = 3,
    BestEffort = 4,
}

impl Class {
    pub const ALL: [Self; 3] = [Self::Metalinks, Self::Control, Self::BestEffort];
}

/// Where the VLAN tag of a frame is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tags {
    /// As BMv2 has sent it.
    InFrame,
    /// In the kernel's metadata, as in each frame that an interface has received.
    Stripped,
}

pub(super) struct Filter {
    pub class: Class,
    /// The words of `tc filter` from `protocol` to the classifier's last match.
    pub selector: String,
}

fn by_u32(class: Class, matches: &[&str]) -> Filter {
    Filter { class, selector: format!("protocol all u32 {}", matches.join(" ")) }
}

/// The filters for frames that leave a port. No host can claim the class of metalinks here: the gateway does not bridge
/// the provisioned VLAN, and does not accept its own address as a source.
pub(super) fn of_output(file: &ConfigFile, port: u16, tags: Tags) -> Vec<Filter> {
    let own = ipv4_with("src", Ipv4Prefix::host(file.gateway.address));
    // With `metalink_dscp`, packets above their metalink's rate lack the mark. Without it, they cannot be told apart.
    let tos = file.routing.metalink_dscp.map_or(0, |dscp| dscp.get() << 2);
    let within_rate = format!("match u8 {tos:#x} 0xfc at {TOS_AT}");
    let forwarded = shim_of_metalink(ShimKind::Forward);

    let mut filters =
        vec![by_u32(Class::Metalinks, &[&own, &with_port(ipv4::UDP, "sport", DMUX_PORT), &forwarded, &within_rate])];
    if let Some(link) = file.site.access_links.iter().find(|link| link.ports.contains(&port)) {
        filters.push(metaframes(link.provisioned_vid, tags));
    }
    filters.extend(control_of_switch(file, "src", "sport"));

    // The controller's own sessions leave by the same queue. Their packets arrive without passing the input queue.
    filters.push(by_u32(Class::Control, &[&with_port(ipv4::UDP, "dport", bfd::PORT)]));
    for session_port in [BGP_PORT, file.cluster.listen.port()] {
        for field in ["sport", "dport"] {
            filters.push(by_u32(Class::Control, &[&with_port(ipv4::TCP, field, session_port)]));
        }
    }
    filters
}

/// The filters for frames that arrive at any port. A sender can claim a class here, as it can at an Ethernet switch,
/// because only the P4 program knows the metalinks and the routers.
pub(super) fn of_input(file: &ConfigFile) -> Vec<Filter> {
    let own = ipv4_with("dst", Ipv4Prefix::host(file.gateway.address));
    let returned = shim_of_metalink(ShimKind::Return);

    let mut filters = vec![by_u32(Class::Metalinks, &[&own, &with_port(ipv4::UDP, "dport", DMUX_PORT), &returned])];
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
        by_u32(Class::Control, &[&dmux_port, &shim_of(ShimKind::Control)]),
        by_u32(Class::Control, &[&dmux_port, &shim_of(ShimKind::Probe)]),
        by_u32(Class::Control, &[&ether_type(ethernet::ARP)]),
        neighbour_discovery(NEIGHBOUR_SOLICITATION),
        neighbour_discovery(NEIGHBOUR_ADVERTISEMENT),
        discovery(),
    ];

    let check_port = format!("match ip {port} {CHECK_PORT} 0xffff");
    for own in [Ipv4Prefix::host(file.gateway.address)].into_iter().chain(file.gateway.flow_addresses) {
        filters.push(by_u32(Class::Control, &[&ipv4_with(address, own), &check_port]));
    }
    filters
}

fn neighbour_discovery(message_type: u8) -> Filter {
    let is_icmpv6 = format!("match u8 {ICMPV6} 0xff at {NEXT_HEADER_AT}");
    let has_type = format!("match u8 {message_type} 0xff at {IPV6_LEN}");
    by_u32(Class::Control, &[&ether_type(ethernet::IPV6), &is_icmpv6, &has_type])
}

fn ether_type(value: u16) -> String {
    format!("match u16 {value:#x} 0xffff at {ETHER_TYPE_AT}")
}

/// `field` is `src` or `dst`.
fn ipv4_with(field: &str, prefix: Ipv4Prefix) -> String {
    format!("{} match ip {field} {prefix}", ether_type(ethernet::IPV4))
}

/// `field` is `sport` or `dport`.
fn with_port(protocol: u8, field: &str, port: u16) -> String {
    format!("{} match ip protocol {protocol} 0xff match ip {field} {port} 0xffff", ether_type(ethernet::IPV4))
}

fn shim_of(kind: ShimKind) -> String {
    format!("match u8 {:#x} 0xff at {SHIM_AT}", SHIM_VERSION | kind as u8)
}

fn shim_of_metalink(kind: ShimKind) -> String {
    format!("{} match u8 {FLAG_METALINK} {FLAG_METALINK} at {}", shim_of(kind), SHIM_AT + 1)
}

/// The frames of the substrate with MLI 0, by which an endpoint finds its gateway.
fn discovery() -> Filter {
    by_u32(Class::Control, &[&ether_type(ethernet::SUBSTRATE), "match u32 0 0xffffff at 0"])
}

/// The frames in the provisioned VLAN.
fn metaframes(vid: u16, tags: Tags) -> Filter {
    match tags {
        Tags::InFrame => {
            let is_tagged = format!("match u16 {:#x} 0xffff at {TAG_TYPE_AT}", ethernet::VLAN);
            let has_vid = format!("match u16 {vid} {VID_MASK:#x} at {TAG_CONTROL_AT}");
            by_u32(Class::Metalinks, &[&is_tagged, &has_vid, &ether_type(ethernet::SUBSTRATE)])
        }
        Tags::Stripped => Filter {
            class: Class::Metalinks,
            selector: format!("protocol 802.1Q bpf bytecode '{}'", has_stripped_vid(vid)),
        },
    }
}

/// A program of classic BPF, because `u32` cannot read the kernel's metadata. Each instruction is "code, jump if true,
/// jump if false, operand", with the constants of linux/filter.h.
fn has_stripped_vid(vid: u16) -> String {
    const LOAD_WORD: u8 = 0x20;
    const AND: u8 = 0x54;
    const JUMP_IF_EQUAL: u8 = 0x15;
    const RETURN: u8 = 0x06;
    /// `SKF_AD_OFF + SKF_AD_VLAN_TAG`.
    const VLAN_TAG: u32 = 0xffff_f02c;
    const MATCH: u32 = u32::MAX;

    let instructions = [
        format!("{LOAD_WORD} 0 0 {VLAN_TAG}"),
        format!("{AND} 0 0 {VID_MASK}"),
        format!("{JUMP_IF_EQUAL} 0 1 {vid}"),
        format!("{RETURN} 0 0 {MATCH}"),
        format!("{RETURN} 0 0 0"),
    ];
    format!("{},{}", instructions.len(), instructions.join(","))
}
