/* Verdict: executes the decisions of all stages. Frames are punted, dropped and counted only here.
 *
 *   punt_reason ─▶ meter ─┬─ not red ─▶ to the controller, unchanged (a ping for us: answered)
 *                         └─ red ─────▶ dropped
 *   drop_reason ─▶ counted, and dropped unless the controller gets it
 *   neither     ─▶ rewritten and sent
 *
 * Every frame that the data plane does not forward counts under exactly one drop reason, except plain punts. A frame
 * that a stage both drops and punts (TTL, size, no route) counts under the stage's reason, whether or not the meter
 * lets the copy pass.
 */

#ifndef DMUX_VERDICT_P4
#define DMUX_VERDICT_P4

control Verdict(inout headers_t hdr, inout metadata_t meta, inout intrinsic_t intrinsic) {
    PuntMeter() punt_meter;
    CountDrop() count_drop;
    TrafficClass() traffic_class;
    Rewrite() rewrite;
    SendToController() send_to_controller;
    SendToPort() send_to_port;
    SendToGroup() send_to_group;
    DropFrame() drop_frame;

    apply {
        if (meta.from_metalink && meta.punt_reason != PuntReason.RETURN) {
            /* Not punted, because the frame differs from the received one and its sender could not use an ICMP message. */
            meta.punt_reason = PuntReason.NONE;
        } else if (meta.punt_reason != PuntReason.NONE) {
            punt_meter.apply(meta);
            if (meta.punt_color == COLOR_RED) {
                meta.punt_reason = PuntReason.NONE;
                if (meta.drop_reason == DropReason.NONE) {
                    meta.drop_reason = DropReason.PUNT_RATE;
                }
            } else if (meta.path == Path.ECHO) {
                meta.punt_reason = PuntReason.NONE;
            }
        }
        if (meta.drop_reason == DropReason.NONE && meta.punt_reason == PuntReason.NONE) {
            /* Most packets are best effort and unmarked, and need no lookup. */
            if (meta.conforming == 1 || (hdr.ipv4.isValid() && hdr.ipv4.dscp_ecn[7:2] != 0) || meta.role == ROLE_CPU ||
                meta.path == Path.REFLECT || meta.path == Path.ARP) {
                /* In BMv2, the fields of an invalid header are those of an earlier packet. */
                if (hdr.ipv4.isValid()) {
                    meta.arch.dscp_ecn = hdr.ipv4.dscp_ecn;
                }
                traffic_class.apply(hdr, meta);
            }
            if (meta.path != Path.PACKET_OUT && meta.path != Path.LAN) {
                rewrite.apply(hdr, meta);
            }
            if (meta.flood) {
                send_to_group.apply(meta.flood_group, intrinsic);
            } else {
                send_to_port.apply(meta.egress_port, meta.queue, intrinsic);
            }
        } else {
            if (meta.drop_reason != DropReason.NONE) {
                count_drop.apply(meta);
            }
            if (meta.punt_reason != PuntReason.NONE) {
                send_to_controller.apply(hdr, meta, intrinsic);
            } else {
                drop_frame.apply(intrinsic);
            }
        }
    }
}

#endif
