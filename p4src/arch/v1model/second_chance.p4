/* v1model: a second chance for TCP connections whose packets arrive at another gateway after a change of routes (PIAS,
 * 3.7.1). That gateway tunnels the segment of an unknown connection to the others with members, one after the other. A
 * gateway without the flow returns the segment. The flow's cell has the last one tried, so later segments go straight there.
 *
 *   client ─▶ gateway ── mark 1 ──▶ gateway without the flow
 *                     ◀─ mark 2 ───
 *                     ── mark 3 ──▶ gateway with the flow ─▶ member
 *
 * If all return the segment, it begins a flow, whose member continues the connection or resets it. No segment is copied.
 *
 * The mark is the upper byte of the tunnel's IPv4 identification, because segmentation offload counts in the lower one.
 */

#ifndef DMUX_V1MODEL_SECOND_CHANCE_P4
#define DMUX_V1MODEL_SECOND_CHANCE_P4

/* The return from the eighth gateway. Higher marks count as none, so they end the search. */
const bit<8> LAST_MARK = 16;
/* A query of another gateway's controller, which is returned if the group has a member here. */
const bit<8> MARK_QUERY = 0x81;
const bit<8> MARK_ANSWER = 0x82;
/* Source port of checks and queries. */
const bit<16> CHECK_PORT = DMUX_PORT + 1;
/* Returned packets in a tick of 2^20 µs. Beyond that, a forged segment takes one tunnel, as to any member elsewhere. */
const bit<16> MAX_RETURNED = 20000;

/* The lowest bit of a mark, which is set on the way to a gateway that is tried, and clear on the way back. */
const bit<8> MARK_TRY = 0x01;

bool is_mid_connection(in headers_t hdr) {
    return hdr.tcp.isValid() && hdr.tcp.flags & TCP_SYN == 0;
}

/* A mark counts only on the packets that it is made for, because some firewalls change identifications. */
control ReadMark(in headers_t hdr, inout metadata_t meta) {
    apply {
        meta.arch.peer = hdr.ipv4.src;
        if ((hdr.tcp.isValid() && hdr.tcp.src_port == CHECK_PORT) || (hdr.udp.isValid() && hdr.udp.src_port == CHECK_PORT)) {
            if (hdr.ipv4.identification[15:8] == MARK_QUERY) {
                meta.arch.mark = MARK_QUERY;
            } else if (hdr.ipv4.identification[15:8] == MARK_ANSWER) {
                meta.arch.from_proxy = false;
                meta.punt_reason = PuntReason.CONTROL;
            }
        }
        if (is_mid_connection(hdr) && hdr.ipv4.identification[15:8] <= LAST_MARK) {
            meta.arch.mark = hdr.ipv4.identification[15:8];
        }
    }
}

control SecondChance(in bit<32> group_dst, in bit<16> group_dst_port, inout metadata_t meta) {
    /* The parameters are those of `to_proxy`. */
    @brief("Tunnels the segment to a gateway that may have its flow.")
    @name(".try_gateway")
    @id(ACTION_TRY_GATEWAY)
    action try_gateway(@format(IPV4_ADDRESS) bit<32> dst, bit<16> number) {
        meta.dst = dst;
        meta.new_dst_port = number;
        meta.arch.way = Way.PROXY;
        meta.arch.new_mark = meta.arch.mark + 1;
    }

    /* The next gateway to try after one has returned the segment; after 0.0.0.0, the first. */
    @brief("The next gateway to ask for a TCP connection that has no flow here.")
    @name(".second_chance")
    @id(TABLE_SECOND_CHANCE)
    table second_chance {
        key = {
            group_dst : exact @name("dst") @format(IPV4_ADDRESS);
            group_dst_port : exact @name("dst_port");
            meta.arch.peer : exact @name("after") @format(IPV4_ADDRESS);
        }
        actions = { try_gateway; @defaultonly NoAction; }
        const default_action = NoAction();
        size = SECOND_CHANCE_SIZE;
    }

    apply {
        second_chance.apply();
    }
}

control ReturnToGateway(inout metadata_t meta) {
    /* A tick, and the packets that were returned in it. */
    @name(".returned")
    @id(REGISTER_RETURNED)
    register<bit<32>, bit<32>>(1) returned;

    bit<32> count;

    apply {
        returned.read(count, 0);
        if (count[31:16] != meta.t_in[35:20]) {
            count = meta.t_in[35:20] ++ 16w0;
        }

        if (count[15:0] >= MAX_RETURNED) {
            meta.drop_reason = DropReason.UNKNOWN_FLOW;
        } else {
            returned.write(0, count + 1);
            meta.dst = meta.arch.peer;
            meta.growth = GROWTH_PROXY;
            meta.arch.way = Way.PROXY;
            meta.arch.new_mark = meta.arch.mark + 1;
        }
    }
}

#endif
