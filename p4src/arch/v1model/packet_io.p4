/* v1model: the pipeline's input, and its outputs: to the controller, to ports, or drop. */

#ifndef DMUX_V1MODEL_PACKET_IO_P4
#define DMUX_V1MODEL_PACKET_IO_P4

/* Copies what the target knows about a frame to the metadata of the shared controls. */
control ReadIntrinsic(in headers_t hdr, inout metadata_t meta, in standard_metadata_t intrinsic) {
    apply {
        /* A packet that passes again keeps the port and the time of its first pass. */
        if (!meta.arch.again) {
            meta.arch.ingress_port = intrinsic.ingress_port;
            meta.arch.t_in = intrinsic.ingress_global_timestamp;
        }
        meta.ingress_port = meta.arch.ingress_port;
        meta.t_in = meta.arch.t_in;

        meta.frame_len = intrinsic.packet_length;
        if (hdr.packet_out.isValid()) {
            meta.frame_len = intrinsic.packet_length - PACKET_OUT_BYTES;
        }
        meta.parse_failed = intrinsic.parser_error != error.NoError;
        meta.checksum_failed = intrinsic.checksum_error == 1;
    }
}

control SendToController(inout headers_t hdr, in metadata_t meta, inout standard_metadata_t intrinsic) {
    apply {
        hdr.packet_in.setValid();
        hdr.packet_in.ingress_port = (bit<16>)meta.ingress_port;
        hdr.packet_in.reason = meta.punt_reason;
        hdr.packet_in.pad = 0;
        hdr.packet_in.path_mtu = 0;
        hdr.packet_in.t_in = meta.t_in;
        if (meta.drop_reason == DropReason.TOO_BIG) {
            hdr.packet_in.path_mtu = hdr.ipv4.total_len + meta.hop.room[15:0];
        }
        intrinsic.egress_spec = CPU_PORT;
    }
}

/* Checks whether the IPv4 length exceeds the frame. A shorter one is valid, because Ethernet pads. */
control CheckFrameLength(in headers_t hdr, inout metadata_t meta) {
    apply {
        bit<32> beyond = meta.frame_len - ETHERNET_BYTES - (bit<32>)hdr.ipv4.total_len;
        meta.cut_off = beyond[31:31] == 1;
    }
}

/* A metaframe that is neither dropped nor punted continues as a tunnelled packet, in the same pass. */
control EnterTunnel(inout headers_t hdr, inout metadata_t meta) {
    Normalise() normalise;

    apply {
        normalise.apply(hdr, meta);
        hdr.ipv4.total_len = hdr.ipv4.total_len + meta.frame_len[15:0];
        hdr.udp.len = hdr.udp.len + meta.frame_len[15:0];
        meta.ipv4_changed = true;
        meta.from_metalink = true;
    }
}

/* Queue 7 has the highest priority; a target without priority queues only has queue 0. */
control SendToPort(in bit<9> port, in bit<3> queue, inout standard_metadata_t intrinsic) {
    apply {
        intrinsic.egress_spec = port;
        intrinsic.priority = queue;
    }
}

/* Sends to every port of the multicast group. PruneFlood drops the copy for the ingress port. */
control SendToGroup(in bit<16> group, inout standard_metadata_t intrinsic) {
    apply {
        intrinsic.mcast_grp = group;
    }
}

/* In egress: a flooded frame does not return to its LAN. */
control PruneFlood(in metadata_t meta, inout standard_metadata_t intrinsic) {
    apply {
        if (meta.flood && meta.arch.copies == 0 && intrinsic.egress_port == meta.ingress_port) {
            mark_to_drop(intrinsic);
        }
    }
}

control DropFrame(inout standard_metadata_t intrinsic) {
    apply {
        mark_to_drop(intrinsic);
    }
}

#endif
