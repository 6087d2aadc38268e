/* Group: load balancing of anycast groups. Translates the addresses of a client's packet to a member of the group, and
 * those of the member's answers back. The client sees only the group's address, the member only an address and port of
 * the gateway (SNAT).
 *
 *   anycast_address ─┬─ group_address ─▶ group ─▶ Flows ── client ▶ group      ⇒  gateway:q ▶ member
 *                    └─ flow_address ───────────▶       ── member ▶ gateway:q  ⇒  group ▶ client
 *
 * An ICMP error about a packet of a flow goes to the packet's sender, with the quoted packet translated back.
 *
 * If all members have joined at other gateways, the client's packet is tunnelled unchanged to one of them, which
 * translates it. There, proxy_source accepts the tunnel, and the packet goes to no third gateway.
 *
 * The hash bucket of a new flow selects its member (select_member.p4). The port q is the index of the flow's cell in the
 * switch's registers (arch/v1model/flows.p4), so the controller is not involved.
 */

#ifndef DMUX_GROUP_P4
#define DMUX_GROUP_P4

/* Removes the tunnel of another gateway. An ICMP error about a tunnel is punted, because the controller keeps the path
 * MTU between gateways. */
control LeaveTunnel(inout headers_t hdr, inout metadata_t meta) {
    UpdateSum() update_sum;
    ReadMark() read_mark;

    bit<32> peer;
    bit<32> own;
    bit<2> ecn;
    bit<16> sum;

    @brief("Accepts the tunnel of another gateway.")
    @name(".accept_proxied")
    @id(ACTION_ACCEPT_PROXIED)
    action accept_proxied() {
        meta.arch.from_proxy = true;
    }

    /* All other tunnels are forwarded like any packet. */
    @brief("The tunnels by which other gateways send clients of anycast groups to this one.")
    @name(".proxy_source")
    @id(TABLE_PROXY_SOURCE)
    table proxy_source {
        key = {
            peer : exact @name("src") @format(IPV4_ADDRESS);
            own : exact @name("dst") @format(IPV4_ADDRESS);
        }
        actions = { accept_proxied; @defaultonly NoAction; }
        const default_action = NoAction();
        size = PROXY_SOURCE_SIZE;
    }

    apply {
        peer = hdr.ipv4.src;
        own = hdr.ipv4.dst;
        if (!hdr.inner.isValid()) {
            peer = hdr.quoted.dst;
            own = hdr.quoted.src;
        }
        proxy_source.apply();
        if (meta.arch.from_proxy && hdr.ipv4.identification[15:8] != 0) {
            read_mark.apply(hdr, meta);
        }
        if (!hdr.inner.isValid()) {
            if (meta.arch.from_proxy) {
                meta.arch.from_proxy = false;
                meta.punt_reason = PuntReason.TOO_BIG;
            }
        } else if (meta.arch.from_proxy && (hdr.ipv4.dscp_ecn[1:0] != ECN_CE || hdr.inner.dscp_ecn[1:0] != 0)) {
            /* The client's packet keeps its DSCP, and gets the congestion mark of the tunnel (RFC 6040, 4.2). A mark on a packet
             * without ECN is a fault: that packet stays in its tunnel, and is dropped. */
            ecn = hdr.inner.dscp_ecn[1:0];
            if (ecn != 0 && hdr.ipv4.dscp_ecn[1:0] == ECN_CE) {
                ecn = ECN_CE;
            } else if (ecn == ECN_ECT_0 && hdr.ipv4.dscp_ecn[1:0] == ECN_ECT_1) {
                ecn = ECN_ECT_1;
            }
            if (ecn != hdr.inner.dscp_ecn[1:0]) {
                update_sum.apply(hdr.inner.checksum, 14w0 ++ hdr.inner.dscp_ecn[1:0], 14w0 ++ ecn, sum);
                hdr.inner.checksum = sum;
                hdr.inner.dscp_ecn = hdr.inner.dscp_ecn[7:2] ++ ecn;
            }
            hdr.ipv4 = hdr.inner;
            hdr.inner.setInvalid();
            meta.dst = hdr.ipv4.dst;
            meta.protocol = hdr.ipv4.protocol;
            if (hdr.tcp.isValid()) {
                meta.src_port = hdr.tcp.src_port;
                meta.dst_port = hdr.tcp.dst_port;
            } else if (hdr.udp.isValid() && hdr.ipv4.more_fragments == 0) {
                meta.src_port = hdr.udp.src_port;
                meta.dst_port = hdr.udp.dst_port;
            }
        }
    }
}

/* The ports of packets without a transport header: an ICMP error has those of the quoted packet, and a fragment those of its
 * datagram. Others belong to no flow. */
control FindPorts(in headers_t hdr, inout metadata_t meta) {
    FragmentPorts() fragment_ports;

    apply {
        if (hdr.quoted.isValid()) {
            /* The error goes to the sender of the quoted packet. */
            meta.protocol = hdr.quoted.protocol;
            meta.src_port = hdr.quoted.dst_port;
            meta.dst_port = hdr.quoted.src_port;
        } else {
            if (hdr.ipv4.more_fragments == 1 || hdr.ipv4.fragment_offset != 0) {
                fragment_ports.apply(hdr, meta);
            }
            if (meta.dst_port == 0) {
                meta.arch.anycast = ANYCAST_NONE;
            }
        }
    }
}

control Group(inout headers_t hdr, inout metadata_t meta) {
    LeaveTunnel() leave_tunnel;
    FindPorts() find_ports;
    GroupFilter() group_filter;
    Flows() flows;
    Unreachable() unreachable;

    @brief("Marks an address at which some ports belong to groups.")
    @name(".group_address")
    @id(ACTION_GROUP_ADDRESS)
    action group_address() {
        meta.arch.anycast = ANYCAST_GROUP;
    }

    /* All ports of the address are for flows, except those of services. */
    @brief("Marks the address from which members get their flows.")
    @name(".flow_address")
    @id(ACTION_FLOW_ADDRESS)
    action flow_address() {
        meta.arch.anycast = ANYCAST_FLOW;
    }

    @brief("Marks one of several addresses from which members get their flows.")
    @name(".numbered_flow_address")
    @id(ACTION_NUMBERED_FLOW_ADDRESS)
    action numbered_flow_address(bit<8> number) {
        meta.arch.anycast = ANYCAST_FLOW;
        meta.arch.flow_number = number[3:0];
    }

    /* The only lookup for packets that do not belong to a group. */
    @brief("The addresses of anycast groups, and those whose ports identify flows.")
    @name(".anycast_address")
    @id(TABLE_ANYCAST_ADDRESS)
    table anycast_address {
        key = { hdr.ipv4.dst : exact @name("dst") @format(IPV4_ADDRESS); }
        actions = { group_address; flow_address; numbered_flow_address; @defaultonly NoAction; }
        const default_action = NoAction();
        size = ANYCAST_ADDRESS_SIZE;
    }

    @brief("Names the first port of the range.")
    @name(".to_first_port")
    @id(ACTION_TO_FIRST_PORT)
    action to_first_port(bit<16> first) {
        meta.arch.group_port = first;
    }

    /* The further ports of groups with a range. They keep their numbers on the way to a member. */
    @brief("Maps each port of a group's range to the first one.")
    @name(".group_ports")
    @id(TABLE_GROUP_PORTS)
    table group_ports {
        key = {
            hdr.ipv4.dst : exact @name("dst") @format(IPV4_ADDRESS);
            meta.protocol : exact @name("protocol");
            meta.dst_port : lpm @name("dst_port");
        }
        actions = { to_first_port; @defaultonly NoAction; }
        const default_action = NoAction();
        size = GROUP_PORTS_SIZE;
    }

    /* The mask is the number of the group's buckets, a power of two, minus one. */
    @brief("Balances the group's clients over its buckets, by their addresses.")
    @name(".to_members")
    @id(ACTION_TO_MEMBERS)
    action to_members(bit<16> mask, @format(IPV4_ADDRESS) bit<32> gateway_addr) {
        meta.path = Path.GROUP;
        meta.arch.bucket_mask = mask;
        meta.arch.proxied_mask = mask;
        meta.new_src = gateway_addr;
        meta.arch.flow_addr = gateway_addr;
        meta.arch.affinity = true;
    }

    /* The same with all options of gateways and groups: members see clients at several addresses from flow_addr on
     * (last_flow_addr is the number of the last one, a power of two minus one), the flows of a client may go to several
     * members, and tunnelled packets have separate buckets. */
    @brief("As to_members, with flow addresses, a choice of affinity, and buckets for packets from other gateways.")
    @name(".to_members_by")
    @id(ACTION_TO_MEMBERS_BY)
    action to_members_by(bit<16> mask, @format(IPV4_ADDRESS) bit<32> gateway_addr, @format(IPV4_ADDRESS) bit<32> flow_addr,
                         bit<8> last_flow_addr, bit<1> affinity, bit<16> first_proxied, bit<16> proxied_mask) {
        meta.path = Path.GROUP;
        meta.arch.bucket_mask = mask;
        meta.arch.first_proxied = first_proxied;
        meta.arch.proxied_mask = proxied_mask;
        meta.new_src = gateway_addr;
        meta.arch.flow_addr = flow_addr;
        meta.arch.flow_number = last_flow_addr[3:0];
        meta.arch.affinity = affinity == 1;
    }

    /* The parameters are those of to_members_by. The number of a copy is added to its bucket. */
    @brief("Copies each packet to several members, by a multicast group.")
    @name(".to_copies")
    @id(ACTION_TO_COPIES)
    action to_copies(bit<16> mask, @format(IPV4_ADDRESS) bit<32> gateway_addr, @format(IPV4_ADDRESS) bit<32> flow_addr,
                     bit<8> last_flow_addr, bit<1> affinity, bit<16> copies) {
        meta.path = Path.GROUP;
        meta.arch.bucket_mask = mask;
        meta.new_src = gateway_addr;
        meta.arch.flow_addr = flow_addr;
        meta.arch.flow_number = last_flow_addr[3:0];
        meta.arch.affinity = affinity == 1;
        meta.arch.copies = copies;
    }

    @brief("The anycast groups, by address, protocol and port.")
    @name(".group")
    @id(TABLE_GROUP)
    table group {
        key = {
            hdr.ipv4.dst : exact @name("dst") @format(IPV4_ADDRESS);
            meta.protocol : exact @name("protocol");
            meta.arch.group_port : exact @name("dst_port");
        }
        actions = { to_members; to_members_by; to_copies; @defaultonly NoAction; }
        const default_action = NoAction();
        size = GROUP_SIZE;
    }

    apply {
        if (hdr.inner.isValid() ||
            (hdr.quoted.isValid() && (hdr.quoted.protocol == IP_PROTOCOL_IPV4 || hdr.quoted.protocol == IP_PROTOCOL_IPV6))) {
            leave_tunnel.apply(hdr, meta);
        }
        anycast_address.apply();
        if (meta.arch.anycast != ANYCAST_NONE && !hdr.inner.isValid() && meta.punt_reason == PuntReason.NONE) {
            if (meta.dst_port == 0) {
                find_ports.apply(hdr, meta);
            }
            if (meta.arch.anycast == ANYCAST_GROUP) {
                meta.arch.group_port = meta.dst_port;
                group_ports.apply();
                group.apply();
                /* The client's own gateway filters. ICMP errors come from any router. */
                if (!meta.arch.from_proxy && !hdr.quoted.isValid() && !meta.arch.again) {
                    group_filter.apply(hdr, meta);
                }
            }
            if (meta.drop_reason == DropReason.FILTERED) {
                /* Neither a flow nor copies. */
            } else if (meta.arch.copies != 0 && meta.arch.copy == 0 && !hdr.quoted.isValid()) {
                /* The packet leaves ingress unchanged, and each copy enters it again. */
                meta.path = Path.LAN;
                meta.flood = true;
                meta.flood_group = meta.arch.copies;
                meta.ipv4_changed = true;
            } else if (meta.path == Path.GROUP || (meta.arch.anycast == ANYCAST_FLOW && !meta.arch.from_proxy)) {
                flows.apply(hdr, meta);
                if (meta.drop_reason == DropReason.UNKNOWN_FLOW || meta.drop_reason == DropReason.NO_BUCKET) {
                    unreachable.apply(hdr, meta);
                }
            }
        }
        if ((meta.arch.from_proxy || meta.arch.ipv6.enters) && meta.path == Path.TRANSIT && meta.drop_reason != DropReason.FILTERED) {
            /* Gateways accept tunnelled packets only for groups, and route none to a twin. */
            unreachable.apply(hdr, meta);
            meta.drop_reason = DropReason.NO_SERVICE;
            if (hdr.ipv4.fragment_offset != 0) {
                meta.drop_reason = DropReason.FRAGMENT;
            }
        }
    }
}

/* Applies to the packets in transit, among which are those of groups. They take the path GROUP. A packet to a
 * service never gets here, because ServiceStage gives it another path or drops it. */
control GroupStage(inout headers_t hdr, inout metadata_t meta) {
    apply {
        bool goes_on = meta.drop_reason == DropReason.NONE && meta.punt_reason == PuntReason.NONE;
        if (meta.path == Path.TRANSIT && goes_on && !meta.arch.ipv6.leaves) {
            Group.apply(hdr, meta);
        }
    }
}

/* In egress: sends each copy of a packet through ingress again. In their multicast group, the egress ports are only the
 * numbers of the copies. */
control RecirculateCopy(inout metadata_t meta, inout standard_metadata_t intrinsic) {
    apply {
        if (meta.flood && meta.arch.copies != 0) {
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
        }
    }
}

/* Limits the segments that a client sends to what fits a tunnel between gateways, as its packets may enter at another one
 * at any time. Many clients drop the ICMP errors of path MTU discovery. */
control ClampMss(inout headers_t hdr, in bit<16> most) {
    UpdateSum() update_sum;

    bit<16> sum;

    apply {
        if (hdr.mss.isValid() && hdr.mss.size > most) {
            update_sum.apply(hdr.tcp.checksum, hdr.mss.size, most, sum);
            hdr.tcp.checksum = sum;
            hdr.mss.size = most;
        }
    }
}

control GroupRewrite(inout headers_t hdr, inout metadata_t meta) {
    SaveFlowWords() save_flow_words;
    ClampMss() clamp_mss;

    apply {
        if (meta.arch.way != Way.TRANSLATED) {
            /* The path between the gateways counts as one hop, and the other gateway decrements the TTL. */
            hdr.inner = hdr.ipv4;
            hdr.ipv4.total_len = hdr.ipv4.total_len + IPV4_BYTES;
            hdr.ipv4.identification = meta.arch.new_mark ++ 8w0;
            hdr.ipv4.dont_fragment = 1;
            hdr.ipv4.more_fragments = 0;
            hdr.ipv4.fragment_offset = 0;
            hdr.ipv4.ttl = ORIGINATED_TTL;
            hdr.ipv4.protocol = IP_PROTOCOL_IPV4;
            hdr.ipv4.src = meta.new_src;
        } else {
            clamp_mss.apply(hdr, TUNNEL_MSS - meta.arch.ipv6.growth);
            save_flow_words.apply(hdr, meta);
        }
        hdr.ipv4.dst = meta.dst;
        if (meta.arch.way != Way.TRANSLATED) {
            /* The client's packet stays unchanged in the tunnel. */
        } else if (hdr.quoted.isValid()) {
            /* The quoted packet must look as the receiver of the error has sent it. */
            hdr.quoted.src = meta.dst;
            hdr.quoted.src_port = meta.new_dst_port;
            hdr.quoted.dst = meta.new_src;
            hdr.quoted.dst_port = meta.new_src_port;
            if (hdr.icmp.type == ICMP_UNREACHABLE && hdr.icmp.code == ICMP_FRAGMENTATION_NEEDED) {
                /* The next hop would drop a packet with its own address as the source. Only traceroute needs that address. */
                hdr.ipv4.src = meta.new_src;
            }
        } else {
            hdr.ipv4.src = meta.new_src;
            if (hdr.tcp.isValid()) {
                hdr.tcp.src_port = meta.new_src_port;
                hdr.tcp.dst_port = meta.new_dst_port;
            } else {
                hdr.udp.src_port = meta.new_src_port;
                hdr.udp.dst_port = meta.new_dst_port;
            }
        }
    }
}

#endif
