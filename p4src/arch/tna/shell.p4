/* The gateway for Tofino (TNA), as p4c compiles it. Ingress selects the port and leaves the frame unchanged; its
 * results travel in front of the frame (bridge_h) to egress, which has the verdict and all rewriting.
 * 
 *   parser ─▶ lookups ─▶ decisions ─▶ route ─▶ deparser ─▶ queue ─▶ parser ─▶ CheckHop ─▶ Verdict ─▶ stamp ─▶ deparser
 *     ▲                                                            └─▶ lengths ─▶ loopback ───┐
 *     └───────────────────────────────────────────────────────────────────────────────────────┘ */

#include <core.p4>
#include <tna.p4>

/* The PCIe port of the switch's CPU on chips with up to two pipes, and on chips with more. The controller sets the one in
 * use (CpuPort). */
const bit<9> CPU_PORT_2 = 192;
const bit<9> CPU_PORT_4 = 320;
/* Recirculation port. Dropped frames go there too, so that egress counts them; egress does not recirculate them. */
const bit<9> LOOPBACK_PORT = 68;

/* Mirror session of packets that egress sends to the controller after ingress has chosen another port. */
const bit<10> CPU_SESSION = 1;
const bit<3> MIRROR_CPU = 1;
/* First byte of a mirrored copy, in place of bridge_h.path. */
const bit<8> MIRRORED = 0xFF;

/* Type of lengths that are subtracted from each other. No frame on Tofino has 2^15 bytes. */
typedef bit<16> length_t;
#define NEGATIVE(LENGTH) (LENGTH & 0x8000 != 0)

/* The result of the last lookup travels as a header. */
#define HOP header

typedef bit<8> color_t;
const color_t COLOR_RED = 3;

typedef egress_intrinsic_metadata_for_deparser_t intrinsic_t;

const bit<2> RED_RX = 1;
const bit<2> RED_TX = 2;

const bit<3> DIGEST_VIOLATION = 1;
const bit<3> DIGEST_LAN_SOURCE = 2;

/* The length that egress gets is that of the frame as it arrived, with its frame check sequence. */
#define COUNTED_FCS_BYTES 4

@pa_container_size("egress", "hdr.ipv4.src", 32)
@pa_container_size("egress", "hdr.ipv4.dst", 32)
@pa_container_size("egress", "hdr.origin.client", 32)
@pa_container_size("egress", "hdr.ipv4.protocol", 8)
@pa_container_size("egress", "hdr.ipv4.ttl", 8)
@pa_container_size("egress", "hdr.ipv4.checksum", 16)
@pa_container_size("egress", "hdr.ipv4.total_len", 16)
@pa_container_size("egress", "hdr.udp.src_port", 16)
@pa_container_size("egress", "hdr.udp.dst_port", 16)
@pa_container_size("egress", "hdr.udp.len", 16)
@pa_container_size("egress", "hdr.udp.checksum", 16)
@pa_container_size("egress", "hdr.origin.client_port", 16)
@pa_container_size("egress", "hdr.origin.service_index", 16)
@pa_container_size("egress", "hdr.packet_in.ingress_port", 16)
@pa_container_size("egress", "hdr.packet_in.path_mtu", 16)
@pa_container_size("egress", "hdr.vlan.ether_type", 16)
@pa_container_size("egress", "hdr.bridge.new_src_port", 16)
@pa_container_size("egress", "hdr.bridge.new_dst_port", 16)
@pa_container_size("egress", "hdr.bridge.service_index", 16)
@pa_container_size("egress", "hdr.icmp.checksum", 16)
@pa_container_size("egress", "hdr.ethernet.ether_type", 16)
@pa_container_size("egress", "hdr.packet_in.reason", 8)
@pa_container_size("egress", "hdr.packet_in.pad", 8)
@pa_container_size("egress", "hdr.bridge.dst", 32)
@pa_container_size("egress", "hdr.bridge.new_src", 32)
@pa_container_size("egress", "hdr.probe.t_reflect_in", 16, 32)
@pa_container_size("egress", "hdr.probe.t_out", 16, 32)
@pa_container_size("egress", "hdr.probe.t_reflect_out", 16, 32)
@pa_container_size("egress", "hdr.bridge.t_in", 16, 32)
@pa_container_size("egress", "hdr.packet_in.t_in", 16, 32)
@pa_alias("ingress", "ig_intr_md_for_tm.ucast_egress_port", "meta.egress_port")
@pa_no_overlay("ingress", "meta.bucket")
@pa_no_overlay("ingress", "meta.set")
@pa_no_overlay("ingress", "meta.router")
@pa_no_overlay("ingress", "meta.leaving")
@pa_no_overlay("ingress", "meta.learning")
@pa_no_overlay("ingress", "meta.idle_left")
@pa_no_overlay("ingress", "meta.demux_fault")
@pa_no_overlay("ingress", "meta.dst")
@pa_no_overlay("ingress", "meta.nexthop")
@pa_no_overlay("ingress", "meta.service")
@pa_no_overlay("ingress", "meta.service_fault")
@pa_no_overlay("ingress", "meta.path")
@pa_no_overlay("ingress", "meta.drop_reason")
@pa_no_overlay("ingress", "meta.new_src")
@pa_no_overlay("ingress", "meta.new_src_port")
@pa_no_overlay("ingress", "meta.new_dst_port")
@pa_no_overlay("ingress", "meta.sender_difference")
@pa_no_overlay("ingress", "meta.arch.member")
@pa_no_overlay("ingress", "meta.routed")
@pa_no_overlay("ingress", "meta.length")
struct arch_metadata_t {
    bit<16> parser_error;
    bit<16> port_difference;
    /* The frame's destination is the port's MAC address, or the broadcast address. */
    bool for_us;
    bool broadcast;
    /* Time in ticks of 2^30 ns, starting at 2^18; 0 means never. */
    bit<32> now;
    /* Member of an ECMP group. */
    bit<16> member;
    /* Port to the controller. */
    bit<9> cpu_port;
    bit<3> digest_type;
    bit<2> red;
    /* Mirror session of the copy for the controller. */
    bit<10> session;
    bit<8> mirrored;
    /* UDP checksum without the fields that may be rewritten. */
    bit<16> udp_residual;
}

/* This target has no punt reasons of its own. */
#define ARCH_PUNT_REASONS

#include "checksum.p4"
#include "sizes.p4"
#include "../../include/ids.p4"
#include "../../include/constants.p4"

/* Results of ingress that egress needs. */
header bridge_h {
    bit<8> path;
    bit<24> mli;
    bit<16> ingress_port;
    bit<48> t_in;
    bit<32> dst;
    bit<32> new_src;
    bit<16> new_src_port;
    bit<16> new_dst_port;
    bit<16> service_index;
    PuntReason punt_reason;
    DropReason drop_reason;
    bit<1> pad;
    bit<15> cell;
    bit<3> pad2;
    bit<2> red;
    bit<1> routed;
    bit<1> to_metalink;
    bit<1> from_metalink;
}

header mirrored_h {
    bit<8> kind;
}

/* The parser finds the path of a metaframe when it is recirculated. */
#define SET_PATH(META, PATH)
#define STAGE(N) @stage(N)
/* The length of a frame is not available in ingress. */
#define CUT_OFF(META) false
#define FOR_US(META) META.arch.for_us
#define BROADCAST(HDR, META) META.arch.broadcast
/* The path by service, known before admission. */
#define SERVED(META) META.path = META.service_path;
#define FROM_CPU(HDR, META) HDR.packet_out.isValid()
#define NO_WAY_OUT(PORT) (PORT == 192 || PORT == 320 || PORT[15:9] != 0)
#define FROM_CPU_PORT(STATE) CPU_PORT_2: STATE; CPU_PORT_4: STATE;
#define MASK_BUCKET(META, MASK) META.bucket = META.bucket & MASK
#define LAN_PORT(META) META.lan_port
#define PARSE_FAILED(META) (META.arch.parser_error != 0)
#define ARCH_HEADERS bridge_h bridge;
/* WITH_GROUPS is not defined, because the chip has no room for the flow cells of anycast groups. */
#include "../../include/headers.p4"
#include "../../include/parser.p4"
#include "../../normalise.p4"

#include "rewrite_checksums.p4"
#include "objects.p4"
#include "packet_io.p4"

#include "../../gateway.p4"

parser TnaIngressParser(packet_in packet, out headers_t hdr, out metadata_t meta,
                        out ingress_intrinsic_metadata_t intrinsic) {
    GatewayParser() gateway_parser;

    state start {
        packet.extract(intrinsic);
        packet.advance(PORT_METADATA_SIZE);
        meta.ingress_port = intrinsic.ingress_port;
        meta.egress_port = LOOPBACK_PORT;
        meta.hop.setValid();
        transition select(intrinsic.ingress_port) {
            LOOPBACK_PORT: mark_metaframe;
            default: parse_rest;
        }
    }

    state mark_metaframe {
        meta.from_metalink = true;
        transition parse_rest;
    }

    state parse_rest {
        gateway_parser.apply(packet, hdr, meta, intrinsic.ingress_port);
        transition accept;
    }
}

control CpuPort(inout metadata_t meta) {
    @name(".set_cpu_port")
    @id(ACTION_SET_CPU_PORT)
    action set_cpu_port(bit<9> port) {
        meta.arch.cpu_port = port;
    }

    /* Has no key: the controller sets the default action. */
    @name(".cpu_port")
    @id(TABLE_CPU_PORT)
    table cpu_port {
        actions = { set_cpu_port; }
        default_action = set_cpu_port(CPU_PORT_2);
        size = 1;
    }

    apply {
        cpu_port.apply();
    }
}

control TnaIngress(inout headers_t hdr, inout metadata_t meta, in ingress_intrinsic_metadata_t intrinsic,
                   in ingress_intrinsic_metadata_from_parser_t parsed,
                   inout ingress_intrinsic_metadata_for_deparser_t for_deparser,
                   inout ingress_intrinsic_metadata_for_tm_t for_queue) {
    CpuPort() cpu_port;
    PortRole() port_role;
    SourceGuard() source_guard;
    AccessLink() access_link;
    Endpoint() endpoint;
    Lan() lan;
    Punt() punt;
    Service() service;
    Demux() demux;
    Bucket() bucket;
    SharedMli() shared_mli;
    Addressee() addressee;
    CheckIpv4() check_ipv4;
    CheckService() check_service;
    Admit() admit;
    Access() access;
    ChooseDraining() choose_draining;
    Deliver() deliver;
    Return() back;
    Returner() returner;
    Probe() probe;
    Route() route;
    Answer() answer;
    Hop() hop;
    MetalinkOut() metalink_out;
    MetalinkProfile() metalink_profile;
    Hash<bit<16>>(HashAlgorithm_t.CRC32) flow;
    Hash<bit<16>>(HashAlgorithm_t.CRC32) client;

    apply {
        /* Independent lookups, for every frame whether it needs them or not. */
        meta.bucket = client.get({ hdr.ipv4.src });
        meta.arch.now = 14w1 ++ parsed.global_tstamp[47:30];
        meta.arch.parser_error = parsed.parser_err;
        if (hdr.origin.isValid()) {
            returner.apply(hdr, meta);
        }
        cpu_port.apply(meta);
        port_role.apply(hdr, meta);
        source_guard.apply(hdr, meta);
        punt.apply(hdr, meta);
        service.apply(hdr, meta);
        access_link.apply(hdr, meta);
        shared_mli.apply(hdr, meta);
        endpoint.apply(hdr, meta);
        lan.apply(hdr, meta);
        demux.apply(hdr, meta);
        if (meta.use_set) {
            bucket.apply(meta);
        }

        if (hdr.ipv4.isValid()) {
            check_ipv4.apply(hdr, meta);
        }
        addressee.apply(hdr, meta);
        check_service.apply(hdr, meta);
        if (meta.from_metalink) {
            /* The parser has set one of the two. */
            meta.path = (Path)((bit<8>)meta.as_client | (bit<8>)meta.as_gateway);
            meta.drop_reason = DropReason.NONE;
        } else {
            admit.apply(hdr, meta);
        }

        meta.flow_hash = flow.get({ hdr.ipv4.src, hdr.ipv4.dst, hdr.ipv4.protocol, meta.src_port, meta.dst_port });
        if (meta.drop_reason == DropReason.NONE) {
            if (meta.path == Path.TUNNEL && meta.punt_rule == PuntReason.NONE) {
                if (meta.leaving != 0) {
                    choose_draining.apply(hdr, meta);
                }
                if (meta.demux_fault == DropReason.NONE) {
                    deliver.apply(meta);
                } else {
                    meta.drop_reason = meta.demux_fault;
                    if (meta.demux_fault == DropReason.NO_ROUTE) {
                        meta.punt_reason = PuntReason.NO_ROUTE;
                    }
                }
            } else if (meta.path == Path.ACCESS) {
                access.apply(hdr, meta);
            } else if (meta.path != Path.PACKET_OUT) {
                if (meta.punt_rule != PuntReason.NONE && meta.path != Path.ORIGINATE) {
                    meta.punt_reason = meta.punt_rule;
                } else if (!hdr.ipv4.isValid() && meta.path != Path.ARP) {
                    meta.drop_reason = DropReason.UNSUPPORTED_ETHERTYPE;
                } else if (meta.service_fault != DropReason.NONE && meta.path != Path.ORIGINATE) {
                    meta.drop_reason = meta.service_fault;
                } else if (meta.path == Path.BACK) {
                    back.apply(hdr, meta);
                } else if (meta.path == Path.REFLECT) {
                    probe.apply(hdr, meta);
                }
            }
        }
        hdr.bridge.setValid();
        hdr.bridge.ingress_port = 7w0 ++ meta.ingress_port;
        hdr.bridge.t_in = parsed.global_tstamp;
        meta.length = hdr.ipv4.total_len + meta.growth;

        if (meta.path == Path.METAFRAME) {
            metalink_profile.apply(hdr, meta);
            if (meta.punt_reason != PuntReason.NONE) {
                meta.egress_port = meta.arch.cpu_port;
            }
        } else if (meta.drop_reason == DropReason.NONE && (meta.punt_reason == PuntReason.NONE || meta.path == Path.ARP) &&
            meta.path != Path.PACKET_OUT && meta.path != Path.LAN) {
            if (meta.to_metalink) {
                metalink_out.apply(hdr, meta);
            } else {
                route.apply(hdr, meta);
                if (meta.path == Path.ARP || meta.drop_reason == DropReason.NO_SERVICE) {
                    answer.apply(hdr, meta);
                    if (meta.punt_reason != PuntReason.NONE && meta.path != Path.ECHO) {
                        meta.egress_port = meta.arch.cpu_port;
                    }
                } else if (meta.drop_reason == DropReason.NONE) {
                    hop.apply(hdr, meta);
                }
            }
        } else if (meta.punt_reason != PuntReason.NONE) {
            meta.egress_port = meta.arch.cpu_port;
        } else if (meta.path == Path.LAN) {
            meta.egress_port = meta.lan_port;
        }
        for_queue.ucast_egress_port = meta.egress_port;
        for_queue.qid = 2w0 ++ meta.queue;
        if (meta.flood && meta.path == Path.LAN) {
            for_queue.mcast_grp_a = meta.flood_group;
        }
        if (meta.new_source && meta.role == ROLE_ACCESS && !FOR_US(meta) && hdr.ethernet.src[40:40] == 0 &&
            (meta.path == Path.LAN || meta.path == Path.ARP)) {
            for_deparser.digest_type = DIGEST_LAN_SOURCE;
        } else {
            for_deparser.digest_type = meta.arch.digest_type;
        }

        hdr.bridge.path = (bit<8>)meta.path;
        hdr.bridge.drop_reason = meta.drop_reason;
        hdr.bridge.punt_reason = meta.punt_reason;
        hdr.bridge.from_metalink = (bit<1>)meta.from_metalink;
        hdr.bridge.to_metalink = (bit<1>)meta.to_metalink;
        hdr.bridge.routed = (bit<1>)meta.routed;
        hdr.bridge.mli = meta.mli;
        hdr.bridge.red = meta.arch.red;
        hdr.bridge.cell = meta.cell[14:0];
        hdr.bridge.dst = meta.dst;
        hdr.bridge.new_src = meta.new_src;
        hdr.bridge.new_src_port = meta.new_src_port;
        hdr.bridge.new_dst_port = meta.new_dst_port;
        hdr.bridge.service_index = meta.service_index;
    }
}

control TnaIngressDeparser(packet_out packet, inout headers_t hdr, in metadata_t meta,
                           in ingress_intrinsic_metadata_for_deparser_t for_deparser) {
    GatewayDeparser() gateway_deparser;
    /* Same names as in v1model, which generates names of digests. */
    @name(".violation_t")
    Digest<violation_t>(DIGEST_VIOLATION) violation;
    @name(".lan_source_t")
    Digest<lan_source_t>(DIGEST_LAN_SOURCE) lan_source;

    apply {
        if (for_deparser.digest_type == DIGEST_VIOLATION) {
            violation.pack({ meta.cell, hdr.substrate.mli, meta.ingress_port });
        }
        if (for_deparser.digest_type == DIGEST_LAN_SOURCE) {
            lan_source.pack({ meta.link, meta.vid, hdr.ethernet.src, meta.ingress_port });
        }
        packet.emit(hdr.bridge);
        packet.emit(meta.hop);
        gateway_deparser.apply(packet, hdr);
    }
}

parser TnaEgressParser(packet_in packet, out headers_t hdr, out metadata_t meta, out egress_intrinsic_metadata_t intrinsic) {
    FrameParser(true) frame_parser;

    state start {
        packet.extract(intrinsic);
        transition select(packet.lookahead<bit<8>>()) {
            MIRRORED: parse_mirrored;
            default: parse_bridge;
        }
    }

    state parse_mirrored {
        packet.advance(8);
        transition accept;
    }

    state parse_bridge {
        packet.extract(hdr.bridge);
        packet.extract(meta.hop);
        transition select(hdr.bridge.path, hdr.bridge.from_metalink) {
            ((bit<8>)Path.PACKET_OUT, _): accept;
            ((bit<8>)Path.LAN, _): accept;
            ((bit<8>)Path.METAFRAME, 1): parse_metaframe;
            default: parse_frame;
        }
    }

    state parse_metaframe {
        packet.extract(hdr.ethernet);
        packet.extract(hdr.ipv4);
        packet.extract(hdr.udp);
        transition accept;
    }

    state parse_frame {
        frame_parser.apply(packet, hdr, meta);
        transition accept;
    }
}

control TnaEgress(inout headers_t hdr, inout metadata_t meta, in egress_intrinsic_metadata_t intrinsic,
                  in egress_intrinsic_metadata_from_parser_t parsed, inout egress_intrinsic_metadata_for_deparser_t for_deparser,
                  inout egress_intrinsic_metadata_for_output_port_t for_port) {
    Verdict() verdict;
    CheckHop() check_hop;
    CountRed() count_red;
    StampProbe() stamp_probe;

    apply {
        /* The controller already receives the mirrored copy. */
        if (hdr.bridge.isValid()) {
            meta.path = (Path)hdr.bridge.path;
            meta.drop_reason = hdr.bridge.drop_reason;
            meta.punt_reason = hdr.bridge.punt_reason;
            meta.from_metalink = (bool)hdr.bridge.from_metalink;
            meta.to_metalink = (bool)hdr.bridge.to_metalink;
            meta.mli = hdr.bridge.mli;
            meta.arch.red = hdr.bridge.red;
            meta.cell = 17w0 ++ hdr.bridge.cell;
            meta.t_in = hdr.bridge.t_in;
            meta.dst = hdr.bridge.dst;
            meta.new_src = hdr.bridge.new_src;
            meta.new_src_port = hdr.bridge.new_src_port;
            meta.new_dst_port = hdr.bridge.new_dst_port;
            meta.service_index = hdr.bridge.service_index;

            meta.arch.port_difference = 7w0 ++ intrinsic.egress_port;
            meta.arch.port_difference = meta.arch.port_difference ^ hdr.bridge.ingress_port;
            if (meta.path == Path.METAFRAME && meta.from_metalink && meta.drop_reason == DropReason.NONE) {
                hdr.ipv4.total_len = hdr.ipv4.total_len + intrinsic.pkt_length;
                hdr.udp.len = hdr.udp.len + intrinsic.pkt_length;
                meta.ipv4_changed = true;
            } else {
                if (hdr.bridge.routed == 1 && meta.drop_reason == DropReason.NONE && meta.punt_reason == PuntReason.NONE) {
                    check_hop.apply(hdr, meta);
                }
                verdict.apply(hdr, meta, for_deparser);
            }
            /* Copies of a multicast group do not leave by the ingress port. Ingress has dropped all other frames that
             * would. */
            if (meta.path == Path.LAN && meta.arch.port_difference == 0) {
                for_deparser.drop_ctl = 1;
            }
            stamp_probe.apply(hdr, meta, parsed.global_tstamp);
            if (meta.stamp != Stamp.NONE) {
                /* The deparser's checksum does not include the time stamps, so the datagram has none (RFC 768). */
                hdr.udp.checksum = 0;
                meta.udp_changed = false;
            }
            count_red.apply(meta);
        }
    }
}

control TnaEgressDeparser(packet_out packet, inout headers_t hdr, in metadata_t meta,
                          in egress_intrinsic_metadata_for_deparser_t for_deparser) {
    GatewayDeparser() gateway_deparser;
    RewriteChecksums() rewrite_checksums;
    Mirror(MIRROR_CPU) to_controller;

    apply {
        if (for_deparser.mirror_type == MIRROR_CPU) {
            to_controller.emit<mirrored_h>(meta.arch.session, { meta.arch.mirrored });
        }
        rewrite_checksums.apply(hdr, meta);
        gateway_deparser.apply(packet, hdr);
    }
}

Pipeline(TnaIngressParser(), TnaIngress(), TnaIngressDeparser(), TnaEgressParser(), TnaEgress(), TnaEgressDeparser()) pipe;

Switch(pipe) main;
