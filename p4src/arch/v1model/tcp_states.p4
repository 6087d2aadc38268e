/* States of FrameParser (include/parser.p4) that stand in for group_states.p4 in a program without anycast groups. It
 * reads TCP for the hash of next hops and for closed ports, and nothing of fragments, tunnels and ICMP errors. */

state parse_tcp_length {
    transition select(hdr.ipv4.total_len) {
        0 .. IPV4_BYTES - 1: bad_length;
        IPV4_BYTES .. IPV4_BYTES + TCP_BYTES - 1: accept;
        default: parse_tcp;
    }
}

state parse_tcp {
    packet.extract(hdr.tcp);
    meta.src_port = hdr.tcp.src_port;
    meta.dst_port = hdr.tcp.dst_port;
    transition accept;
}

state parse_fragment_length {
    transition parse_other_length;
}

state parse_inner_length {
    transition parse_other_length;
}

state parse_icmp_type {
    transition accept;
}
