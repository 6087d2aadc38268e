/* v1model: the allowed and denied clients of protocols and groups. The longest prefix decides, and a miss allows. An IPv6
 * client without a prefix is looked up by its stand-in, so that a denial of 0.0.0.0/0 holds for both families. */

#ifndef DMUX_V1MODEL_FILTERS_P4
#define DMUX_V1MODEL_FILTERS_P4

@brief("Lets the client's packet pass.")
@name(".allow_client")
@id(ACTION_ALLOW_CLIENT)
action allow_client() { }

@brief("Drops the client's packet as filtered.")
@name(".deny_client")
@id(ACTION_DENY_CLIENT)
action deny_client(inout DropReason reason) {
    reason = DropReason.FILTERED;
}

control ProtocolFilter(in headers_t hdr, inout metadata_t meta) {
    @name(".protocol_filter_counter")
    @id(COUNTER_PROTOCOL_FILTER)
    DIRECT_COUNTER(counted);

    @brief("The allowed and denied clients of a protocol, by IPv4 address or the stand-in of an IPv6 one. A miss allows.")
    @name(".protocol_filter")
    @id(TABLE_PROTOCOL_FILTER)
    table protocol_filter {
        key = {
            hdr.shim.protocol : exact @name("protocol");
            hdr.ipv4.src : lpm @name("client") @format(IPV4_ADDRESS);
        }
        actions = { allow_client; deny_client(meta.drop_reason); @defaultonly NoAction; }
        const default_action = NoAction();
        counters = counted;
        size = FILTER_SIZE;
    }

    @name(".ipv6_protocol_filter_counter")
    @id(COUNTER_IPV6_PROTOCOL_FILTER)
    DIRECT_COUNTER(ipv6_counted);

    @brief("The allowed and denied IPv6 clients of a protocol. After a miss, protocol_filter decides.")
    @name(".ipv6_protocol_filter")
    @id(TABLE_IPV6_PROTOCOL_FILTER)
    table ipv6_protocol_filter {
        key = {
            hdr.shim.protocol : exact @name("protocol");
            hdr.ipv6.src_high ++ hdr.ipv6.src_low : lpm @name("client") @format(IPV6_ADDRESS);
        }
        actions = { allow_client; deny_client(meta.drop_reason); @defaultonly NoAction; }
        const default_action = NoAction();
        counters = ipv6_counted;
        size = FILTER_SIZE;
    }

    apply {
        bool is_decided = false;
        if (meta.arch.ipv6.enters) {
            is_decided = ipv6_protocol_filter.apply().hit;
        }
        if (!is_decided) {
            protocol_filter.apply();
        }
    }
}

/* Applies to the packets of tunnel clients. Those from metalinks and from the controller are not filtered. */
control FilterStage(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (meta.path == Path.TUNNEL && !meta.from_metalink && meta.role != ROLE_CPU) {
            ProtocolFilter.apply(hdr, meta);
        }
    }
}

control GroupFilter(in headers_t hdr, inout metadata_t meta) {
    @name(".group_filter_counter")
    @id(COUNTER_GROUP_FILTER)
    DIRECT_COUNTER(counted);

    @brief("The allowed and denied clients of an anycast group, by IPv4 address or the stand-in of an IPv6 one. A miss allows.")
    @name(".group_filter")
    @id(TABLE_GROUP_FILTER)
    table group_filter {
        key = {
            hdr.ipv4.dst : exact @name("dst") @format(IPV4_ADDRESS);
            meta.protocol : exact @name("protocol");
            meta.arch.group_port : exact @name("dst_port");
            hdr.ipv4.src : lpm @name("client") @format(IPV4_ADDRESS);
        }
        actions = { allow_client; deny_client(meta.drop_reason); @defaultonly NoAction; }
        const default_action = NoAction();
        counters = counted;
        size = FILTER_SIZE;
    }

    @name(".ipv6_group_filter_counter")
    @id(COUNTER_IPV6_GROUP_FILTER)
    DIRECT_COUNTER(ipv6_counted);

    @brief("The allowed and denied IPv6 clients of an anycast group. After a miss, group_filter decides.")
    @name(".ipv6_group_filter")
    @id(TABLE_IPV6_GROUP_FILTER)
    table ipv6_group_filter {
        key = {
            hdr.ipv4.dst : exact @name("dst") @format(IPV4_ADDRESS);
            meta.protocol : exact @name("protocol");
            meta.arch.group_port : exact @name("dst_port");
            hdr.ipv6.src_high ++ hdr.ipv6.src_low : lpm @name("client") @format(IPV6_ADDRESS);
        }
        actions = { allow_client; deny_client(meta.drop_reason); @defaultonly NoAction; }
        const default_action = NoAction();
        counters = ipv6_counted;
        size = FILTER_SIZE;
    }

    apply {
        bool is_decided = false;
        if (meta.arch.ipv6.enters) {
            is_decided = ipv6_group_filter.apply().hit;
        }
        if (!is_decided) {
            group_filter.apply();
        }
    }
}

#endif
