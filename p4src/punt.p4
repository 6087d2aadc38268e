/* Punt: selects the frames that go to the controller.
 *
 *   punt (ternary) ─▶ meta.punt_reason
 *
 * Other stages punt as well (TTL, size, no route): they set a punt reason beside the drop reason. verdict.p4 handles
 * the reasons. Punted frames are unchanged, because nothing is rewritten before the verdict.
 */

#ifndef DMUX_PUNT_P4
#define DMUX_PUNT_P4

control Punt(in headers_t hdr, inout metadata_t meta) {
    @brief("Sends the frame to the controller, within the rate of this reason.")
    @name(".punt")
    @id(ACTION_PUNT)
    action punt(PuntReason reason) {
        meta.punt_rule = reason;
    }

    /* Fields that a frame does not have are zero, except shim_kind, which is 0xFF. An ARP reply has protocol 2. */
    @brief("Frames for the controller: control messages, probe replies, ARP that the switch does not answer, and ICMP errors about routers.")
    @name(".punt")
    @id(TABLE_PUNT)
    table punt_rules {
        key = {
            meta.ether_type : ternary @name("ether_type");
            meta.dst : ternary @name("dst") @format(IPV4_ADDRESS);
            meta.protocol : ternary @name("protocol");
            meta.dst_port : ternary @name("dst_port");
            meta.shim_kind : ternary @name("shim_kind");
            meta.probe_type : ternary @name("probe_type");
        }
        actions = { punt; @defaultonly NoAction; }
        const default_action = NoAction();
        size = PUNT_SIZE;
    }

    apply {
        if (hdr.udp.isValid() && hdr.shim.isValid() && hdr.shim.version == SHIM_VERSION) {
            meta.shim_kind = 4w0 ++ hdr.shim.kind;
        } else {
            meta.shim_kind = SHIM_KIND_NONE;
        }
        punt_rules.apply();
    }
}

#endif
