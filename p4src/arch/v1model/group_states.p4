/* States of FrameParser (include/parser.p4) for the headers that only anycast groups need.
 *
 *   ipv4 ─▶ tcp ─▶ mss                  in a SYN-ACK
 *     ├───▶ udp                         in the first fragment of a datagram
 *     ├───▶ icmp ─▶ quoted              in an error
 *     └───▶ inner ─▶ udp, tcp or icmp   in a tunnel between gateways
 *
 * A header is extracted only if the IPv4 packet's total length has room for it. */

/* The total lengths below LENGTH. */
#define SHORTER_THAN(LENGTH) 0 .. (LENGTH) - 1

state parse_tcp_length {
    transition select(hdr.ipv4.total_len) {
        SHORTER_THAN(IPV4_BYTES): bad_length;
        SHORTER_THAN(IPV4_BYTES + TCP_BYTES): accept;
        default: parse_tcp;
    }
}

state parse_tcp {
    packet.extract(hdr.tcp);
    meta.src_port = hdr.tcp.src_port;
    meta.dst_port = hdr.tcp.dst_port;
    transition select(hdr.tcp.flags) {
        (TCP_SYN | TCP_ACK) &&& (TCP_SYN | TCP_ACK): parse_syn_ack;
        default: accept;
    }
}

state parse_syn_ack {
    transition select(hdr.tcp.data_offset, hdr.ipv4.total_len) {
        (0 .. TCP_WORDS, _): accept;
        (_, SHORTER_THAN(IPV4_BYTES + TCP_BYTES + MSS_BYTES)): accept;
        default: parse_first_option;
    }
}

state parse_first_option {
    transition select(packet.lookahead<bit<16>>()) {
        MSS_OPTION: parse_mss;
        default: accept;
    }
}

state parse_mss {
    packet.extract(hdr.mss);
    transition accept;
}

/* A fragment's ports are only for anycast groups, so the metadata stay without ports. */
state parse_fragment_length {
    transition select(hdr.ipv4.total_len) {
        SHORTER_THAN(IPV4_BYTES): bad_length;
        SHORTER_THAN(IPV4_BYTES + UDP_BYTES): accept;
        default: parse_inner_udp;
    }
}

state parse_icmp_type {
    transition select(hdr.icmp.type, hdr.ipv4.total_len) {
        (_, SHORTER_THAN(IPV4_BYTES + ICMP_ERROR_BYTES)): accept;
        (ICMP_UNREACHABLE, _): parse_quoted;
        (ICMP_TIME_EXCEEDED, _): parse_quoted;
        (ICMP_PARAMETER_PROBLEM, _): parse_quoted;
        default: accept;
    }
}

/* Later fragments have no ports, and need no errors (RFC 1122, 3.2.2). */
state parse_quoted {
    transition select(packet.lookahead<bit<64>>()) {
        0 &&& FRAGMENT_OFFSET_MASK: parse_quoted_packet;
        default: accept;
    }
}

state parse_quoted_packet {
    packet.extract(hdr.quoted);
    transition accept;
}

state parse_inner_length {
    transition select(hdr.ipv4.total_len) {
        SHORTER_THAN(IPV4_BYTES): bad_length;
        SHORTER_THAN(2 * IPV4_BYTES): accept;
        default: parse_inner;
    }
}

/* The tunnel may be addressed to another host, so the metadata are those of the outer packet. */
state parse_inner {
    packet.extract(hdr.inner);
    transition select(hdr.inner.version, hdr.inner.ihl, hdr.inner.more_fragments, hdr.inner.fragment_offset, hdr.inner.protocol,
                      hdr.ipv4.total_len) {
        (_, _, _, _, _, SHORTER_THAN(2 * IPV4_BYTES + UDP_BYTES)): accept;
        (4, 5, _, 0, IP_PROTOCOL_UDP, _): parse_inner_udp;
        (_, _, _, _, _, SHORTER_THAN(2 * IPV4_BYTES + TCP_BYTES)): accept;
        (4, 5, 0, 0, IP_PROTOCOL_TCP, _): parse_inner_tcp;
        (_, _, _, _, _, SHORTER_THAN(2 * IPV4_BYTES + ICMP_ERROR_BYTES)): accept;
        (4, 5, 0, 0, IP_PROTOCOL_ICMP, _): parse_inner_icmp;
        default: accept;
    }
}

state parse_inner_udp {
    packet.extract(hdr.udp);
    transition accept;
}

state parse_inner_tcp {
    packet.extract(hdr.tcp);
    transition accept;
}

state parse_inner_icmp {
    transition select(packet.lookahead<bit<8>>()) {
        ICMP_UNREACHABLE: parse_inner_error;
        ICMP_TIME_EXCEEDED: parse_inner_error;
        ICMP_PARAMETER_PROBLEM: parse_inner_error;
        default: accept;
    }
}

state parse_inner_error {
    packet.extract(hdr.icmp);
    transition parse_quoted;
}
