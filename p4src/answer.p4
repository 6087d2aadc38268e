/* Answer: replies to ARP requests and pings for the gateway's own addresses, also while its controller is down.
 *
 *   ipv4_route (route.p4) ─ drop_local: the address is ours ─▶ AnswerArp, AnswerEcho ... verdict ... AnswerRewrite
 *
 * A reply is the request with source and destination swapped. So it has the same length, and goes only to the
 * requesting station, through the port that the request came from.
 */

#ifndef DMUX_ANSWER_P4
#define DMUX_ANSWER_P4

/* ARP requests, after the lookup of the target address. If the address is not ours, the frame is unchanged: punted, or
 * bridged to the LAN. */
control AnswerArp(in headers_t hdr, inout metadata_t meta) {
    apply {
        /* On an access port, a request may be unicast to another station. A request from a group address is ignored,
         * because the reply would go to the whole group. */
        if (meta.sender_difference != 0 && hdr.ethernet.src[40:40] == 0 && (meta.arch.for_us || meta.arch.broadcast)) {
            meta.drop_reason = DropReason.NONE;
            meta.punt_reason = PuntReason.NONE;
            meta.flood = false;
            meta.egress_port = meta.ingress_port;
            /* The port's own address, reconstructed from the difference that port_role stored: a broadcast frame does
             * not contain it. */
            meta.hop.src_mac = hdr.ethernet.dst ^ meta.mac_difference;
        } else {
            meta.drop_reason = DropReason.NONE;
            if (meta.role == ROLE_ACCESS && !meta.arch.for_us) {
                meta.path = Path.LAN;
                meta.egress_port = meta.lan_port;
            } else if (meta.punt_reason == PuntReason.NONE) {
                meta.drop_reason = DropReason.UNSUPPORTED_ETHERTYPE;
            }
        }
    }
}

/* Pings for our addresses. A meter limits the replies, because source addresses may be forged. */
control AnswerEcho(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (hdr.icmp.type == ICMP_ECHO_REQUEST && meta.role != ROLE_CPU && hdr.ethernet.src[40:40] == 0) {
            meta.drop_reason = DropReason.NONE;
            meta.punt_reason = PuntReason.ECHO;
            meta.path = Path.ECHO;
            meta.egress_port = meta.ingress_port;
            meta.hop.src_mac = hdr.ethernet.dst;
        }
    }
}

control AnswerRewrite(inout headers_t hdr, inout metadata_t meta) {
    apply {
        hdr.ethernet.dst = hdr.ethernet.src;
        hdr.ethernet.src = meta.hop.src_mac;
        if (meta.path == Path.ARP) {
            hdr.arp.operation = ARP_REPLY;
            hdr.arp_request.target_mac = hdr.arp_request.sender_mac;
            hdr.arp_request.target = hdr.arp_request.sender;
            hdr.arp_request.sender_mac = meta.hop.src_mac;
            hdr.arp_request.sender = meta.dst;
        } else {
            hdr.ipv4.dst = hdr.ipv4.src;
            hdr.ipv4.src = meta.dst;
            hdr.ipv4.ttl = ORIGINATED_TTL;
            meta.ipv4_changed = true;
            hdr.icmp.type = ICMP_ECHO_REPLY;
            /* Update for one word that becomes 0 (RFC 1624): the checksum grows by the old word and the carry. The data
             * are not summed, so corruption of them remains detectable. */
            if (hdr.icmp.checksum >= ICMP_ECHO_CARRIES) {
                hdr.icmp.checksum = hdr.icmp.checksum + (ICMP_ECHO_CHANGE + 1);
            } else {
                hdr.icmp.checksum = hdr.icmp.checksum + ICMP_ECHO_CHANGE;
            }
        }
    }
}

#endif
