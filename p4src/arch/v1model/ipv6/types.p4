/* IPv6: headers, metadata and constants. Addresses are in halves, because software switches compute in 64 bits. */

#ifndef DMUX_V1MODEL_IPV6_TYPES_P4
#define DMUX_V1MODEL_IPV6_TYPES_P4

const bit<16> ETHER_TYPE_IPV6 = 0x86DD;
const bit<8> IP_PROTOCOL_HOP_BY_HOP = 0;
/* IPv6 in IPv4 (RFC 4213): the tunnel to other gateways and to direct members. */
const bit<8> IP_PROTOCOL_IPV6 = 41;
const bit<8> IP_PROTOCOL_ROUTING = 43;
const bit<8> IP_PROTOCOL_FRAGMENT = 44;
const bit<8> IP_PROTOCOL_ICMPV6 = 58;
const bit<8> IP_PROTOCOL_OPTIONS = 60;

const bit<8> ICMPV6_UNREACHABLE = 1;
const bit<8> ICMPV6_TOO_BIG = 2;
const bit<8> ICMPV6_TIME_EXCEEDED = 3;
const bit<8> ICMPV6_PARAMETER_PROBLEM = 4;
const bit<8> ICMPV6_ECHO_REQUEST = 128;
const bit<8> ICMPV6_ECHO_REPLY = 129;
const bit<8> ICMPV6_SOLICITATION = 135;
const bit<8> ICMPV6_ADVERTISEMENT = 136;

const bit<16> IPV6_BYTES = 40;
const bit<16> FRAGMENT_BYTES = 8;
const bit<16> ICMP_BYTES = 8;
const bit<16> NEIGHBOUR_DISCOVERY_BYTES = 24;
/* Difference in length between the headers of IPv6 and IPv4. */
const bit<16> GROWTH_IPV6 = 20;
const bit<16> IPV6_MIN_MTU = 1280;
/* The data of a fragment of that size. */
const bit<16> PIECE_BYTES = 1232;
/* The two copies of a packet that is split. */
const bit<8> HEAD = 1;
const bit<8> TAIL = 2;

/* A client's stand-in is in 240.0.0.0/5, which the source guard denies to IPv4. wire/src/twin.rs computes the same. */
const bit<5> STAND_INS = 0x1E;

bit<32> stand_in(in bit<64> high, in bit<64> low) {
    return STAND_INS ++ (((high * 64w0x9E3779B97F4A7C15) ^ low) * 64w0xBF58476D1CE4E5B9)[63:37];
}

/* The controller checks direct members from 100::/64, which no client has (RFC 6666). */
const bit<64> CHECK_NETWORK = 0x0100000000000000;

/* The first bits of fe80::/10 and of ff00::/8. */
const bit<10> LINK_LOCAL = 0x3FA;
const bit<8> MULTICAST = 0xFF;

header ipv6_h {
    bit<4> version;
    bit<8> dscp_ecn;
    bit<20> flow_label;
    bit<16> payload_len;
    bit<8> next_header;
    bit<8> hop_limit;
    bit<64> src_high;
    bit<64> src_low;
    bit<64> dst_high;
    bit<64> dst_low;
}

header fragment_h {
    bit<8> next_header;
    bit<8> reserved;
    bit<13> offset;
    bit<2> reserved2;
    bit<1> more;
    bit<32> identification;
}

header ports_h {
    bit<16> src_port;
    bit<16> dst_port;
}

/* Of a neighbour solicitation or advertisement. */
header target_h {
    bit<64> high;
    bit<64> low;
}

header mac_option_h {
    bit<8> type;
    bit<8> length;
    bit<48> mac;
}

struct ipv6_metadata_t {
    /* The packet came as IPv6, and hdr.ipv4 only represents it. */
    bool enters;
    /* The packet leaves as IPv6. */
    bool leaves;
    /* It is an answer of this gateway, so another one may route it. */
    bool may_exit;
    /* It leaves in a tunnel to another gateway, from this address. */
    bit<32> tunnel_src;
    /* Its length as IPv6 minus that as IPv4. */
    bit<16> growth;
    /* The address of the client, or the destination in transit. */
    bit<64> client_high;
    bit<64> client_low;
    /* The address of the service or group. */
    bit<64> own_high;
    bit<64> own_low;
    /* Type and code of a translated ICMP error, and the word after its checksum. */
    bit<16> error_kind;
    bit<32> error_rest;
    /* A checksum that is computed completely. */
    bit<2> sum;
}

const bit<2> SUM_UDP = 1;
const bit<2> SUM_ICMP = 2;
const bit<2> SUM_ICMPV6 = 3;

#endif
