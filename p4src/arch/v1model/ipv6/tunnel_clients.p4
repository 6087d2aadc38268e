/* IPv6: the addresses of tunnel clients. Routers see the stand-in of a client's /64 and its own port, which are the same at
 * all gateways and after restarts. So these registers are only a cache, which each packet of a client restores.
 *
 *     ipv6_client_key    stand-in, port, time of the last packet by a clock that wraps around every 19 hours
 *
 * A client has one of four cells, and replaces the one that was used least recently. A /64 reaches 4,096 of all cells.
 */

#ifndef DMUX_V1MODEL_IPV6_TUNNEL_CLIENTS_P4
#define DMUX_V1MODEL_IPV6_TUNNEL_CLIENTS_P4

/* Ticks of 2^20 µs for which a silent client keeps its port from other hosts of its /64. */
const bit<16> PORT_KEPT = 60;

control TunnelClients(in headers_t hdr, inout metadata_t meta) {
    @name(".ipv6_client_key") @id(REGISTER_IPV6_CLIENT_KEY)
    register<bit<64>, bit<32>>(IPV6_CLIENT_CELLS) keys;
    @name(".ipv6_client_high") @id(REGISTER_IPV6_CLIENT_HIGH)
    register<bit<64>, bit<32>>(IPV6_CLIENT_CELLS) highs;
    @name(".ipv6_client_low") @id(REGISTER_IPV6_CLIENT_LOW)
    register<bit<64>, bit<32>>(IPV6_CLIENT_CELLS) lows;

    bit<48> client;
    bit<32> cell;
    bit<64> held;
    bit<64> high;
    bit<64> low;
    /* The highest rank: whether the cell is the client's, whether it is free, its age, and its number from the end. */
    bit<20> best;

    /* Raises `best` to the rank of the client's cell n. */
    @hidden
    action rank_cell(in bit<2> n) {
        keys.read(held, cell + (bit<32>)n);
        bit<16> age = (meta.t_in[35:20] - held[15:0]) * (15w0 ++ (bit<1>)(held != 0));
        bit<20> rank = (bit<1>)(held[63:16] == client) ++ (bit<1>)(held == 0) ++ age ++ ~n;
        best = best + (rank |-| best);
    }

    @hidden
    action rank_cells() {
        best = 0;
        rank_cell(0); rank_cell(1); rank_cell(2); rank_cell(3);
    }

    apply {
        client = hdr.ipv4.src ++ hdr.udp.src_port;
        if (meta.path == Path.BACK) {
            client = meta.dst ++ meta.new_dst_port;
        }
        cell = 15w0 ++ (client[30:16] + (5w0 ++ client[9:0])) ++ 2w0;
        keys.read(held, cell);
        if (held[63:16] != client) {
            rank_cells();
            cell = cell + (30w0 ++ ~best[1:0]);
            keys.read(held, cell);
        }
        highs.read(high, cell);
        lows.read(low, cell);

        if (meta.path == Path.BACK) {
            meta.arch.ipv6.client_high = high;
            meta.arch.ipv6.client_low = low;
            if (held[63:16] != client) {
                meta.drop_reason = DropReason.UNKNOWN_FLOW;
            }
        } else if (high == hdr.ipv6.src_high && low == hdr.ipv6.src_low) {
            keys.write(cell, client ++ meta.t_in[35:20]);
        } else if (held[63:16] == client && meta.t_in[35:20] - held[15:0] <= PORT_KEPT) {
            meta.drop_reason = DropReason.FLOWS_FULL;
        } else {
            keys.write(cell, client ++ meta.t_in[35:20]);
            highs.write(cell, hdr.ipv6.src_high);
            lows.write(cell, hdr.ipv6.src_low);
        }
    }
}

#endif
