/* States of FrameParser (include/parser.p4) for IPv6, also in IPv4.
 *
 *   ipv6 ─▶ tcp, or udp ─▶ shim
 *     ├───▶ fragment ─▶ udp
 *     └───▶ icmp ─▶ target
 *             └───▶ quoted_ipv6 ─▶ (quoted_fragment) ─▶ quoted_ports
 *
 * A header is extracted only if the payload length has room for it.
 */

state parse_ipv6_tunnel {
    transition select(hdr.ipv4.total_len) {
        SHORTER_THAN(IPV4_BYTES): bad_length;
        SHORTER_THAN(IPV4_BYTES + IPV6_BYTES): accept;
        default: parse_ipv6_tunnel_length;
    }
}

state parse_ipv6_tunnel_length {
    transition select(hdr.ipv4.total_len - packet.lookahead<bit<48>>()[15:0]) {
        IPV4_BYTES + IPV6_BYTES: parse_ipv6;
        default: accept;
    }
}

state parse_ipv6 {
    packet.extract(hdr.ipv6);
    transition select(hdr.ipv6.next_header, hdr.ipv6.payload_len, meta.protocol) {
        (_, SHORTER_THAN(UDP_BYTES), _): accept;
        (IP_PROTOCOL_UDP, _, IP_PROTOCOL_IPV6): parse_inner_udp;
        (IP_PROTOCOL_UDP, _, _): parse_udp;
        (IP_PROTOCOL_FRAGMENT, _, _): parse_ipv6_fragment;
        (IP_PROTOCOL_ICMPV6, _, _): parse_icmpv6_type;
        (_, SHORTER_THAN(TCP_BYTES), _): accept;
        (IP_PROTOCOL_TCP, _, _): parse_inner_tcp;
        default: accept;
    }
}

state parse_ipv6_fragment {
    packet.extract(hdr.fragment);
    transition select(meta.arch.piece, hdr.fragment.next_header, hdr.fragment.offset, hdr.ipv6.payload_len) {
        (TAIL, _, _, _): skip_head;
        (_, _, _, SHORTER_THAN(FRAGMENT_BYTES + UDP_BYTES)): accept;
        (_, IP_PROTOCOL_UDP, 0, _): parse_inner_udp;
        default: accept;
    }
}

state skip_head {
    packet.advance(8 * (bit<32>)PIECE_BYTES);
    transition accept;
}

/* The stages of IPv4 would take this type in a tunnel for a ping. */
state parse_icmpv6_type {
    transition select(packet.lookahead<bit<8>>()) {
        ICMP_ECHO_REQUEST: accept;
        default: parse_icmpv6;
    }
}

state parse_icmpv6 {
    packet.extract(hdr.icmp);
    transition select(hdr.icmp.type, hdr.ipv6.payload_len) {
        (_, SHORTER_THAN(NEIGHBOUR_DISCOVERY_BYTES)): accept;
        (ICMPV6_SOLICITATION .. ICMPV6_ADVERTISEMENT, _): parse_target;
        (_, SHORTER_THAN(ICMP_BYTES + IPV6_BYTES + UDP_BYTES)): accept;
        (ICMPV6_UNREACHABLE .. ICMPV6_PARAMETER_PROBLEM, _): parse_quoted_ipv6;
        default: accept;
    }
}

state parse_target {
    packet.extract(hdr.target);
    transition accept;
}

state parse_quoted_ipv6 {
    packet.extract(hdr.quoted_ipv6);
    transition select(hdr.quoted_ipv6.next_header) {
        IP_PROTOCOL_TCP: parse_quoted_ports;
        IP_PROTOCOL_UDP: parse_quoted_ports;
        IP_PROTOCOL_FRAGMENT: parse_quoted_fragment;
        default: accept;
    }
}

state parse_quoted_fragment {
    packet.extract(hdr.quoted_fragment);
    transition select(hdr.quoted_fragment.next_header, hdr.quoted_fragment.offset, hdr.ipv6.payload_len) {
        (_, _, SHORTER_THAN(ICMP_BYTES + IPV6_BYTES + FRAGMENT_BYTES + UDP_BYTES)): accept;
        (IP_PROTOCOL_UDP, 0, _): parse_quoted_ports;
        default: accept;
    }
}

state parse_quoted_ports {
    packet.extract(hdr.quoted_ports);
    transition accept;
}
