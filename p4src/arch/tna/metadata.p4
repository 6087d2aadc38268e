/* The part of the metadata that only this target has: meta.arch. */

struct arch_metadata_t {
    bit<16> parser_error;
    /* The frame's destination is the port's MAC address, or the broadcast address. */
    bool for_us;
    bool broadcast;
    /* Time in ticks of 2^30 ns, starting at 2^18; 0 means never. */
    bit<32> now;
    /* Member of an ECMP group. */
    bit<16> member;
    /* Port to the controller. */
    bit<9> cpu_port;
    bit<3> digest_type;
    /* A copy, because Normalise writes the header in the stage of traffic_class. */
    bit<8> dscp_ecn;
    bool rx_red;
    bool tx_red;
    /* The packet is in a tunnel, or is an ICMP error, and the next fields are those of the packet inside. */
    bool is_tunnel;
    bool is_error;
    bit<32> client;
    bit<32> group_address;
    bit<8> protocol;
    bit<16> group_port;
    /* The other end of that tunnel, and whether it is a gateway. */
    bit<32> peer;
    bool from_proxy;
    /* The address has groups, and the packet is for one of them. */
    bool has_groups;
    bool for_group;
    /* The halves of the client's hash, then its buckets (MemberBucket of select_member.p4). */
    bit<16> bucket;
    bit<16> proxied_bucket;
    bit<16> first_proxied;
    /* The group's number in the table member. */
    bit<16> group;
    Way way;
    /* UDP checksum without the fields that may be rewritten. */
    bit<16> udp_residual;
}
