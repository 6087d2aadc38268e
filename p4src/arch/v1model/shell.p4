/* The gateway for v1model (BMv2 and the embedded switch), as p4c compiles it. Translates between standard_metadata and
 * the metadata of the shared controls. */

#include <core.p4>
#include <v1model.p4>

#include "types.p4"
#include "portability.p4"
#include "sizes.p4"
#include "../../include/ids.p4"
#include "../../include/constants.p4"
#include "../../include/headers.p4"
#include "../../include/parser.p4"
#include "../../normalise.p4"

#include "objects.p4"
#include "checksum.p4"
#include "packet_io.p4"
#include "second_chance.p4"
#include "../../select_member.p4"
#include "fragments.p4"
#include "suspicions.p4"
#include "filters.p4"
#include "flows.p4"
#include "../../group.p4"

#include "../../gateway.p4"
#include "decisions.p4"
#include "verdict.p4"

#include "ipv6/errors.p4"
#include "ipv6/fragments.p4"
#include "ipv6/tunnel_clients.p4"
#include "ipv6/enter.p4"
#include "ipv6/leave.p4"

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
    PriorityTag() priority_tag;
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
    ProtocolFilter() protocol_filter;
    Group() group;
    Unreachable() unreachable;
    EnterIpv6() enter_ipv6;
    RouteIpv6() route_ipv6;
    Ipv6Rewrite() ipv6_rewrite;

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

        priority_tag.apply(hdr, meta);
        port_role.apply(hdr, meta);
        if (hdr.ipv4.isValid()) {
            check_ipv4.apply(hdr, meta);
            if (meta.role != ROLE_CPU) {
                source_guard.apply(hdr, meta);
            }
        } else if (hdr.vlan.isValid() && hdr.ipv6.isValid()) {
            meta.ether_type = ETHER_TYPE_IPV6;
            meta.frame_len = meta.frame_len - VLAN_BYTES;
        }
        admit.apply(hdr, meta);
        if (hdr.ipv6.isValid()) {
            enter_ipv6.apply(hdr, meta);
        }

        if (meta.drop_reason == DropReason.NONE && !meta.arch.ipv6.leaves) {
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
                if (!meta.arch.ipv6.enters) {
                    mark_undeliverable.apply(hdr, meta);
                    punt.apply(hdr, meta);
                    meta.punt_reason = meta.punt_rule;
                }
                if (meta.path == Path.TRANSIT && meta.punt_reason == PuntReason.NONE) {
                    if (hdr.ipv4.isValid()) {
                        service.apply(hdr, meta);
                        check_service.apply(hdr, meta);
                        meta.path = meta.service_path;
                        meta.drop_reason = meta.service_fault;
                        if (meta.service == SERVICE_NONE) {
                            group.apply(hdr, meta);
                        } else if (meta.path == Path.TUNNEL && meta.role != ROLE_CPU) {
                            protocol_filter.apply(hdr, meta);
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
            if (meta.drop_reason == DropReason.NONE &&
                ((meta.arch.ipv6.enters && meta.path != Path.ARP && meta.path != Path.LAN) ||
                 (IS_STAND_IN(meta.dst) && (meta.path == Path.GROUP || meta.path == Path.BACK) && !meta.to_metalink))) {
                route_ipv6.apply(hdr, meta);
            }
        }
        if (meta.drop_reason == DropReason.NONE && (meta.punt_reason == PuntReason.NONE || meta.path == Path.ARP) &&
            meta.path != Path.PACKET_OUT && meta.path != Path.LAN) {
            meta.length = (length_t)hdr.ipv4.total_len + meta.growth;
            if (meta.to_metalink) {
                metalink_out.apply(hdr, meta);
                if (meta.drop_reason == DropReason.NONE) {
                    check_hop.apply(hdr, meta);
                }
            } else if (meta.arch.ipv6.leaves && meta.arch.ipv6.tunnel_src == 0) {
                check_hop.apply(hdr, meta);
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
        if (meta.arch.ipv6.enters || meta.arch.ipv6.leaves) {
            ipv6_rewrite.apply(hdr, meta);
        }
    }
}

control V1Egress(inout headers_t hdr, inout metadata_t meta, inout standard_metadata_t intrinsic) {
    StampProbe() stamp_probe;

    apply {
        if (meta.flood && meta.arch.copies != 0) {
            /* In this multicast group the egress ports are only numbers of copies. */
            meta.arch.copy = intrinsic.egress_port[7:0];
            meta.arch.again = true;
            if (meta.arch.ipv6.leaves) {
                meta.arch.piece = meta.arch.copy;
            }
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
