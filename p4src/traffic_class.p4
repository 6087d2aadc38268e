/* Traffic class: selects the queue and the DSCP of a packet that does not leave by a metalink.
 *
 *   traffic_class (ternary) ─┬─ miss ──────▶ queue 0, and the sender's DSCP
 *                            ├─ set_queue
 *                            └─ mark ──────▶ ... verdict ... RouteRewrite writes the DSCP
 *
 * A sender cannot choose its path, its port's role or `conforming`, so it cannot claim another class.
 */

#ifndef DMUX_TRAFFIC_CLASS_P4
#define DMUX_TRAFFIC_CLASS_P4

control TrafficClass(in headers_t hdr, inout metadata_t meta) {
    @brief("Selects a queue; 7 has the highest priority.")
    @name(".set_queue")
    @id(ACTION_SET_QUEUE)
    action set_queue(bit<3> queue) {
        meta.queue = queue;
    }

    @brief("Selects a queue, and replaces the DSCP of a routed packet.")
    @name(".mark")
    @id(ACTION_MARK)
    action mark(bit<3> queue, bit<6> dscp) {
        meta.queue = queue;
        meta.marked = true;
        meta.dscp = dscp;
    }

    @brief("The queue and the DSCP of packets that do not leave by a metalink. v1model looks up only packets with a DSCP, conforming metaframes, frames of the controller, probes and ARP answers.")
    @name(".traffic_class")
    @id(TABLE_TRAFFIC_CLASS)
    table traffic_class {
        key = {
            meta.path : ternary @name("path");
            meta.role : ternary @name("port_role");
            meta.conforming : ternary @name("conforming");
            meta.arch.dscp_ecn : ternary @name("dscp_ecn");
        }
        actions = { set_queue; mark; @defaultonly NoAction; }
        const default_action = NoAction();
        size = TRAFFIC_CLASS_SIZE;
    }

    apply {
        if (!meta.to_metalink) {
            traffic_class.apply();
        }
    }
}

#endif
