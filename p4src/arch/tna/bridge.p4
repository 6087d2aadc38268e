/* The header that ingress puts in front of each frame, because TNA passes no metadata to egress. */

/* Results of ingress that egress needs. */
header bridge_h {
    bit<8> pad3;
    bit<24> mli;
    bit<16> ingress_port;
    bit<48> t_in;
    bit<32> dst;
    bit<32> new_src;
    bit<16> new_src_port;
    bit<16> new_dst_port;
    bit<16> service_index;
    /* Of a frame to a metalink: the index of its meters. */
    bit<16> cell;
    bit<8> path;
    PuntReason punt_reason;
    bit<6> dscp;
    bit<1> pad;
    bit<1> marked;
    bit<5> pad2;
    bit<1> from_proxy;
    bit<1> to_metalink;
    bit<1> from_metalink;
}
