/* Return: forwards an IPvN router's packet (kind 2) as kind 3 to the client, from the service address that the client
 * used; or, with flag M, to an endpoint on a metalink (metalink.p4).
 * 
 *   return_source ─▶ service_source ─▶ source address ... verdict ... ReturnRewrite: Eth | IPv4 | UDP | shim | origin | payload
 *                                                                                 ─▶ Eth | IPv4 | UDP | shim | payload
 * 
 * Only a registered router may return packets, and only for its registered protocol. So the gateway cannot be used as
 * an open reflector. */

#ifndef DMUX_RETURN_P4
#define DMUX_RETURN_P4

control Returner(in headers_t hdr, inout metadata_t meta) {
    @name(".return_source_counter")
    @id(COUNTER_RETURN_SOURCE)
    DIRECT_COUNTER(return_source_counter);

    @brief("Accepts and counts the router's packet.")
    @name(".accept_return")
    @id(ACTION_ACCEPT_RETURN)
    action accept_return() {
        return_source_counter.count();
    }

    FIRST_STAGES(40960)
    @brief("The routers that may return packets, by address, port and protocol.")
    @name(".return_source")
    @id(TABLE_RETURN_SOURCE)
    table return_source {
        key = {
            hdr.ipv4.src : exact @name("src") @format(IPV4_ADDRESS);
            hdr.udp.src_port : exact @name("src_port");
            hdr.shim.protocol : exact @name("protocol");
        }
        actions = { accept_return; @defaultonly drop(meta.returner_fault); }
        const default_action = drop(meta.returner_fault, DropReason.UNREGISTERED_RETURNER);
        counters = return_source_counter;
        size = RETURN_SOURCE_SIZE;
    }

    apply {
        return_source.apply();
    }
}

control Return(in headers_t hdr, inout metadata_t meta) {
    @brief("Sets the source address and port of the reply.")
    @name(".set_service_source")
    @id(ACTION_SET_SERVICE_SOURCE)
    action set_service_source(@format(IPV4_ADDRESS) bit<32> src, bit<16> src_port) {
        meta.new_src = src;
        meta.new_src_port = src_port;
    }

    @brief("The service address and port from which a client gets the replies of its router.")
    @name(".service_source")
    @id(TABLE_SERVICE_SOURCE)
    table service_source {
        key = { hdr.origin.service_index : exact @name("service_index"); }
        actions = { set_service_source; @defaultonly drop(meta.drop_reason); }
        const default_action = drop(meta.drop_reason, DropReason.BAD_SERVICE_INDEX);
        size = SERVICE_SOURCE_SIZE;
    }

    apply {
        if (meta.returner_fault != DropReason.NONE) {
            meta.drop_reason = meta.returner_fault;
        } else {
            if (hdr.shim.flags & SHIM_FLAG_METALINK != 0) {
                meta.to_metalink = true;
                meta.growth = GROWTH_RETURN_METALINK;
                meta.mli = hdr.origin.client[23:0];
                meta.mli_gateway = hdr.origin.client_port;
            } else {
                meta.dst = hdr.origin.client;
                meta.new_dst_port = hdr.origin.client_port;
                meta.growth = GROWTH_RETURN;
                service_source.apply();
            }
        }
    }
}

control ReturnRewrite(inout headers_t hdr, inout metadata_t meta) {
    apply {
        hdr.origin.setInvalid();

        hdr.ipv4.src = meta.new_src;
        hdr.ipv4.dst = meta.dst;
        hdr.ipv4.total_len = hdr.ipv4.total_len - ORIGIN_BYTES;
        hdr.udp.src_port = meta.new_src_port;
        hdr.udp.dst_port = meta.new_dst_port;
        hdr.udp.len = hdr.udp.len - ORIGIN_BYTES;
        hdr.shim.kind = SHIM_KIND_DELIVER;
        hdr.shim.flags = 0;
    }
}

#endif
