/* IPv6: checks a packet, and represents it by an IPv4 header, so that the other stages need no second form. There the
 * client has a stand-in, which is a hash of its address, and the service or group has its IPv4 address, the twin.
 *
 *   (ipv6_peer) ─▶ ipv6_guard ─▶ ipv6_address ─┬─ to_twin ──────▶ service, group
 *                                              ├─ own_address ──▶ solicitations and pings are answered
 *                                              └─ miss ─────────▶ transit, only of answers (leave.p4)
 */

#ifndef DMUX_V1MODEL_IPV6_ENTER_P4
#define DMUX_V1MODEL_IPV6_ENTER_P4

/* The last gateway that has tunnelled a client's packet to this one, and this one's address. */
@name(".ipv6_exit") @id(REGISTER_IPV6_EXIT)
register<bit<64>, bit<32>>(1) ipv6_exit;

/* Solicitations and advertisements (RFC 4861, 7.1). */
control NeighbourDiscovery(in headers_t hdr, inout metadata_t meta, in bool is_answered) {
    apply {
        if (hdr.ipv6.hop_limit != 255 || hdr.icmp.code != 0 || meta.checksum_failed || meta.arch.from_proxy ||
            hdr.ethernet.src[40:40] == 1 || hdr.ipv6.src_high[63:56] == MULTICAST) {
            meta.drop_reason = DropReason.BAD_NEIGHBOUR_DISCOVERY;
        } else if (hdr.icmp.type == ICMPV6_ADVERTISEMENT && meta.arch.for_us) {
            meta.punt_reason = PuntReason.ARP_REPLY;
        } else if (hdr.icmp.type == ICMPV6_SOLICITATION && is_answered && meta.role != ROLE_CPU) {
            meta.path = Path.ARP;
            meta.egress_port = meta.ingress_port;
            meta.hop.src_mac = hdr.ethernet.dst ^ meta.mac_difference;
        } else {
            meta.drop_reason = DropReason.NOT_FOR_US;
        }
    }
}

/* Prepares a packet to a twin for the stages of services and groups. */
control FromClient(inout headers_t hdr, inout metadata_t meta) {
    ErrorFromIpv6() error_from_ipv6;
    CheckFragment() check_fragment;

    apply {
        meta.arch.ipv6.leaves = false;
        meta.arch.ipv6.client_high = hdr.ipv6.src_high;
        meta.arch.ipv6.client_low = hdr.ipv6.src_low;
        hdr.ipv4.dst = meta.dst;
        hdr.ipv4.src = stand_in(hdr.ipv6.src_high, hdr.ipv6.src_low);
        /* The client cannot make its packets shorter than the minimum MTU, so routers may fragment those. */
        if (hdr.ipv6.payload_len <= IPV6_MIN_MTU - IPV6_BYTES) {
            hdr.ipv4.dont_fragment = 0;
            hdr.ipv4.identification = hdr.tcp.isValid() ? hdr.tcp.checksum : hdr.udp.checksum;
        }

        if (hdr.tcp.isValid()) {
            meta.src_port = hdr.tcp.src_port;
            meta.dst_port = hdr.tcp.dst_port;
        } else if (hdr.udp.isValid() && hdr.udp.checksum == 0) {
            meta.drop_reason = DropReason.BAD_IP_CHECKSUM;
        } else if (hdr.fragment.isValid()) {
            meta.arch.ipv6.growth = GROWTH_IPV6 + FRAGMENT_BYTES;
            hdr.ipv4.total_len = hdr.ipv4.total_len - FRAGMENT_BYTES;
            hdr.ipv4.identification = hdr.fragment.identification[15:0];
            hdr.ipv4.dont_fragment = 0;
            hdr.ipv4.more_fragments = hdr.fragment.more;
            hdr.ipv4.fragment_offset = hdr.fragment.offset;
            hdr.ipv4.protocol = hdr.fragment.next_header;
            if (!meta.arch.again) {
                check_fragment.apply(hdr, meta);
            }
        } else if (hdr.shim.isValid()) {
            /* Routers limit and balance by address, so a /64 is one client. */
            hdr.ipv4.src = stand_in(hdr.ipv6.src_high, 64w0);
        } else if (hdr.quoted_ports.isValid()) {
            hdr.ipv4.identification = hdr.icmp.checksum;
            error_from_ipv6.apply(hdr, meta);
        } else if (!hdr.udp.isValid()) {
            meta.drop_reason = DropReason.NO_SERVICE;
        }
        if (hdr.udp.isValid() && hdr.ipv4.more_fragments == 0) {
            meta.src_port = hdr.udp.src_port;
            meta.dst_port = hdr.udp.dst_port;
        }
        meta.protocol = hdr.ipv4.protocol;
    }
}

control EnterIpv6(inout headers_t hdr, inout metadata_t meta) {
    Piece() piece;
    NeighbourDiscovery() neighbour_discovery;
    FromClient() from_client;

    /* The controller checks over IPv6 only if the program has this counter. */
    @name(".ipv6_check_answers") @id(COUNTER_IPV6_CHECK_ANSWERS)
    counter<bit<32>>(1, CounterType.packets_and_bytes) check_answers;

    bool from_member;
    bool has_ipv6;
    /* The source is the address of a service or group. */
    bool is_answer;
    bool is_own;
    bool is_answered;
    bit<64> tunnel;

    @brief("Accepts a tunnel from another gateway.")
    @name(".from_gateway") @id(ACTION_FROM_GATEWAY)
    action from_gateway() {
        meta.arch.from_proxy = true;
    }

    @brief("Accepts a tunnel with the answers of a direct member.")
    @name(".from_direct_member") @id(ACTION_FROM_DIRECT_MEMBER)
    action from_direct_member() {
        from_member = true;
    }

    /* Other tunnels are forwarded like any packet. */
    @brief("The tunnels of IPv6 in IPv4 that end at this gateway.")
    @name(".ipv6_peer") @id(TABLE_IPV6_PEER)
    table ipv6_peer {
        key = {
            hdr.ipv4.src : exact @name("src") @format(IPV4_ADDRESS);
            hdr.ipv4.dst : exact @name("dst") @format(IPV4_ADDRESS);
        }
        actions = {
            from_gateway;
            from_direct_member;
            @defaultonly NoAction;
        }
        const default_action = NoAction();
        size = IPV6_PEER_SIZE;
    }

    @brief("Accepts the source.")
    @name(".allow_ipv6") @id(ACTION_ALLOW_IPV6)
    action allow_ipv6() {
        has_ipv6 = true;
    }

    /* Packets in transit from such a source may be the answers of other gateways. */
    @brief("Refuses the source. With answers 1, its packets may still pass in transit.")
    @name(".deny_ipv6") @id(ACTION_DENY_IPV6)
    action deny_ipv6(bit<1> answers) {
        has_ipv6 = true;
        meta.spoofed = true;
        is_answer = answers == 1;
    }

    @brief("IPv6 sources that the gateway accepts or refuses. A miss drops the packet, so a gateway without entries has no IPv6.")
    @name(".ipv6_guard") @id(TABLE_IPV6_GUARD)
    table ipv6_guard {
        key = {
            hdr.ipv6.src_high ++ hdr.ipv6.src_low : lpm @name("src") @format(IPV6_ADDRESS);
        }
        actions = {
            allow_ipv6;
            deny_ipv6;
            @defaultonly NoAction;
        }
        const default_action = NoAction();
        size = IPV6_ADDRESS_SIZE;
    }

    @brief("Marks an address of the gateway: pings are answered, and with advertised 1 neighbour solicitations too.")
    @name(".own_address") @id(ACTION_OWN_ADDRESS)
    action own_address(bit<1> advertised) {
        is_own = true;
        is_answered = advertised == 1;
    }

    @brief("As own_address, and hands other packets to the service or group with this IPv4 address.")
    @name(".to_twin") @id(ACTION_TO_TWIN)
    action to_twin(@format(IPV4_ADDRESS) bit<32> twin, bit<1> advertised) {
        is_own = true;
        is_answered = advertised == 1;
        meta.dst = twin;
    }

    @brief("The gateway's IPv6 addresses, and those of its services and groups.")
    @name(".ipv6_address") @id(TABLE_IPV6_ADDRESS)
    table ipv6_address {
        key = {
            meta.arch.ipv6.client_high ++ meta.arch.ipv6.client_low : lpm @name("dst") @format(IPV6_ADDRESS);
        }
        actions = {
            own_address;
            to_twin;
            @defaultonly NoAction;
        }
        const default_action = NoAction();
        size = IPV6_ADDRESS_SIZE;
    }

    apply {
        from_member = false;
        has_ipv6 = false;
        is_answer = false;
        is_own = false;
        is_answered = false;
        tunnel = 0;
        if (meta.arch.piece != 0) {
            piece.apply(hdr, meta);
        } else if (!hdr.ipv4.isValid()) {
            if (meta.drop_reason == DropReason.NOT_FOR_US && hdr.target.isValid() && hdr.ethernet.dst[47:24] == 0x3333FF) {
                meta.drop_reason = DropReason.NONE;
            }
        } else if (meta.drop_reason == DropReason.NONE && meta.path == Path.TRANSIT &&
                   (hdr.ipv4.dscp_ecn[1:0] != ECN_CE || hdr.ipv6.dscp_ecn[1:0] != 0)) {
            ipv6_peer.apply();
            if (meta.arch.from_proxy && is_mid_connection(hdr) && hdr.ipv4.identification[15:8] <= LAST_MARK) {
                meta.arch.mark = hdr.ipv4.identification[15:8];
                meta.arch.peer = hdr.ipv4.src;
            }
            if (from_member && hdr.ipv6.dst_high == CHECK_NETWORK) {
                /* The answer stays in its tunnel, and PuntStage takes it. */
                meta.punt_rule = PuntReason.CONTROL;
                check_answers.count(0);
            } else if (meta.arch.from_proxy || from_member) {
                tunnel = hdr.ipv4.src ++ hdr.ipv4.dst;
                if (hdr.ipv4.dscp_ecn[1:0] == ECN_CE) {
                    hdr.ipv6.dscp_ecn = hdr.ipv6.dscp_ecn[7:2] ++ ECN_CE;
                }
                hdr.ipv4.setInvalid();
            }
        }

        if (meta.drop_reason == DropReason.NONE && meta.path != Path.ACCESS && !hdr.ipv4.isValid()) {
            meta.arch.ipv6.enters = true;
            meta.arch.ipv6.leaves = true;
            meta.arch.ipv6.growth = GROWTH_IPV6;
            meta.arch.ipv6.client_high = hdr.ipv6.dst_high;
            meta.arch.ipv6.client_low = hdr.ipv6.dst_low;
            meta.dst = 0;
            hdr.ipv4 = { 4, 5, hdr.ipv6.dscp_ecn, hdr.ipv6.payload_len + IPV4_BYTES, 0, 0, 1, 0, 0, hdr.ipv6.hop_limit,
                         hdr.ipv6.next_header, 0, 0, 0 };
            if (hdr.target.isValid()) {
                meta.arch.ipv6.client_high = hdr.target.high;
                meta.arch.ipv6.client_low = hdr.target.low;
            }
            ipv6_guard.apply();
            ipv6_address.apply();

            if (!has_ipv6) {
                meta.drop_reason = DropReason.UNSUPPORTED_ETHERTYPE;
            } else if (hdr.ipv6.version != 6) {
                meta.drop_reason = DropReason.BAD_IP_VERSION;
            } else if (meta.path == Path.ORIGINATE) {
                if (is_own) {
                    meta.drop_reason = DropReason.NO_SERVICE;
                }
            } else if ((bit<32>)hdr.ipv6.payload_len + (ETHERNET_BYTES + (bit<32>)IPV6_BYTES) > meta.frame_len) {
                meta.drop_reason = DropReason.BAD_IP_LENGTH;
            } else if (tunnel != 0 && (is_own ? from_member || meta.dst == 0 : !is_answer)) {
                /* Tunnels bring only clients' packets from gateways, and answers. */
                meta.drop_reason = DropReason.NO_SERVICE;
            } else if (hdr.target.isValid()) {
                neighbour_discovery.apply(hdr, meta, is_answered);
            } else if (meta.spoofed && (is_own || !is_answer)) {
                meta.drop_reason = DropReason.SPOOFED_SOURCE;
            } else if (!is_own && !is_answer) {
                /* A gateway is no IPv6 router, so it leaves alone the packets of a kernel with the same MAC address. */
                meta.drop_reason = DropReason.NOT_FOR_US;
            } else if (hdr.icmp.isValid() && hdr.icmp.type == ICMPV6_ECHO_REQUEST && is_own && tunnel == 0 &&
                       meta.role != ROLE_CPU && hdr.ethernet.src[40:40] == 0) {
                meta.path = Path.ECHO;
                meta.punt_reason = PuntReason.ECHO;
                meta.egress_port = meta.ingress_port;
                meta.hop.src_mac = hdr.ethernet.dst;
            } else if (hdr.ipv6.src_high[63:54] == LINK_LOCAL && !(is_own && hdr.quoted_ports.isValid())) {
                meta.drop_reason = DropReason.SPOOFED_SOURCE;
            } else if (hdr.ipv6.next_header == IP_PROTOCOL_HOP_BY_HOP ||
                       (is_own && (hdr.ipv6.next_header == IP_PROTOCOL_ROUTING || hdr.ipv6.next_header == IP_PROTOCOL_OPTIONS))) {
                meta.drop_reason = DropReason.IP_OPTIONS;
            } else if (meta.dst != 0) {
                from_client.apply(hdr, meta);
                if (meta.arch.from_proxy && (meta.arch.mark == 0 || meta.arch.mark & MARK_TRY != 0)) {
                    ipv6_exit.write(0, tunnel);
                }
            } else if (is_own) {
                /* A sweep of the prefix gets no answers, which would use up the rate of those for groups. */
                meta.drop_reason = DropReason.NO_SERVICE;
            }
        }
        meta.arch.ipv6.may_exit = from_member || meta.path == Path.ORIGINATE;
    }
}

/* Applies to every IPv6 packet, also to one in a tunnel. */
control EnterIpv6Stage(inout headers_t hdr, inout metadata_t meta) {
    apply {
        if (hdr.ipv6.isValid()) {
            EnterIpv6.apply(hdr, meta);
        }
    }
}

#endif
