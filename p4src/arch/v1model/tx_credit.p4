/* Credit: makes the meter of frames to an endpoint count the bytes that the LAN carries.
 *
 * A v1model meter counts the received frame, which has the headers of a router's tunnel. So each frame that passes the
 * meter earns its metalink the bytes that were counted too much, and a frame that the meter refuses may pass on that credit.
 *
 *   metalink_tx_meter ─┬─ not red ─▶ credit += received bytes - bytes on the LAN
 *                      └─ red ─────▶ enough credit? ─▶ credit -= bytes on the LAN, and the frame is green
 */

#ifndef DMUX_V1MODEL_TX_CREDIT_P4
#define DMUX_V1MODEL_TX_CREDIT_P4

/* Bytes before a metaframe on the LAN: Ethernet, the VLAN tag and the substrate header. */
const length_t LAN_HEADER_BYTES = ETHERNET_BYTES + VLAN_BYTES + 4;
/* Credit that a metalink may keep however little it carries: two frames of the usual MTU. */
const length_t MIN_CREDIT_LIMIT = 2 * 1518;

/* Called after the lookup in metalink_tx, whose action has read the meter. */
control MeterTx(inout metadata_t meta) {
    /* A cell has three words: the window, the bytes that have passed in it, and the credit. */
    @name(".metalink_tx_credit")
    @id(REGISTER_METALINK_TX_CREDIT)
    register<bit<96>, bit<32>>(METALINK_CELLS) metalink_tx_credit;

    apply {
        bit<96> cell;
        metalink_tx_credit.read(cell, meta.cell);
        bit<32> window = cell[95:64];
        length_t passed = cell[63:32];
        length_t credit = cell[31:0];

        /* Credit must not pile up into a burst. The program does not know the rate, so the limit is what has passed in the
         * last window of 2^16 µs, which is about the meter's own burst. */
        bit<32> now = meta.t_in[47:16];
        if (now != window) {
            length_t limit = MIN_CREDIT_LIMIT;
            if (now == window + 1) {
                limit = limit + passed;
            }
            if (credit > limit) {
                credit = limit;
            }
            passed = 0;
        }

        length_t on_lan = meta.length + LAN_HEADER_BYTES;
        if (meta.color != COLOR_RED) {
            passed = passed + on_lan;
            if (meta.frame_len > on_lan) {
                credit = credit + (meta.frame_len - on_lan);
            }
        } else if (credit >= on_lan) {
            passed = passed + on_lan;
            credit = credit - on_lan;
            meta.color = COLOR_GREEN;
        }
        metalink_tx_credit.write(meta.cell, now ++ passed ++ credit);
    }
}

#endif
