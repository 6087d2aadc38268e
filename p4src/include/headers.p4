/* Wire formats (docs/reference/formats.md), and the metadata of a packet in the pipeline. */

#ifndef DMUX_HEADERS_P4
#define DMUX_HEADERS_P4

/* Precedes every frame to the controller. */
@controller_header("packet_in")
@id(HEADER_PACKET_IN)
header packet_in_h {
    bit<16> ingress_port;
    PuntReason reason;
    bit<8> pad;
    /* Only for too_big: the maximum IPv4 total length that fits. */
    bit<16> path_mtu;
    /* Arrival time by this switch's clock, µs (the t_in of a probe reply). */
    bit<48> t_in;
}

/* Precedes every frame from the controller. */
@controller_header("packet_out")
@id(HEADER_PACKET_OUT)
header packet_out_h {
    bit<16> egress_port;
    /* Treatment of the frame: SUBMIT_NONE, SUBMIT_AS_RECEIVED, or 1 (routed). */
    bit<8> submit_to_ingress;
    bit<8> pad;
}

header ethernet_h {
    bit<48> dst;
    bit<48> src;
    bit<16> ether_type;
}

/* Common fields of all ARP packets. */
header arp_h {
    bit<16> hardware;
    bit<16> protocol;
    bit<8> hardware_len;
    bit<8> protocol_len;
    bit<16> operation;
}

/* Remaining fields of a request for IPv4 over Ethernet. Those of other ARP packets are treated as payload. */
header arp_request_h {
    bit<48> sender_mac;
    bit<32> sender;
    bit<48> target_mac;
    bit<32> target;
}

header vlan_h {
    bit<3> pcp;
    bit<1> dei;
    bit<12> vid;
    bit<16> ether_type;
}

header substrate_h {
    bit<4> version;
    bit<4> flags;
    bit<24> mli;
}

/* The header without options; a packet with options is not parsed further. */
header ipv4_h {
    bit<4> version;
    bit<4> ihl;
    bit<8> dscp_ecn;
    bit<16> total_len;
    bit<16> identification;
    bit<1> reserved;
    bit<1> dont_fragment;
    bit<1> more_fragments;
    bit<13> fragment_offset;
    bit<8> ttl;
    bit<8> protocol;
    bit<16> checksum;
    bit<32> src;
    bit<32> dst;
}

header icmp_h {
    bit<8> type;
    bit<8> code;
    bit<16> checksum;
    /* For an echo: identifier and sequence number. */
    bit<32> rest;
}

/* The packet that an ICMP error quotes: the IPv4 header and 8 bytes of TCP or UDP, which every host and router
 * includes. */
header quoted_h {
    bit<4> version;
    bit<4> ihl;
    bit<8> dscp_ecn;
    bit<16> total_len;
    bit<16> identification;
    bit<3> flags;
    bit<13> fragment_offset;
    bit<8> ttl;
    bit<8> protocol;
    bit<16> checksum;
    bit<32> src;
    bit<32> dst;
    bit<16> src_port;
    bit<16> dst_port;
}

header udp_h {
    bit<16> src_port;
    bit<16> dst_port;
    bit<16> len;
    bit<16> checksum;
}

header tcp_h {
    bit<16> src_port;
    bit<16> dst_port;
    bit<32> sequence;
    bit<32> acknowledged;
    bit<4> data_offset;
    bit<4> reserved;
    bit<8> flags;
    bit<16> window;
    bit<16> checksum;
    bit<16> urgent;
}

header shim_h {
    bit<4> version;
    bit<4> kind;
    bit<8> flags;
    bit<16> protocol;
    bit<32> provider;
}

header origin_h {
    bit<32> client;
    bit<16> client_port;
    bit<16> service_index;
}

header probe_h {
    bit<8> type;
    bit<8> reserved;
    bit<16> origin_gateway;
    bit<32> sequence;
    bit<48> t_out;
    bit<48> t_reflect_in;
    bit<48> t_reflect_out;
    bit<16> reserved2;
}

struct headers_t {
    ARCH_HEADERS
    packet_in_h packet_in;
    packet_out_h packet_out;
    ethernet_h ethernet;
    arp_h arp;
    arp_request_h arp_request;
    vlan_h vlan;
    substrate_h substrate;
    ipv4_h ipv4;
    icmp_h icmp;
    udp_h udp;
    shim_h shim;
    origin_h origin;
    probe_h probe;
#ifdef WITH_USER
    user_headers_t user;
#endif
}

/* Forwarding path of a packet through the gateway. It determines which stages process the packet and how it is
 * rewritten. Entries of traffic_class have these numbers. */
enum bit<8> Path {
    /* From the WAN, routed by its own destination. */
    TRANSIT = 0,
    /* From a client to an IPvN router, as kind 1. */
    TUNNEL = 1,
    /* From an IPvN router to a client, as kind 3. */
    BACK = 2,
    /* A probe request, returned to the prober. */
    REFLECT = 3,
    /* From the controller, to be routed. */
    ORIGINATE = 4,
    /* From the controller, directly to a port. */
    PACKET_OUT = 5,
    /* From an access port: tagged, a substrate frame, or for another station. */
    ACCESS = 6,
    /* Bridged between the ports of one access link, unchanged. */
    LAN = 7,
    /* An ARP request from a port: answered if it is for one of our addresses. */
    ARP = 8,
    /* An ICMP echo request for one of our addresses: answered. */
    ECHO = 9,
    /* From an endpoint's metalink: metered, then tunnelled. */
    METAFRAME = 10,
    /* Between a client and a member of an anycast group. */
    GROUP = 11
}

/* The timestamp that egress writes to a probe. */
enum bit<8> Stamp {
    NONE = 0,
    T_OUT = 1,
    T_REFLECT_OUT = 2
}

/* Result of the last lookup. */
HOP hop_t {
    bit<48> src_mac;
    bit<48> dst_mac;
    /* For a metalink: its priority and VLAN, laid out as in the tag. */
    bit<3> pcp;
    bit<1> dei;
    bit<12> vid;
    /* MTU minus the packet's length; negative (by its highest bit) if the packet is too long. */
    length_t room;
}

/* Zero until written, except for `hop` on a Tofino, where it is a header. */
@pa_auto_init_metadata
struct metadata_t {
    /* -- filled by the arch shell -- */
    bit<9> ingress_port;
    /* From the Ethernet header to the end of the frame. */
    length_t frame_len;
    bit<48> t_in;
    bool parse_failed;
    bool spoofed;
    bool checksum_failed;
    /* The IPv4 total length exceeds the frame. */
    bool cut_off;

    /* -- filled by the parser; zero where a packet has no such field -- */
    bit<16> ether_type;
    bit<8> protocol;
    /* Ports of UDP and TCP; zero for other protocols, and for fragments until the group stage finds their flow. */
    bit<16> src_port;
    bit<16> dst_port;
    bit<8> probe_type;
    /* Destination for routing: that of the packet, unless a stage changes it. For an ARP request, the target address. */
    bit<32> dst;

    /* -- decisions -- */
    /* SHIM_KIND_NONE without a shim of a supported version. */
    bit<8> shim_kind;
    Path path;
    DropReason drop_reason;
    PuntReason punt_reason;
    /* Possible drop reasons: invalid IPv4, invalid for the addressed service, and no result of demux. They are
     * determined in parallel, and one applies only if the packet reaches that stage (gateway.p4). */
    DropReason ipv4_fault;
    DropReason service_fault;
    Path as_client;
    Path as_gateway;
    DropReason client_fault;
    DropReason gateway_fault;
    DropReason demux_fault;
    PuntReason punt_rule;
    Path service_path;
    DropReason endpoint_fault;
    DropReason returner_fault;
    bit<9> lan_port;
    DropReason shared_fault;
    DropReason link_fault;
    bit<8> role;
    bit<48> mac_difference;
    bit<8> service;
    bit<16> service_index;
    /* The destination has a set of routers with hash buckets. */
    bool use_set;
    bit<32> set;
    /* The hash of the client's address, then the bucket in the set. */
    bit<16> bucket;
    bit<32> router;
    /* For a draining router (0: none): the router, the idle time after which a client no longer belongs to it, and
     * whether the learning phase is active. */
    bit<32> leaving;
    bit<32> idle;
    bit<8> learning;
    /* Difference whose highest bit is set if the client does not belong to that router. */
    bit<32> idle_left;
    bool present;
    /* -- access LANs -- */
    /* The port's access link, which is also the multicast group of its ports. */
    bit<16> link;
    bit<16> flood_group;
    bool flood;
    /* 0 for untagged frames. */
    bit<12> vid;
    bit<8> vlan_use;
    bit<32> endpoint;
    bit<9> port_difference;
    bool new_source;
    /* The packet came from a metalink. It is already in tunnelled form, with its MLI as the source address. */
    bool from_metalink;
    bit<16> gateway;
    bit<32> gateway_addr;
    bit<16> metanet_protocol;
    bit<32> metanet_provider;
    bit<8> police;
    /* The packet leaves by the metalink with this MLI, at this gateway. */
    bool to_metalink;
    bit<24> mli;
    bit<16> mli_gateway;
    bit<3> queue;
    /* 1 for a packet from a metalink, within its rate. */
    bit<1> conforming;
    /* The packet leaves with this DSCP. */
    bool marked;
    bit<6> dscp;
    /* Color from the metalink's meter, and the counter cell for out-of-profile frames. */
    color_t color;
    bit<32> cell;
    bit<16> total_len;

    /* Source address and ports after rewriting. */
    bit<32> new_src;
    bit<16> new_src_port;
    bit<16> new_dst_port;
    /* Change of the packet's length by rewriting (two's complement). */
    length_t growth;
    bit<16> flow_hash;
    bit<16> nexthop;
    /* The IPv4 total length after rewriting. */
    length_t length;
    /* Differences whose highest bit or zeroness is the result, because not all targets can compare two fields. */
    bit<16> length_difference;
    bit<32> sender_difference;
    bit<9> egress_port;
    /* A next hop must be looked up. */
    bool routed;
    hop_t hop;
    color_t punt_color;
    Stamp stamp;
    /* The IPv4 header was changed, so its checksum is recomputed. */
    bool ipv4_changed;
    /* A datagram with a UDP checksum was rewritten, so the checksum is updated from the changed words. */
    bool udp_changed;
    /* Architecture-specific metadata (arch/…/shell.p4). */
    arch_metadata_t arch;
#ifdef WITH_USER
    user_metadata_t user;
    user_verdict_t user_verdict;
#endif
}

/* Drops with a given reason: the default action of every table that must hit. */
@brief("Drops the frame, and counts it under this reason.")
@name(".drop")
@id(ACTION_DROP)
action drop(inout DropReason result, DropReason reason) {
    result = reason;
}

#endif
