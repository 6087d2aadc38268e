/* The parser of ingress: the intrinsic metadata, and then the shared parser. Frames from the loopback port are metaframes. */

parser TnaIngressParser(packet_in packet, out headers_t hdr, out metadata_t meta,
                        out ingress_intrinsic_metadata_t intrinsic) {
    GatewayParser() gateway_parser;

    state start {
        packet.extract(intrinsic);
        packet.advance(PORT_METADATA_SIZE);
        meta.ingress_port = intrinsic.ingress_port;
        meta.egress_port = LOOPBACK_PORT;
        meta.hop.setValid();
        transition select(intrinsic.ingress_port) {
            LOOPBACK_PORT: mark_metaframe;
            default: parse_rest;
        }
    }

    state mark_metaframe {
        meta.from_metalink = true;
        /* The group bit of the source address (CountRxRed). */
        transition select(packet.lookahead<bit<56>>()[7:0]) {
            0 &&& 1: mark_conforming;
            default: parse_rest;
        }
    }

    state mark_conforming {
        meta.conforming = 1;
        transition parse_rest;
    }

    state parse_rest {
        gateway_parser.apply(packet, hdr, meta, intrinsic.ingress_port);
        transition accept;
    }
}
