/* The gateway for v1model (BMv2 and the embedded switch), as p4c compiles it. Translates between standard_metadata and
 * the metadata of the shared controls. */

#include <core.p4>
#include <v1model.p4>

/* The verdict writes the frame's egress port there. */
typedef standard_metadata_t intrinsic_t;

/* The controller's port: frames from it carry packet_out, frames to it packet_in. Must equal the target's --cpu-port. A
 * packet_out cannot name this port or a higher one. */
const bit<9> CPU_PORT = 510;

/* Colours of meters (RFC 2698). */
typedef bit<2> color_t;
const color_t COLOR_RED = 2;

/* Complemented old words of a rewritten datagram, for RFC 1624. */
struct checksum_delta_t {
    bit<16> checksum;
    bit<32> src;
    bit<32> dst;
    bit<16> src_port;
    bit<16> dst_port;
    bit<16> len;
    bit<16> shim;
    /* Origin header: plain when it was added, complemented when it was removed. */
    bit<32> origin_client;
    bit<32> origin_rest;
}

/* Forwarding method from an anycast group to a member. */
enum bit<8> Way {
    /* NAT: addresses and ports are translated. */
    TRANSLATED = 0,
    /* Tunnel to the gateway that the member has joined. */
    PROXY = 1,
    /* Direct server return: tunnelled without changes, because the member has the group's address. */
    DIRECT = 2
}

/* Fields that a resubmitted packet keeps. */
const bit<8> FIELDS_AGAIN = 1;

struct arch_metadata_t {
    /* The packet is processed again: its flow ended with a member that has left, so a new flow begins; or it is a copy. */
    @field_list(FIELDS_AGAIN)
    bool again;
    /* The member that the copy is for, from 1. */
    @field_list(FIELDS_AGAIN)
    bit<8> copy;
    @field_list(FIELDS_AGAIN)
    bit<9> ingress_port;
    @field_list(FIELDS_AGAIN)
    bit<48> t_in;
    bit<16> bucket_mask;
    checksum_delta_t delta;
    /* Size of the ECMP group minus one. */
    bit<16> member_mask;
    /* Role of the destination address for anycast groups. */
    bit<8> anycast;
    /* Number of the group that the flow's member belongs to; never 0. */
    bit<16> group;
    /* The packet came through another gateway's tunnel. */
    bool from_proxy;
    /* Forwarding method to the member. */
    Way way;
    /* Source addresses of translated flows: the first, and the number of the last. For packets from a member: the
     * address it sent to. */
    bit<32> flow_addr;
    bit<4> flow_number;
    /* Session affinity: all flows of a client go to the same member. */
    bool affinity;
    /* Multicast group with one copy for each of several members. */
    bit<16> copies;
    /* First bucket for packets that arrived through a tunnel. */
    bit<16> first_proxied;
    bit<16> proxied_mask;
    /* The checksum of this protocol covers the rewritten addresses and ports. */
    bool udp_translated;
    bool tcp_translated;
    /* An ICMP error about a translated flow: the quoted packet is translated back. */
    bool error_translated;
}

/* Type of lengths that are subtracted from each other. */
typedef bit<32> length_t;
#define NEGATIVE(LENGTH) (LENGTH[31:31] == 1)

/* The result of the last lookup is ordinary metadata. */
#define HOP struct

/* Values of meta.arch.anycast: a group's address, or an address whose ports identify flows. */
const bit<8> ANYCAST_NONE = 0;
const bit<8> ANYCAST_GROUP = 1;
const bit<8> ANYCAST_FLOW = 2;

/* IPv4 in IPv4 (RFC 2003): the tunnel between gateways. */
const bit<8> IP_PROTOCOL_IPV4 = 4;
const length_t GROWTH_PROXY = 20;
/* Largest segment in that tunnel, on links of 1500 bytes: without two IPv4 headers and that of TCP. */
const bit<16> TUNNEL_MSS = 1440;

/* ECN (RFC 3168): the transport supports it, by either of two values, or the packet has met congestion. */
const bit<2> ECN_ECT_1 = 1;
const bit<2> ECN_ECT_0 = 2;
const bit<2> ECN_CE = 3;

const bit<8> ICMP_FRAGMENTATION_NEEDED = 4;

/* The option "maximum segment size" of TCP (RFC 9293, 3.7.1), if it is the first one. */
header mss_h {
    bit<8> kind;
    bit<8> length;
    bit<16> size;
}

/* Headers that only anycast groups parse: TCP, which does not fit into IPv4 packets below 40 bytes (here 20 to 39), UDP in
 * the first fragment of a datagram, packets quoted by ICMP errors, and each of these or UDP in a tunnel between gateways. */
#define ARCH_HEADERS tcp_h tcp; mss_h mss; quoted_h quoted; ipv4_h inner;
#define GROUP_CASE \
    (4, 5, 1, 0, IP_PROTOCOL_UDP): parse_fragment_length; \
    (4, 5, 0, 0, IP_PROTOCOL_TCP): parse_tcp_length; \
    (4, 5, 0, 0, IP_PROTOCOL_IPV4): parse_inner_length;
#define GROUP_STATES \
    state parse_tcp_length { \
        transition select(hdr.ipv4.total_len) { \
            0 &&& 0xFFF0: bad_length; \
            0x0010 &&& 0xFFFC: bad_length; \
            0x0014 &&& 0xFFFC: accept; \
            0x0018 &&& 0xFFF8: accept; \
            0x0020 &&& 0xFFF8: accept; \
            default: parse_tcp; \
        } \
    } \
    /* A fragment's ports are only for anycast groups, so the metadata stay without ports. */ \
    state parse_fragment_length { \
        transition select(hdr.ipv4.total_len) { \
            0 &&& 0xFFF0: bad_length; \
            0x0010 &&& 0xFFFC: bad_length; \
            0x0014 &&& 0xFFFC: accept; \
            0x0018 &&& 0xFFFC: accept; \
            default: parse_inner_udp; \
        } \
    } \
    /* Later fragments have no ports, and need no errors (RFC 1122, 3.2.2). */ \
    state parse_quoted { \
        transition select(packet.lookahead<bit<64>>()) { \
            0 &&& 0x1FFF: parse_quoted_packet; \
            default: accept; \
        } \
    } \
    state parse_quoted_packet { \
        packet.extract(hdr.quoted); \
        transition accept; \
    } \
    state parse_tcp { \
        packet.extract(hdr.tcp); \
        meta.src_port = hdr.tcp.src_port; \
        meta.dst_port = hdr.tcp.dst_port; \
        transition select(hdr.tcp.flags) { \
            0x12 &&& 0x12: parse_syn_ack; \
            default: accept; \
        } \
    } \
    MSS_STATES \
    INNER_STATES
/* The first option of a SYN-ACK, if the header and the packet have room for one. */
#define MSS_STATES \
    state parse_syn_ack { \
        transition select(hdr.tcp.data_offset, hdr.ipv4.total_len) { \
            (0 &&& 0xC, _): accept; \
            (4 &&& 0xE, _): accept; \
            (_, 0x0028 &&& 0xFFFC): accept; \
            default: parse_first_option; \
        } \
    } \
    state parse_first_option { \
        transition select(packet.lookahead<bit<16>>()) { \
            0x0204: parse_mss; \
            default: accept; \
        } \
    } \
    state parse_mss { \
        packet.extract(hdr.mss); \
        transition accept; \
    }
/* The tunnel may be addressed to another host, so the metadata are those of the outer packet. Its length must have room
 * for two IPv4 headers and the next one: 8 bytes of UDP, 20 of TCP, 36 of an ICMP error. */
#define INNER_STATES \
    state parse_inner_length { \
        transition select(hdr.ipv4.total_len) { \
            0 &&& 0xFFF0: bad_length; \
            0x0010 &&& 0xFFFC: bad_length; \
            0x0014 &&& 0xFFFC: accept; \
            0x0018 &&& 0xFFF8: accept; \
            0x0020 &&& 0xFFF8: accept; \
            default: parse_inner; \
        } \
    } \
    state parse_inner { \
        packet.extract(hdr.inner); \
        transition select(hdr.inner.version, hdr.inner.ihl, hdr.inner.more_fragments, hdr.inner.fragment_offset, hdr.inner.protocol, \
                          hdr.ipv4.total_len) { \
            (_, _, _, _, _, 0x0028 &&& 0xFFF8): accept; \
            (4, 5, _, 0, IP_PROTOCOL_UDP, _): parse_inner_udp; \
            (_, _, _, _, _, 0x0030 &&& 0xFFF8): accept; \
            (_, _, _, _, _, 0x0038 &&& 0xFFFC): accept; \
            (4, 5, 0, 0, IP_PROTOCOL_TCP, _): parse_inner_tcp; \
            (_, _, _, _, _, 0x003C &&& 0xFFFC): accept; \
            (_, _, _, _, _, 0x0040 &&& 0xFFF8): accept; \
            (_, _, _, _, _, 0x0048 &&& 0xFFFC): accept; \
            (4, 5, 0, 0, IP_PROTOCOL_ICMP, _): parse_inner_icmp; \
            default: accept; \
        } \
    } \
    state parse_inner_udp { \
        packet.extract(hdr.udp); \
        transition accept; \
    } \
    state parse_inner_tcp { \
        packet.extract(hdr.tcp); \
        transition accept; \
    } \
    state parse_inner_icmp { \
        transition select(packet.lookahead<bit<8>>()) { \
            ICMP_UNREACHABLE: parse_inner_error; \
            ICMP_TIME_EXCEEDED: parse_inner_error; \
            ICMP_PARAMETER_PROBLEM: parse_inner_error; \
            default: accept; \
        } \
    } \
    state parse_inner_error { \
        packet.extract(hdr.icmp); \
        transition parse_quoted; \
    }
#define EMIT_INNER(PACKET, HDR) PACKET.emit(HDR.inner);
#define EMIT_GROUP_HEADERS(PACKET, HDR) PACKET.emit(HDR.quoted); PACKET.emit(HDR.tcp); PACKET.emit(HDR.mss);
/* ICMP errors (RFC 792) quote at least 28 bytes: not in IPv4 packets of 0 to 31, 32 to 47 and 48 to 55 bytes. */
#define AFTER_ICMP \
    transition select(hdr.icmp.type, hdr.ipv4.total_len) { \
        (_, 0 &&& 0xFFE0): accept; \
        (_, 0x0020 &&& 0xFFF0): accept; \
        (_, 0x0030 &&& 0xFFF8): accept; \
        (ICMP_UNREACHABLE, _): parse_quoted; \
        (ICMP_TIME_EXCEEDED, _): parse_quoted; \
        (ICMP_PARAMETER_PROBLEM, _): parse_quoted; \
        default: accept; \
    }

/* A TCP segment or UDP datagram to an address of the gateway, at which nothing receives it. The controller answers with a
 * reset or "port unreachable". */
#define ARCH_PUNT_REASONS , UNREACHABLE = 12

/* The parser does not handle checksums; verify_checksum and update_checksum do. */
#define PARSER_CHECKSUMS
#define PARSED_IPV4(HDR, META)
#define PARSED_UDP(HDR, META)
#define PARSED_SHIM(HDR, META)
#define PARSED_ORIGIN(HDR, META)

/* The frame ended within a header. */
#define PARSE_FAILED(META) META.parse_failed
/* The path of a metaframe once it is a tunnelled packet. */
#define SET_PATH(META, PATH) META.path = PATH
/* Stage of a table in a hardware pipeline. This target has no stages. */
#define STAGE(N)
/* The IPv4 packet's length exceeds its frame. */
#define CUT_OFF(META) META.cut_off
#define FOR_US(META) (META.mac_difference == 0)
#define BROADCAST(HDR, META) (HDR.ethernet.dst == 0xFFFFFFFFFFFF)
/* The path by service, looked up later in this target. */
#define SERVED(META)
/* A frame from the controller that is shorter than packet_out also counts. */
#define FROM_CPU(HDR, META) (HDR.packet_out.isValid() || (META.parse_failed && META.ingress_port == CPU_PORT))
#define NO_WAY_OUT(PORT) (PORT >= (bit<16>)CPU_PORT)
#define FROM_CPU_PORT(STATE) CPU_PORT: STATE;

#include "sizes.p4"
#include "../../include/ids.p4"
#include "../../include/constants.p4"
#include "../../include/headers.p4"
#include "../../include/parser.p4"
#include "../../normalise.p4"

#include "objects.p4"
#include "checksum.p4"
#include "packet_io.p4"
#include "../../newcomer.p4"
#include "fragments.p4"
#include "suspicions.p4"
#include "flows.p4"
#include "../../group.p4"

#include "../../gateway.p4"

/* Headers are invalid until they are extracted; setting each to invalid, as p4c's warning suggests, would cost time for
 * every packet. */
@noWarn("uninitialized-use")
parser V1Parser(packet_in packet, out headers_t hdr, inout metadata_t meta, inout standard_metadata_t intrinsic) {
    GatewayParser() gateway_parser;

    state start {
        gateway_parser.apply(packet, hdr, meta, intrinsic.ingress_port);
        transition accept;
    }
}

control V1Ingress(inout headers_t hdr, inout metadata_t meta, inout standard_metadata_t intrinsic) {
    PortRole() port_role;
    CheckIpv4() check_ipv4;
    SourceGuard() source_guard;
    Admit() admit;
    MarkUndeliverable() mark_undeliverable;
    Punt() punt;
    Service() service;
    CheckService() check_service;
    AccessLink() access_link;
    Endpoint() endpoint;
    SharedMli() shared_mli;
    Lan() lan;
    Access() access;
    MetalinkProfile() metalink_profile;
    Demux() demux;
    ClientBucket() client_bucket;
    Bucket() bucket;
    ChooseDraining() choose_draining;
    Deliver() deliver;
    Returner() returner;
    Return() back;
    Probe() probe;
    Route() route;
    Answer() answer;
    Hop() hop;
    MetalinkOut() metalink_out;
    CheckHop() check_hop;
    ReportSource() report_source;
    Verdict() verdict;
    Group() group;
    Unreachable() unreachable;

    apply {
        if (!meta.arch.again) {
            meta.arch.ingress_port = intrinsic.ingress_port;
            meta.arch.t_in = intrinsic.ingress_global_timestamp;
        }
        meta.ingress_port = meta.arch.ingress_port;
        meta.t_in = meta.arch.t_in;
        meta.frame_len = intrinsic.packet_length;
        if (hdr.packet_out.isValid()) {
            meta.frame_len = intrinsic.packet_length - PACKET_OUT_BYTES;
        }
        meta.parse_failed = intrinsic.parser_error != error.NoError;
        meta.checksum_failed = intrinsic.checksum_error == 1;

        port_role.apply(hdr, meta);
        if (hdr.ipv4.isValid()) {
            check_ipv4.apply(hdr, meta);
            if (meta.role != ROLE_CPU) {
                source_guard.apply(hdr, meta);
            }
        }
        admit.apply(hdr, meta);

        if (meta.drop_reason == DropReason.NONE) {
            if (meta.path == Path.ACCESS) {
                access_link.apply(hdr, meta);
                if (meta.vlan_use == VLAN_PROVISIONED) {
                    endpoint.apply(hdr, meta);
                } else {
                    if (hdr.substrate.isValid()) {
                        shared_mli.apply(hdr, meta);
                    }
                    lan.apply(hdr, meta);
                }
                access.apply(hdr, meta);
                if (meta.path == Path.METAFRAME) {
                    metalink_profile.apply(hdr, meta);
                }
                if (meta.new_source && meta.drop_reason == DropReason.NONE && (meta.path == Path.LAN || meta.path == Path.ARP) &&
                    hdr.ethernet.src[40:40] == 0) {
                    report_source.apply(hdr, meta);
                }
            } else if (meta.path == Path.ORIGINATE) {
                if (!hdr.ipv4.isValid()) {
                    meta.drop_reason = DropReason.UNSUPPORTED_ETHERTYPE;
                }
            } else if (meta.path == Path.TRANSIT || meta.path == Path.ARP) {
                mark_undeliverable.apply(hdr, meta);
                punt.apply(hdr, meta);
                meta.punt_reason = meta.punt_rule;
                if (meta.path == Path.TRANSIT && meta.punt_reason == PuntReason.NONE) {
                    if (hdr.ipv4.isValid()) {
                        service.apply(hdr, meta);
                        check_service.apply(hdr, meta);
                        meta.path = meta.service_path;
                        meta.drop_reason = meta.service_fault;
                        if (meta.service == SERVICE_NONE) {
                            group.apply(hdr, meta);
                        }
                    } else {
                        meta.drop_reason = DropReason.UNSUPPORTED_ETHERTYPE;
                    }
                }
            }
        }
        if (meta.drop_reason == DropReason.NONE && meta.punt_reason == PuntReason.NONE) {
            if (meta.path == Path.TUNNEL) {
                demux.apply(hdr, meta);
                if (meta.use_set) {
                    client_bucket.apply(hdr, meta);
                    bucket.apply(meta);
                    if (meta.leaving != 0) {
                        choose_draining.apply(hdr, meta);
                    }
                }
                if (meta.demux_fault == DropReason.NONE) {
                    deliver.apply(meta);
                } else {
                    meta.drop_reason = meta.demux_fault;
                    if (meta.demux_fault == DropReason.NO_ROUTE) {
                        meta.punt_reason = PuntReason.NO_ROUTE;
                    }
                }
            } else if (meta.path == Path.BACK) {
                returner.apply(hdr, meta);
                back.apply(hdr, meta);
            } else if (meta.path == Path.REFLECT) {
                probe.apply(hdr, meta);
            }
        }
        if (meta.drop_reason == DropReason.NONE && (meta.punt_reason == PuntReason.NONE || meta.path == Path.ARP) &&
            meta.path != Path.PACKET_OUT && meta.path != Path.LAN) {
            meta.length = (length_t)hdr.ipv4.total_len + meta.growth;
            if (meta.to_metalink) {
                metalink_out.apply(hdr, meta);
            } else {
                route.apply(hdr, meta);
                if (meta.path == Path.ARP || meta.drop_reason == DropReason.NO_SERVICE) {
                    answer.apply(hdr, meta);
                    if (meta.drop_reason == DropReason.NO_SERVICE) {
                        unreachable.apply(hdr, meta);
                    }
                } else if (meta.drop_reason == DropReason.NONE) {
                    hop.apply(hdr, meta);
                    if (meta.drop_reason == DropReason.NONE) {
                        check_hop.apply(hdr, meta);
                    }
                }
            }
        }
        verdict.apply(hdr, meta, intrinsic);
    }
}

control V1Egress(inout headers_t hdr, inout metadata_t meta, inout standard_metadata_t intrinsic) {
    StampProbe() stamp_probe;

    apply {
        if (meta.flood && meta.arch.copies != 0) {
            /* In this multicast group the egress ports are only numbers of copies. */
            meta.arch.copy = intrinsic.egress_port[7:0];
            meta.arch.again = true;
            /* Number 0 is the original, which would be copied again, without end. */
            if (meta.arch.copy == 0) {
                mark_to_drop(intrinsic);
            } else {
                recirculate_preserving_field_list(FIELDS_AGAIN);
            }
        } else if (meta.flood && intrinsic.egress_port == meta.ingress_port) {
            mark_to_drop(intrinsic);
        }
        stamp_probe.apply(hdr, meta, intrinsic.egress_global_timestamp);
    }
}

V1Switch(V1Parser(), GatewayVerifyChecksum(), V1Ingress(), V1Egress(), GatewayComputeChecksum(), GatewayDeparser()) main;
