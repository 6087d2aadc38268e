/* Route: selects the next hop for a packet by meta.dst (its destination, or the address that an earlier stage has set).
 *
 *   ipv4_route ─┬─ via ─────────────────────────────▶ nexthop ─▶ ... check hop, verdict ... RouteRewrite
 *               ├─ via_group ─▶ first + (hash & mask) ─▶
 *               └─ drop_local: ours. ARP requests and pings are answered (answer.p4), all else is dropped
 *
 * For an ARP request, the lookup only determines whether the target address is ours.
 */

#ifndef DMUX_ROUTE_P4
#define DMUX_ROUTE_P4

control Route(in headers_t hdr, inout metadata_t meta) {
    @brief("Selects one next hop.")
    @name(".via")
    @id(ACTION_VIA)
    action via(@refers_to("nexthop", "nexthop") bit<16> nexthop) {
        meta.nexthop = nexthop;
        meta.routed = true;
    }

    /* mask is the number of members, a power of two, minus one. */
    @brief("Selects the next hop first + (hash & mask), by the hash of addresses, protocol and ports.")
    @name(".via_group")
    @id(ACTION_VIA_GROUP)
    action via_group(@refers_to("nexthop", "nexthop") bit<16> first, bit<16> mask) {
        meta.nexthop = first;
        meta.routed = true;
        MASK_MEMBER(meta, mask);
    }

    @brief("Marks an address of the gateway: ARP requests and pings are answered, and other packets without a service are dropped or punted.")
    @name(".drop_local")
    @id(ACTION_DROP_LOCAL)
    action drop_local() {
        meta.drop_reason = DropReason.NO_SERVICE;
        /* For an ARP request: zero for an announcement, which needs no answer (RFC 5227, 3), and for an address that is
         * not ours. */
        meta.sender_difference = hdr.arp_request.sender ^ hdr.arp_request.target;
    }

    @brief("IPv4 routes, and the gateway's own addresses.")
    @name(".ipv4_route")
    @id(TABLE_IPV4_ROUTE)
    table ipv4_route {
        key = { meta.dst : lpm @name("dst") @format(IPV4_ADDRESS); }
        actions = { via; via_group; drop_local; @defaultonly drop(meta.drop_reason); }
        const default_action = drop(meta.drop_reason, DropReason.NO_IPV4_ROUTE);
        size = IPV4_ROUTE_SIZE;
    }

    apply {
        ipv4_route.apply();
    }
}

/* Packets for our own addresses, and all ARP requests. */
control Answer(in headers_t hdr, inout metadata_t meta) {
    AnswerArp() answer_arp;
    AnswerEcho() answer_echo;

    apply {
        if (meta.path == Path.ARP) {
            answer_arp.apply(hdr, meta);
        } else if (hdr.ipv4.more_fragments == 1 || hdr.ipv4.fragment_offset != 0) {
            /* A later fragment has no ports, so local_service cannot match it. Report the actual reason. */
            meta.drop_reason = DropReason.FRAGMENT;
        } else if (meta.path == Path.BACK) {
            /* The client is one of our own addresses: an answer to a packet that the controller has submitted as
             * received. */
            meta.drop_reason = DropReason.NONE;
            meta.punt_reason = PuntReason.RETURN;
        } else if (hdr.icmp.isValid() && meta.path == Path.TRANSIT) {
            answer_echo.apply(hdr, meta);
        }
    }
}

/* The last lookup: the next hop. */
control Hop(in headers_t hdr, inout metadata_t meta) {
    ChooseMember() choose_member;

    @brief("Sets the output port, the MAC addresses and the MTU.")
    @name(".set_nexthop")
    @id(ACTION_SET_NEXTHOP)
    action set_nexthop(bit<9> port, @format(MAC_ADDRESS) bit<48> src_mac, @format(MAC_ADDRESS) bit<48> dst_mac, bit<16> mtu) {
        meta.egress_port = port;
        meta.hop.src_mac = src_mac;
        meta.hop.dst_mac = dst_mac;
        meta.hop.room = (length_t)mtu - meta.length;
    }

    @brief("The port, the MAC addresses and the MTU of each next hop.")
    @name(".nexthop")
    @id(TABLE_NEXTHOP)
    table nexthop {
        key = { meta.nexthop : exact @name("nexthop"); }
        actions = { set_nexthop; @defaultonly drop(meta.drop_reason); }
        const default_action = drop(meta.drop_reason, DropReason.NO_NEXTHOP);
        size = NEXTHOP_SIZE;
    }

    apply {
        choose_member.apply(hdr, meta);
        nexthop.apply();
    }
}

control RouteRewrite(inout headers_t hdr, inout metadata_t meta) {
    apply {
        hdr.ethernet.src = meta.hop.src_mac;
        hdr.ethernet.dst = meta.hop.dst_mac;
        if (meta.path != Path.ORIGINATE && meta.path != Path.REFLECT) {
            hdr.ipv4.ttl = hdr.ipv4.ttl - 1;
        }
        if (meta.marked) {
            hdr.ipv4.dscp_ecn[7:2] = meta.dscp;
        }
        meta.ipv4_changed = true;
    }
}

#endif
