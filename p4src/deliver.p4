/* Deliver: tunnels a client's packet (kind 0) as kind 1 to its IPvN router.
 *
 *   router ─▶ tunnel destination ... verdict ... DeliverRewrite: Eth | IPv4 | UDP | shim | payload
 *                                                             ─▶ Eth | IPv4 | UDP | shim | origin | payload
 */

#ifndef DMUX_DELIVER_P4
#define DMUX_DELIVER_P4

control Deliver(inout metadata_t meta) {
    @name(".router_counter")
    @id(COUNTER_ROUTER)
    DIRECT_COUNTER(router_counter);

    @brief("Tunnels the packet to the router's address and port.")
    @name(".tunnel")
    @id(ACTION_TUNNEL)
    action tunnel(@format(IPV4_ADDRESS) bit<32> dst, bit<16> dst_port) {
        meta.dst = dst;
        meta.new_dst_port = dst_port;
        meta.growth = GROWTH_TUNNEL;
        router_counter.count();
    }

    /* For a router that is an endpoint of an access LAN. */
    @brief("Sends the packet to the router by a metalink.")
    @name(".to_metalink")
    @id(ACTION_TO_METALINK)
    action to_metalink(bit<24> mli, bit<16> gateway) {
        meta.to_metalink = true;
        meta.mli = mli;
        meta.mli_gateway = gateway;
        meta.growth = GROWTH_TUNNEL_METALINK;
        router_counter.count();
    }

    @brief("The tunnel or the metalink that leads to a router.")
    @name(".router")
    @id(TABLE_ROUTER)
    table router {
        key = { meta.router : exact @name("router"); }
        actions = { tunnel; to_metalink; @defaultonly drop(meta.drop_reason); }
        const default_action = drop(meta.drop_reason, DropReason.NO_ROUTER);
        counters = router_counter;
        size = ROUTER_SIZE;
    }

    apply {
        router.apply();
    }
}

control DeliverRewrite(inout headers_t hdr, inout metadata_t meta) {
    apply {
        hdr.origin.setValid();
        hdr.origin.client = hdr.ipv4.src;
        hdr.origin.client_port = hdr.udp.src_port;
        hdr.origin.service_index = meta.service_index;

        hdr.ipv4.src = meta.new_src;
        hdr.ipv4.dst = meta.dst;
        hdr.ipv4.total_len = hdr.ipv4.total_len + ORIGIN_BYTES;
        hdr.udp.src_port = DMUX_PORT;
        hdr.udp.dst_port = meta.new_dst_port;
        hdr.udp.len = hdr.udp.len + ORIGIN_BYTES;
        hdr.shim.kind = SHIM_KIND_FORWARD;
        /* The flags describe the origin, so the client's own flags are overwritten. */
        hdr.shim.flags = 0;
        if (meta.from_metalink) {
            hdr.shim.flags = SHIM_FLAG_METALINK;
        }
    }
}

#endif
