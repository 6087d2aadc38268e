/* IPv6: the route of a packet that leaves as IPv6, and the translation of headers in both directions (RFC 7915).
 *
 *   answer to a stand-in ─▶ ipv6_source ─┬─▶ ipv6_route ─┬─ via_ipv6 ─▶ ... verdict ... Ipv6Rewrite
 *   transit ─────────────────────────────┘               └─ miss ─────▶ an answer takes a tunnel to ipv6_exit
 */

#ifndef DMUX_V1MODEL_IPV6_LEAVE_P4
#define DMUX_V1MODEL_IPV6_LEAVE_P4

control RouteIpv6(inout headers_t hdr, inout metadata_t meta) {
    TunnelClients() tunnel_clients;
    ErrorToIpv6() error_to_ipv6;

    bit<8> share;
    bit<64> tunnel;

    /* `pieces` is the multicast group that makes two copies. */
    @brief("Sends the answer as IPv6, from this address.")
    @name(".from_twin") @id(ACTION_FROM_TWIN)
    action from_twin(@format(IPV6_ADDRESS) bit<128> src, bit<16> pieces) {
        meta.arch.ipv6.leaves = true;
        meta.arch.ipv6.may_exit = true;
        meta.arch.ipv6.growth = GROWTH_IPV6;
        meta.arch.ipv6.own_high = src[127:64];
        meta.arch.ipv6.own_low = src[63:0];
        meta.arch.pieces = pieces;
    }

    @brief("The IPv6 address from which a service or group answers, by its IPv4 address.")
    @name(".ipv6_source") @id(TABLE_IPV6_SOURCE)
    table ipv6_source {
        key = {
            meta.new_src : exact @name("twin") @format(IPV4_ADDRESS);
        }
        actions = {
            from_twin;
            @defaultonly NoAction;
        }
        const default_action = NoAction();
        size = IPV6_ADDRESS_SIZE;
    }

    @brief("Sets the output port, the MAC addresses and the MTU.")
    @name(".via_ipv6") @id(ACTION_VIA_IPV6)
    action via_ipv6(bit<9> port, @format(MAC_ADDRESS) bit<48> src_mac, @format(MAC_ADDRESS) bit<48> dst_mac, bit<16> mtu) {
        meta.routed = true;
        meta.egress_port = port;
        meta.hop.src_mac = src_mac;
        meta.hop.dst_mac = dst_mac;
        meta.hop.room = (length_t)mtu - (length_t)hdr.ipv4.total_len - meta.growth;
    }

    @brief("IPv6 routes, with a next hop for each of eight shares of the destinations.")
    @name(".ipv6_route") @id(TABLE_IPV6_ROUTE)
    table ipv6_route {
        key = {
            share : exact @name("share");
            meta.arch.ipv6.client_high ++ meta.arch.ipv6.client_low : lpm @name("dst") @format(IPV6_ADDRESS);
        }
        actions = {
            via_ipv6;
            @defaultonly NoAction;
        }
        const default_action = NoAction();
        size = IPV6_ROUTE_SIZE;
    }

    apply {
        if (!meta.arch.ipv6.enters) {
            ipv6_source.apply();
        }
        if (meta.path == Path.TUNNEL || (meta.path == Path.BACK && meta.arch.ipv6.leaves)) {
            tunnel_clients.apply(hdr, meta);
        } else if (meta.path == Path.GROUP && meta.arch.ipv6.leaves) {
            if (hdr.quoted.isValid()) {
                error_to_ipv6.apply(hdr, meta);
            } else if (hdr.ipv4.more_fragments == 1 && hdr.udp.isValid() && hdr.udp.checksum == 0) {
                /* IPv6 requires a checksum, which one fragment does not give. */
                meta.drop_reason = DropReason.FRAGMENT;
            } else if (hdr.ipv4.more_fragments == 1 || hdr.ipv4.fragment_offset != 0 ||
                       (hdr.ipv4.dont_fragment == 0 && hdr.ipv4.total_len > IPV6_MIN_MTU - GROWTH_IPV6)) {
                meta.arch.ipv6.growth = GROWTH_IPV6 + FRAGMENT_BYTES;
                meta.flood = hdr.ipv4.total_len > IPV4_BYTES + PIECE_BYTES;
            }
        }
        if (meta.arch.ipv6.leaves || meta.arch.way != Way.TRANSLATED) {
            meta.growth = meta.growth + (length_t)meta.arch.ipv6.growth;
        }

        if (meta.flood) {
            meta.flood_group = meta.arch.pieces;
            meta.arch.copies = meta.arch.pieces;
        } else if (meta.arch.ipv6.leaves && meta.drop_reason == DropReason.NONE) {
            if (meta.arch.ipv6.client_high[63:54] != LINK_LOCAL && meta.arch.ipv6.client_high[63:56] != MULTICAST) {
                share = 5w0 ++ stand_in(meta.arch.ipv6.client_high, meta.arch.ipv6.client_low)[26:24];
                ipv6_route.apply();
            }
            if (!meta.routed) {
                ipv6_exit.read(tunnel, 0);
                if (tunnel[31:0] == 0 || !meta.arch.ipv6.may_exit) {
                    meta.drop_reason = DropReason.NO_IPV6_ROUTE;
                } else {
                    meta.dst = tunnel[63:32];
                    meta.arch.ipv6.tunnel_src = tunnel[31:0];
                    meta.growth = meta.growth + GROWTH_PROXY;
                }
            }
        }
    }
}

/* Applies to the packets that came as IPv6 or answer an IPv6 client, if they are to be routed. */
control RouteIpv6Stage(inout headers_t hdr, inout metadata_t meta) {
    apply {
        bool came_as_ipv6 = meta.arch.ipv6.enters && meta.path != Path.ARP && meta.path != Path.LAN;
        bool is_answer = (meta.path == Path.GROUP || meta.path == Path.BACK) && !meta.to_metalink;
        bool is_to_ipv6_client = meta.dst[31:27] == STAND_INS && is_answer;
        bool goes_on = meta.drop_reason == DropReason.NONE && meta.punt_reason == PuntReason.NONE;
        if ((came_as_ipv6 || is_to_ipv6_client) && goes_on) {
            RouteIpv6.apply(hdr, meta);
        }
    }
}

/* Completes the answer to a solicitation or ping, after AnswerRewrite. */
control AnswerIpv6(inout headers_t hdr, inout metadata_t meta) {
    UpdateSum() update_sum;

    bit<16> sum;

    apply {
        hdr.ipv6.dst_high = hdr.ipv6.src_high;
        hdr.ipv6.dst_low = hdr.ipv6.src_low;
        hdr.ipv6.src_high = meta.arch.ipv6.client_high;
        hdr.ipv6.src_low = meta.arch.ipv6.client_low;
        if (meta.path == Path.ECHO) {
            hdr.ipv6.hop_limit = ORIGINATED_TTL;
            hdr.icmp.type = ICMPV6_ECHO_REPLY;
            update_sum.apply(hdr.icmp.checksum, (ICMPV6_ECHO_REQUEST ++ 8w0) - ICMP_ECHO_CHANGE, ICMPV6_ECHO_REPLY ++ 8w0, sum);
            hdr.icmp.checksum = sum;
        } else {
            hdr.ipv6.payload_len = NEIGHBOUR_DISCOVERY_BYTES + 8;
            hdr.icmp.type = ICMPV6_ADVERTISEMENT;
            /* The flags router, solicited and override. */
            hdr.icmp.rest = 0xE0000000;
            hdr.mac_option = { 2, 1, meta.hop.src_mac };
            if (hdr.ipv6.dst_high == 0 && hdr.ipv6.dst_low == 0) {
                /* Duplicate address detection is answered to all nodes. */
                hdr.icmp.rest = 0xA0000000;
                hdr.ipv6.dst_high = 0xFF02000000000000;
                hdr.ipv6.dst_low = 1;
                hdr.ethernet.dst = 0x333300000001;
            }
            hash(hdr.icmp.checksum, HashAlgorithm.csum16, 16w0,
                 { ICMPV6_WORDS(hdr), hdr.target.high, hdr.target.low, 16w0x0201, hdr.mac_option.mac }, 32w65536);
            truncate(ETHERNET_BYTES + (bit<32>)(IPV6_BYTES + NEIGHBOUR_DISCOVERY_BYTES + 8));
        }
    }
}

bit<48> sum_of_halves(in bit<64> word) {
    return (16w0 ++ word[63:32]) + (16w0 ++ word[31:0]);
}

/* A number with the same Internet checksum as both addresses. */
bit<48> address_sum(in ipv6_h ipv6) {
    return sum_of_halves(ipv6.src_high) + sum_of_halves(ipv6.src_low) + sum_of_halves(ipv6.dst_high) +
           sum_of_halves(ipv6.dst_low);
}

/* Runs after the verdict, which has rewritten hdr.ipv4, and leaves the headers of the frame's family. */
@noWarn("invalid-header")
control Ipv6Rewrite(inout headers_t hdr, inout metadata_t meta) {
    AnswerIpv6() answer_ipv6;
    ErrorRewrite() error_rewrite;

    apply {
        if (meta.drop_reason != DropReason.NONE || meta.punt_reason != PuntReason.NONE || meta.path == Path.LAN) {
            if (meta.arch.ipv6.enters) {
                if (meta.drop_reason == DropReason.TOO_BIG) {
                    hdr.packet_in.path_mtu = hdr.packet_in.path_mtu + meta.arch.ipv6.growth;
                }
                hdr.ethernet.ether_type = ETHER_TYPE_IPV6;
                hdr.vlan.setInvalid();
                hdr.ipv4.setInvalid();
                hdr.quoted.setInvalid();
                meta.ipv4_changed = false;
            }
        } else if (!meta.arch.ipv6.leaves) {
            if (!meta.to_metalink) {
                hdr.ethernet.ether_type = ETHER_TYPE_IPV4;
            }
            if (meta.arch.way != Way.TRANSLATED) {
                hdr.ipv4.protocol = IP_PROTOCOL_IPV6;
                hdr.ipv4.total_len = hdr.ipv4.total_len + meta.arch.ipv6.growth;
                hdr.inner.setInvalid();
                hdr.quoted.setInvalid();
            } else {
                meta.arch.delta.src = 0;
                meta.arch.delta.dst = 0;
                meta.arch.delta.ipv6 = ~address_sum(hdr.ipv6);
                hdr.ipv6.setInvalid();
                hdr.fragment.setInvalid();
            }
        } else if (!meta.arch.ipv6.enters) {
            hdr.ipv6 = { 6, hdr.ipv4.dscp_ecn, 0, hdr.ipv4.total_len + meta.arch.ipv6.growth - IPV6_BYTES, hdr.ipv4.protocol,
                         hdr.ipv4.ttl, meta.arch.ipv6.own_high, meta.arch.ipv6.own_low, meta.arch.ipv6.client_high,
                         meta.arch.ipv6.client_low };
            meta.arch.delta.ipv6 = address_sum(hdr.ipv6);
            if (meta.arch.ipv6.growth == GROWTH_IPV6 + FRAGMENT_BYTES) {
                hdr.ipv6.next_header = IP_PROTOCOL_FRAGMENT;
                hdr.fragment = { hdr.ipv4.protocol, 0, hdr.ipv4.fragment_offset, 0, hdr.ipv4.more_fragments,
                                 16w0 ++ hdr.ipv4.identification };
            }
            if (hdr.udp.isValid() && hdr.udp.checksum == 0) {
                meta.arch.ipv6.sum = SUM_UDP;
            }
        } else if (meta.path == Path.ARP || meta.path == Path.ECHO) {
            answer_ipv6.apply(hdr, meta);
        } else {
            hdr.ipv6.hop_limit = hdr.ipv4.ttl;
            hdr.ipv6.dscp_ecn = hdr.ipv4.dscp_ecn;
        }
        if (meta.arch.error_translated) {
            error_rewrite.apply(hdr, meta);
        }

        if (meta.arch.ipv6.leaves && meta.drop_reason == DropReason.NONE && meta.punt_reason == PuntReason.NONE) {
            bit<32> head_bytes = ETHERNET_BYTES + (bit<32>)IPV6_MIN_MTU;
            /* The updates of checksums add the IPv4 addresses. */
            if (meta.arch.ipv6.tunnel_src == 0) {
                hdr.ethernet.ether_type = ETHER_TYPE_IPV6;
                hdr.ipv4.src = 0;
                hdr.ipv4.dst = 0;
                hdr.ipv4.setInvalid();
                meta.ipv4_changed = false;
            } else {
                hdr.ethernet.ether_type = ETHER_TYPE_IPV4;
                hdr.ipv4 = { 4, 5, hdr.ipv6.dscp_ecn, hdr.ipv6.payload_len + (IPV4_BYTES + IPV6_BYTES), 0, 0, 1, 0, 0,
                             ORIGINATED_TTL, IP_PROTOCOL_IPV6, 0, meta.arch.ipv6.tunnel_src, meta.dst };
                meta.arch.delta.ipv6 = meta.arch.delta.ipv6 + (16w0 ++ ~hdr.ipv4.src) + (16w0 ++ ~hdr.ipv4.dst);
                head_bytes = head_bytes + GROWTH_PROXY;
            }
            if (meta.arch.piece == HEAD) {
                truncate(head_bytes);
            }
        }
    }
}

/* Applies to the packets that came or leave as IPv6, also to dropped and punted ones. */
control RewriteIpv6Stage(inout headers_t hdr, inout metadata_t meta) {
    apply {
        if (meta.arch.ipv6.enters || meta.arch.ipv6.leaves) {
            Ipv6Rewrite.apply(hdr, meta);
        }
    }
}

#endif
