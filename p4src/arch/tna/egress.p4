/* Egress: takes the results of ingress from the bridge header, and rewrites the frame for its next hop or for the controller. */

parser TnaEgressParser(packet_in packet, out headers_t hdr, out metadata_t meta, out egress_intrinsic_metadata_t intrinsic) {
    FrameParser(true) frame_parser;

    state start {
        packet.extract(intrinsic);
        transition parse_bridge;
    }

    state parse_bridge {
        packet.extract(hdr.bridge);
        packet.extract(meta.hop);
        transition select(hdr.bridge.path, hdr.bridge.from_proxy) {
            ((bit<8>)Path.PACKET_OUT, _): accept;
            ((bit<8>)Path.LAN, _): accept;
            ((bit<8>)Path.METAFRAME, _): parse_metaframe;
#ifdef WITH_PROXY
            ((bit<8>)Path.GROUP, 0): parse_client;
#endif
            (PUNTED, _): accept;
            default: parse_frame;
        }
    }

    state parse_metaframe {
        packet.extract(hdr.ethernet);
        packet.extract(hdr.ipv4);
        packet.extract(hdr.udp);
        transition accept;
    }

#ifdef WITH_PROXY
    state parse_client {
        packet.extract(hdr.ethernet);
        transition select(hdr.ethernet.ether_type) {
            ETHER_TYPE_VLAN: parse_client_tag;
            default: parse_client_packet;
        }
    }

    state parse_client_tag {
        packet.extract(hdr.vlan);
        transition parse_client_packet;
    }

    state parse_client_packet {
        packet.extract(hdr.inner);
        transition accept;
    }
#endif

    state parse_frame {
        frame_parser.apply(packet, hdr, meta);
        transition accept;
    }
}

control TnaEgress(inout headers_t hdr, inout metadata_t meta, in egress_intrinsic_metadata_t intrinsic,
                  in egress_intrinsic_metadata_from_parser_t parsed, inout egress_intrinsic_metadata_for_deparser_t for_deparser,
                  inout egress_intrinsic_metadata_for_output_port_t for_port) {
    Rewrite() rewrite;
    StampProbe() stamp_probe;
    MeterEgress() meter_egress;

    action to_controller() {
        hdr.packet_in.setValid();
        hdr.packet_in.ingress_port = hdr.bridge.ingress_port;
        hdr.packet_in.reason = hdr.bridge.punt_reason;
        hdr.packet_in.pad = 0;
        hdr.packet_in.path_mtu = 0;
        hdr.packet_in.t_in = hdr.bridge.t_in;
    }

    action too_big() {
        to_controller();
        hdr.packet_in.path_mtu = hdr.ipv4.total_len + meta.hop.room;
    }

    action add_length() {
        hdr.ipv4.total_len = hdr.ipv4.total_len + intrinsic.pkt_length;
        hdr.udp.len = hdr.udp.len + intrinsic.pkt_length;
        meta.ipv4_changed = true;
    }

    action bridged() { }

    action forwarded() { }

    /* In the full profile, egress begins in a later stage, because ingress needs all tables of the first ones. */
    @hidden
    LATE_STAGE(2)
    table leave {
        key = {
            hdr.bridge.path : ternary;
            hdr.bridge.punt_reason : ternary;
        }
        actions = { to_controller; too_big; add_length; bridged; forwarded; NoAction; }
        const default_action = NoAction();
        const entries = {
            ((bit<8>)Path.METAFRAME, _): add_length();
            ((bit<8>)Path.LAN, _): bridged();
            ((bit<8>)Path.PACKET_OUT, _): NoAction();
            (_, PuntReason.NONE): forwarded();
            (REFUSED, PuntReason.TOO_BIG): too_big();
            (_, _): to_controller();
        }
        size = 8;
    }

    apply {
        meta.path = (Path)hdr.bridge.path;
        meta.from_metalink = (bool)hdr.bridge.from_metalink;
        meta.to_metalink = (bool)hdr.bridge.to_metalink;
        meta.marked = (bool)hdr.bridge.marked;
        meta.dscp = hdr.bridge.dscp;
        meta.mli = hdr.bridge.mli;
        meta.t_in = hdr.bridge.t_in;
        meta.dst = hdr.bridge.dst;
        meta.new_src = hdr.bridge.new_src;
        meta.new_src_port = hdr.bridge.new_src_port;
        meta.new_dst_port = hdr.bridge.new_dst_port;
        meta.service_index = hdr.bridge.service_index;

        switch (leave.apply().action_run) {
            forwarded: { rewrite.apply(hdr, meta); }
            bridged: {
                /* Copies of a multicast group do not leave by the ingress port. */
                if (intrinsic.egress_port == hdr.bridge.ingress_port[8:0]) {
                    for_deparser.drop_ctl = 1;
                }
            }
        }

        stamp_probe.apply(hdr, meta, parsed.global_tstamp);
        if (meta.stamp != Stamp.NONE) {
            /* The deparser's checksum does not include the time stamps, so the datagram has none (RFC 768). */
            hdr.udp.checksum = 0;
            meta.udp_changed = false;
        }

        meter_egress.apply(hdr, meta, for_deparser.drop_ctl);
    }
}

control TnaEgressDeparser(packet_out packet, inout headers_t hdr, in metadata_t meta,
                          in egress_intrinsic_metadata_for_deparser_t for_deparser) {
    GatewayDeparser() gateway_deparser;
    RewriteChecksums() rewrite_checksums;

    apply {
        rewrite_checksums.apply(hdr, meta);
        gateway_deparser.apply(packet, hdr);
    }
}
