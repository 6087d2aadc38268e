/* TNA: the verdict, in the last stage of ingress, so that the frames it drops enter no queue. It has the results of CheckHop
 * and Verdict of v1model, as one table: each condition would take a table, and each step a stage. */

#ifndef DMUX_TNA_VERDICT_P4
#define DMUX_TNA_VERDICT_P4

/* An entry has the index of the counter's cell, because a table cannot take some indices from a field. */
#define DROPPED(N) ((DropReason)(8w0 + N), _, _, _, _, _, _, _, _, _): discard(N);
#define FOUR_DROPPED(N) DROPPED(N) DROPPED(N + 1) DROPPED(N + 2) DROPPED(N + 3)
#define SIXTEEN_DROPPED(N) FOUR_DROPPED(N) FOUR_DROPPED(N + 4) FOUR_DROPPED(N + 8) FOUR_DROPPED(N + 12)
#define DISCARD(REASON) discard((bit<8>)DropReason.REASON)
#define REFUSE(REASON) refuse((bit<8>)DropReason.REASON, (bit<8>)PuntReason.REASON)
#define UNPUNTED PuntReason.NONE
#define NOT_RED 0 &&& 2
#define EXPIRED 0 &&& 0xFE
#define TOO_LONG 0x8000 &&& 0x8000

control Verdict(inout headers_t hdr, inout metadata_t meta, inout bit<3> drop_ctl, inout bit<5> qid) {
    @name(".drops")
    @id(COUNTER_DROPS)
    Counter<bit<64>, bit<8>>(DROP_REASONS, CounterType_t.PACKETS_AND_BYTES) drops;

    /* The twin of punt_meter for the reasons that need the next hop, which is known one stage too late for that. */
    @name(".hop_punt_meter")
    Meter<bit<8>>(PUNT_REASONS, MeterType_t.PACKETS) hop_punt_meter;

    action send() {
        hdr.bridge.path = (bit<8>)meta.path;
        hdr.bridge.punt_reason = PuntReason.NONE;
        hdr.bridge.from_metalink = (bit<1>)meta.from_metalink;
        hdr.bridge.to_metalink = (bit<1>)meta.to_metalink;
        hdr.bridge.from_proxy = (bit<1>)meta.arch.from_proxy;
        hdr.bridge.mli = meta.mli;
        hdr.bridge.marked = (bit<1>)meta.marked;
        hdr.bridge.dscp = meta.dscp;
        hdr.bridge.dst = meta.dst;
        hdr.bridge.new_src = meta.new_src;
        hdr.bridge.new_src_port = meta.new_src_port;
        hdr.bridge.new_dst_port = meta.new_dst_port;
        hdr.bridge.service_index = meta.service_index;
        hdr.bridge.cell = meta.cell[15:0];
        qid[2:0] = meta.queue;
    }

    action to_controller() {
        hdr.bridge.path = PUNTED;
        hdr.bridge.punt_reason = meta.punt_reason;
        meta.egress_port = meta.arch.cpu_port;
    }

    action discard(bit<8> reason) {
        drops.count(reason);
        drop_ctl = 1;
    }

    action report(bit<8> reason) {
        drops.count(reason);
        to_controller();
    }

    /* Red has the bit that drops the frame. */
    action refuse(bit<8> reason, bit<8> punt_reason) {
        drops.count(reason);
        drop_ctl = (bit<3>)hop_punt_meter.execute(punt_reason);
        hdr.bridge.path = REFUSED;
        hdr.bridge.punt_reason = (PuntReason)punt_reason;
        meta.egress_port = meta.arch.cpu_port;
    }

    @hidden
    table verdict {
        key = {
            meta.drop_reason : ternary;
            meta.punt_reason : ternary;
            meta.punt_color : ternary;
            meta.path : ternary;
            meta.from_metalink : ternary;
            meta.routed : ternary;
            hdr.ipv4.ttl : ternary;
            meta.hop.room : ternary;
            meta.arch.way : ternary;
            meta.arch.from_proxy : ternary;
        }
        actions = { send; to_controller; discard; report; refuse; @defaultonly NoAction; }
        const default_action = NoAction();
        const entries = {
            (DropReason.NO_ROUTE, _, NOT_RED, _, false, _, _, _, _, _): report((bit<8>)DropReason.NO_ROUTE);
            SIXTEEN_DROPPED(1) SIXTEEN_DROPPED(17) SIXTEEN_DROPPED(33)
            (_, _, COLOR_RED, _, _, _, _, _, _, _): DISCARD(PUNT_RATE);
            (_, _, _, Path.GROUP, _, _, _, _, Way.TRANSLATED, _): DISCARD(NO_BUCKET);
            (_, _, _, Path.GROUP, _, _, _, _, Way.PROXY, true): DISCARD(NO_SERVICE);

            /* Frames without a next hop do not write `room`. `meta.hop` is a header and does not start as zero, so the key
             * has an earlier frame's value. These entries must therefore come before those with TOO_LONG. */
            (_, _, _, Path.ECHO, _, _, _, _, _, _): send();
            (_, UNPUNTED, _, Path.ARP, _, _, _, _, _, _): send();
            (_, UNPUNTED, _, Path.LAN, _, _, _, _, _, _): send();
            (_, UNPUNTED, _, Path.PACKET_OUT, _, _, _, _, _, _): send();
            (_, UNPUNTED, _, Path.METAFRAME, _, _, _, _, _, _): send();

            /* The gateway's own packets, whose TTL is not checked. */
            (_, UNPUNTED, _, Path.ORIGINATE, _, _, _, TOO_LONG, _, _): DISCARD(TOO_BIG);
            (_, UNPUNTED, _, Path.ORIGINATE, _, _, _, _, _, _): send();
            (_, UNPUNTED, _, Path.REFLECT, _, _, _, TOO_LONG, _, _): REFUSE(TOO_BIG);
            (_, UNPUNTED, _, Path.REFLECT, _, _, _, _, _, _): send();

            (_, UNPUNTED, _, _, false, true, EXPIRED, _, _, _): REFUSE(TTL_EXPIRED);
            (_, UNPUNTED, _, _, true, _, _, TOO_LONG, _, _): DISCARD(TOO_BIG);
            (_, UNPUNTED, _, _, _, _, _, TOO_LONG, _, _): REFUSE(TOO_BIG);
            (_, UNPUNTED, _, _, _, _, _, _, _, _): send();
            (_, _, _, _, _, _, _, _, _, _): to_controller();
        }
        size = 128;
    }

    apply {
        verdict.apply();
    }
}

#endif
