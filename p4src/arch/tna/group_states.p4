/* States of FrameParser (include/parser.p4) that find the client and the group of a packet. They only look ahead,
 * because an ingress proxy changes none of these headers. */

#define BYTES_0_TO_31 0 &&& 0xFFE0
#define BYTES_32_TO_39 0x0020 &&& 0xFFF8
#define BYTES_32_TO_47 0x0020 &&& 0xFFF0
#define BYTES_48_TO_55 0x0030 &&& 0xFFF8
/* Version 4 without options, and no fragment. */
#define HAS_PORTS (0x45, 0 &&& 0x3FFF)

/* Later fragments have no ports, and would not follow the first. So no fragment belongs to a group. */
state parse_fragment_length {
    transition parse_other_length;
}

state parse_tcp_length {
    transition select(hdr.ipv4.total_len) {
        BYTES_0_TO_15: bad_length;
        BYTES_16_TO_19: bad_length;
        BYTES_0_TO_31: accept;
        BYTES_32_TO_39: accept;
        default: parse_tcp;
    }
}

state parse_tcp {
    meta.src_port = packet.lookahead<bit<16>>();
    meta.dst_port = packet.lookahead<bit<32>>()[15:0];
    transition accept;
}

state parse_icmp_type {
    transition select(hdr.icmp.type, hdr.ipv4.total_len) {
        (_, BYTES_0_TO_31): accept;
        (_, BYTES_32_TO_47): accept;
        (_, BYTES_48_TO_55): accept;
        (ICMP_UNREACHABLE, _): parse_quoted;
        (ICMP_TIME_EXCEEDED, _): parse_quoted;
        (ICMP_PARAMETER_PROBLEM, _): parse_quoted;
        default: accept;
    }
}

state parse_quoted {
    transition select(packet.lookahead<bit<8>>(), packet.lookahead<bit<64>>()[15:0]) {
        HAS_PORTS: parse_quoted_packet;
        default: accept;
    }
}

/* The quoted packet went from the group to the client. */
state parse_quoted_packet {
    quoted_h quoted = packet.lookahead<quoted_h>();
    meta.arch.is_error = true;
    meta.arch.protocol = quoted.protocol;
    meta.arch.client = quoted.dst;
    meta.arch.group_port = quoted.src_port;
    transition accept;
}

state parse_inner_length {
    transition select(hdr.ipv4.total_len) {
        BYTES_0_TO_15: bad_length;
        BYTES_16_TO_19: bad_length;
        BYTES_0_TO_31: accept;
        BYTES_32_TO_47: accept;
        default: parse_inner;
    }
}

state parse_inner {
    transition select(packet.lookahead<bit<8>>(), packet.lookahead<bit<64>>()[15:0]) {
        HAS_PORTS: parse_inner_packet;
        default: accept;
    }
}

state parse_inner_packet {
    quoted_h inner = packet.lookahead<quoted_h>();
    meta.arch.is_tunnel = true;
    meta.arch.protocol = inner.protocol;
    meta.arch.client = inner.src;
    meta.arch.group_address = inner.dst;
    meta.arch.group_port = inner.dst_port;
    transition accept;
}
