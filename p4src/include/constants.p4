/* Constants that the data plane shares with its controllers. */

#ifndef DMUX_CONSTANTS_P4
#define DMUX_CONSTANTS_P4

/* ---- Ports of the switch ---- */

/* Egress port of a frame of which only multicast copies are sent. */
const bit<9> NO_PORT = 511;

/* Roles of a port (port_role). */
const bit<8> ROLE_WAN = 1;
const bit<8> ROLE_CPU = 2;
/* On an access LAN. */
const bit<8> ROLE_ACCESS = 3;

/* Purpose of a VLAN on an access link (access_vlan); VLANs without an entry are legacy. */
const bit<8> VLAN_PROVISIONED = 1;
const bit<8> VLAN_MULTIPOINT = 2;

/* Treatment of a frame from the controller (packet_out.submit_to_ingress). */
/* Sent unchanged through egress_port. */
const bit<8> SUBMIT_NONE = 0;
/* Any value except these two, usually 1: routed by its destination. */
/* Processed as if it had come from a WAN port, without the source check. Controllers use it to test their tables. */
const bit<8> SUBMIT_AS_RECEIVED = 2;

/* The local service that a packet is addressed to (meta.service). */
const bit<8> SERVICE_NONE = 0;
const bit<8> SERVICE_SHIM = 1;
const bit<8> SERVICE_GATEWAY = 2;

/* ---- Protocol numbers ---- */

const bit<16> ETHER_TYPE_IPV4 = 0x0800;
const bit<16> ETHER_TYPE_ARP = 0x0806;
/* 802.1Q. */
const bit<16> ETHER_TYPE_VLAN = 0x8100;
const bit<16> ETHER_TYPE_SUBSTRATE = 0x88B5;
const bit<8> IP_PROTOCOL_ICMP = 1;
const bit<8> IP_PROTOCOL_TCP = 6;
const bit<8> IP_PROTOCOL_UDP = 17;
/* IPv4 in IPv4 (RFC 2003): the tunnel between gateways. */
const bit<8> IP_PROTOCOL_IPV4 = 4;
const length_t GROWTH_PROXY = 20;

/* ARP for IPv4 over Ethernet (RFC 826): hardware type, address lengths, operations. */
const bit<16> ARP_HARDWARE_ETHERNET = 1;
const bit<8> ARP_MAC_BYTES = 6;
const bit<8> ARP_IPV4_BYTES = 4;
const bit<16> ARP_REQUEST = 1;
const bit<16> ARP_REPLY = 2;
/* Value of the punt table's key `protocol` for an ARP reply. For other ARP packets it is 0. */
const bit<8> PUNT_ARP_REPLY = 2;

const bit<8> ICMP_ECHO_REPLY = 0;
const bit<8> ICMP_ECHO_REQUEST = 8;
const bit<8> ICMP_UNREACHABLE = 3;
const bit<8> ICMP_TIME_EXCEEDED = 11;
const bit<8> ICMP_PARAMETER_PROBLEM = 12;
/* Difference of the first word between an ICMP echo request and its reply. */
const bit<16> ICMP_ECHO_CHANGE = 0x0800;
/* Lowest checksum for which adding that difference causes a carry. */
const bit<16> ICMP_ECHO_CARRIES = 0xF800;

/* The UDP port of all dmux messages. */
const bit<16> DMUX_PORT = 51700;

const bit<4> SHIM_VERSION = 1;
const bit<4> SHIM_KIND_DATA = 0;
const bit<4> SHIM_KIND_FORWARD = 1;
const bit<4> SHIM_KIND_RETURN = 2;
const bit<4> SHIM_KIND_DELIVER = 3;
/* Kind 4, control, is only matched by entries of the table punt. */
const bit<4> SHIM_KIND_PROBE = 5;
/* Value of meta.shim_kind for a packet without a shim of a supported version. It is not a valid kind, because kinds
 * have 4 bits. */
const bit<8> SHIM_KIND_NONE = 0xFF;
/* Flag bit 0 (M): the origin is a metalink endpoint. */
const bit<8> SHIM_FLAG_METALINK = 0x01;

const bit<4> SUBSTRATE_VERSION = 1;
/* Flag bit 0 (S): a shim and an origin header follow. Used between a gateway and an IPvN router on a metalink. */
const bit<4> SUBSTRATE_FLAG_SHIM = 0x1;
/* Substrate discovery. */
const bit<24> MLI_DISCOVERY = 0;

const bit<8> PROBE_REQUEST = 1;
const bit<8> PROBE_REPLY = 2;

/* ---- Lengths in bytes ---- */

const bit<32> ETHERNET_BYTES = 14;
const length_t VLAN_BYTES = 4;
const bit<32> PACKET_OUT_BYTES = 4;
const bit<16> IPV4_BYTES = 20;
/* Length of the origin header, which is added to a tunnelled packet and removed from a returned one. */
const bit<16> ORIGIN_BYTES = 8;
const length_t GROWTH_TUNNEL = 8;
const length_t GROWTH_RETURN = (length_t)0 - 8;
/* Difference in length between a metalink's frame and the tunnelled IPv4 packet with the same metaframe: IPv4, UDP (and
 * shim) instead of Ethernet, tag and substrate header. */
const bit<16> GROWTH_NORMAL_SHIM = 6;
const bit<16> GROWTH_NORMAL_DATA = 14;
/* For a tunnelled packet to an IPvN router on a metalink: without IPv4 and UDP. For a returned packet to an endpoint:
 * also without the shim. */
const length_t GROWTH_TUNNEL_METALINK = GROWTH_TUNNEL - 28;
const length_t GROWTH_RETURN_METALINK = GROWTH_RETURN - 36;
/* UDP + shim + probe header. */
const bit<16> PROBE_UDP_BYTES = 44;

/* TTL of packets that the data plane originates (reflected probes, answered pings). */
const bit<8> ORIGINATED_TTL = 64;

/* ---- Values in entries and cells (table sizes are the architecture's: arch/…/sizes.p4) ---- */

/* Learning phase (action to_draining): every client counts as one of the draining router's, and is recorded. */
const bit<8> LEARNING = 1;

/* Out-of-profile frames are dropped (action metalink), not only reported. */
const bit<8> POLICE = 1;

/* Cells of the indirect objects: more than the highest reason, for later ones. */
#define DROP_REASONS 64
#define PUNT_REASONS 16

/* ---- Reasons ---- */

/* Why a frame was dropped: the index of the counter `drops`. Every dropped frame is counted under exactly one reason. */
enum bit<8> DropReason {
    NONE = 0,
    PARSE_ERROR = 1,
    BAD_IP_VERSION = 2,
    BAD_IP_LENGTH = 3,
    BAD_IP_CHECKSUM = 4,
    IP_OPTIONS = 5,
    FRAGMENT = 6,
    BAD_UDP_LENGTH = 7,
    BAD_SHIM_VERSION = 8,
    BAD_SHIM_KIND = 9,
    TTL_EXPIRED = 10,
    NO_PORT_ROLE = 11,
    NOT_FOR_US = 12,
    SPOOFED_SOURCE = 13,
    UNSUPPORTED_ETHERTYPE = 14,
    NO_SERVICE = 15,
    NO_ROUTE = 16,
    NO_BUCKET = 17,
    NO_ROUTER = 18,
    UNREGISTERED_RETURNER = 19,
    BAD_SERVICE_INDEX = 20,
    NO_IPV4_ROUTE = 21,
    NO_NEXTHOP = 22,
    TOO_BIG = 23,
    PUNT_RATE = 24,
    BAD_PROBE = 25,
    UNKNOWN_PROBER = 26,
    BAD_SUBSTRATE = 27,
    WRONG_VLAN = 28,
    UNKNOWN_ENDPOINT = 29,
    UNKNOWN_METALINK = 30,
    METALINK_RATE = 31,
    LAN_HAIRPIN = 32,
    FLOWS_FULL = 33,
    UNKNOWN_FLOW = 34,
    FILTERED = 35
#ifdef WITH_IPV6
    , NO_IPV6_ROUTE = 36,
    BAD_NEIGHBOUR_DISCOVERY = 37
#endif
}

/* Why a frame was sent to the controller: the index of the meter `punt_meter`, and the value of packet_in.reason. */
enum bit<8> PuntReason {
    NONE = 0,
    CONTROL = 1,
    ARP = 2,
    PROBE_REPLY = 3,
    TTL_EXPIRED = 4,
    TOO_BIG = 5,
    NO_ROUTE = 6,
    /* A return whose client is the gateway itself. */
    RETURN = 7,
    /* MLI 0 on an access port. */
    DISCOVERY = 8,
    /* An endpoint's control MLI. */
    METALINK_CONTROL = 9,
    /* An ICMP echo request for the gateway: limited by the meter, then answered by the switch instead of punted. */
    ECHO = 10,
    /* An ARP reply. Has a meter of its own, so that broadcasts of a LAN do not displace the answers of next hops. */
    ARP_REPLY = 11
    ARCH_PUNT_REASONS
}

#endif
