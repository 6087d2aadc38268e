/* TNA: the ingress proxy of anycast groups (PIAS, 3.1). It tunnels a client's packet, by a hash of the client's address,
 * to a gateway with members or to a member with direct server return. It keeps no flows, so it translates nothing.
 *
 *   proxy_source ─▶ anycast_address ─▶ group ─▶ group_bucket ─▶ route ... member counts ... GroupRewrite
 *
 * The tables take the entries of those in group.p4 and select_member.p4, and ignore the parameters for flows.
 */

#ifndef DMUX_TNA_PROXY_P4
#define DMUX_TNA_PROXY_P4

/* Finds the packet's group, and its bucket there. */
control FindGroup(in headers_t hdr, inout metadata_t meta) {
    Hash<bit<32>>(HashAlgorithm_t.CRC32) lower_crc;
    Hash<bit<32>>(HashAlgorithm_t.CRC32) upper_crc;

    @name(".accept_proxied")
    @id(ACTION_ACCEPT_PROXIED)
    action accept_proxied() {
        meta.arch.from_proxy = true;
    }

    @name(".proxy_source")
    @id(TABLE_PROXY_SOURCE)
    table proxy_source {
        key = {
            meta.arch.peer : exact @name("src") @format(IPV4_ADDRESS);
            hdr.ipv4.dst : exact @name("dst") @format(IPV4_ADDRESS);
        }
        actions = { accept_proxied; @defaultonly NoAction; }
        const default_action = NoAction();
        size = PROXY_SOURCE_SIZE;
    }

    @name(".group_address")
    @id(ACTION_GROUP_ADDRESS)
    action group_address() {
        meta.arch.has_groups = true;
    }

    @name(".flow_address")
    @id(ACTION_FLOW_ADDRESS)
    action flow_address() { }

    @name(".numbered_flow_address")
    @id(ACTION_NUMBERED_FLOW_ADDRESS)
    action numbered_flow_address(bit<8> number) { }

    @name(".anycast_address")
    @id(TABLE_ANYCAST_ADDRESS)
    table anycast_address {
        key = {
            meta.arch.group_address : exact @name("dst") @format(IPV4_ADDRESS);
        }
        actions = { group_address; flow_address; numbered_flow_address; @defaultonly NoAction; }
        const default_action = NoAction();
        size = ANYCAST_ADDRESS_SIZE;
    }

    @name(".to_members")
    @id(ACTION_TO_MEMBERS)
    action to_members(bit<16> mask, @format(IPV4_ADDRESS) bit<32> gateway_addr) {
        meta.arch.for_group = true;
        meta.arch.bucket = meta.arch.bucket & mask;
        meta.new_src = gateway_addr;
    }

    @name(".to_members_by")
    @id(ACTION_TO_MEMBERS_BY)
    action to_members_by(bit<16> mask, @format(IPV4_ADDRESS) bit<32> gateway_addr, @format(IPV4_ADDRESS) bit<32> flow_addr,
                         bit<8> last_flow_addr, bit<1> affinity, bit<16> first_proxied, bit<16> proxied_mask) {
        meta.arch.for_group = true;
        meta.arch.bucket = meta.arch.bucket & mask;
        meta.new_src = gateway_addr;
        meta.arch.first_proxied = first_proxied;
        meta.arch.proxied_bucket = meta.arch.proxied_bucket & proxied_mask;
    }

    @name(".group")
    @id(TABLE_GROUP)
    table group {
        key = {
            meta.arch.group_address : exact @name("dst") @format(IPV4_ADDRESS);
            meta.arch.protocol : exact @name("protocol");
            meta.arch.group_port : exact @name("dst_port");
        }
        actions = { to_members; to_members_by; @defaultonly NoAction; }
        const default_action = NoAction();
        size = GROUP_SIZE;
    }

    action hash_lower() {
        meta.arch.bucket = lower_crc.get({ meta.arch.client })[15:0];
    }

    action hash_upper() {
        meta.arch.proxied_bucket = upper_crc.get({ meta.arch.client })[31:16];
    }

    apply {
        if (meta.arch.is_tunnel) {
            meta.arch.peer = hdr.ipv4.src;
        } else if (meta.arch.is_error) {
            meta.arch.peer = meta.arch.client;
            meta.arch.group_address = hdr.ipv4.dst;
        } else {
            meta.arch.client = hdr.ipv4.src;
            meta.arch.group_address = hdr.ipv4.dst;
            meta.arch.protocol = meta.protocol;
            meta.arch.group_port = meta.dst_port;
        }

        hash_lower();
        hash_upper();
        proxy_source.apply();
        anycast_address.apply();
        if (meta.arch.has_groups && (!meta.arch.is_tunnel || meta.arch.from_proxy)) {
            group.apply();
        }
    }
}

/* Selects the end of the tunnel. The verdict drops packets whose way needs a flow, or a third gateway. */
control SelectMember(inout metadata_t meta) {
    @name(".to_member")
    @id(ACTION_TO_MEMBER)
    action to_member(@format(IPV4_ADDRESS) bit<32> dst, bit<16> dst_port) {
        meta.drop_reason = DropReason.NO_BUCKET;
    }

    @name(".to_member_by")
    @id(ACTION_TO_MEMBER_BY)
    action to_member_by(@format(IPV4_ADDRESS) bit<32> dst, bit<16> dst_port, Way way, @format(IPV4_ADDRESS) bit<32> other,
                        bit<16> other_port, Way other_way) {
        meta.dst = dst;
        meta.new_dst_port = dst_port;
        meta.arch.way = way;
    }

    @name(".to_proxy")
    @id(ACTION_TO_PROXY)
    action to_proxy(@format(IPV4_ADDRESS) bit<32> dst, bit<16> number) {
        meta.dst = dst;
        meta.new_dst_port = number;
        meta.arch.way = Way.PROXY;
    }

    @stage(6)
    @name(".group_bucket")
    @id(TABLE_GROUP_BUCKET)
    table group_bucket {
        key = {
            meta.arch.group_address : exact @name("dst") @format(IPV4_ADDRESS);
            meta.arch.protocol : exact @name("protocol");
            meta.arch.group_port : exact @name("dst_port");
            meta.arch.bucket : exact @name("bucket");
        }
        actions = { to_member; to_member_by; to_proxy; @defaultonly drop(meta.drop_reason); }
        const default_action = drop(meta.drop_reason, DropReason.NO_BUCKET);
        size = GROUP_BUCKET_SIZE;
    }

    apply {
        if (!meta.arch.from_proxy) {
            meta.growth = GROWTH_PROXY;
        } else if (meta.arch.first_proxied != 0) {
            meta.arch.bucket = meta.arch.first_proxied + meta.arch.proxied_bucket;
        }
        meta.path = Path.GROUP;
        group_bucket.apply();
    }
}

control CountMember(in metadata_t meta) {
    @name(".member_counter")
    @id(COUNTER_MEMBER)
    DIRECT_COUNTER(member_counter);

    @name(".known_member")
    @id(ACTION_KNOWN_MEMBER)
    action known_member() {
        member_counter.count();
    }

    @name(".known_proxy")
    @id(ACTION_KNOWN_PROXY)
    action known_proxy() {
        member_counter.count();
    }

    @name(".known_direct")
    @id(ACTION_KNOWN_DIRECT)
    action known_direct() {
        member_counter.count();
    }

    @stage(11)
    @name(".member")
    @id(TABLE_MEMBER)
    table member {
        key = {
            meta.dst : exact @name("dst") @format(IPV4_ADDRESS);
            meta.new_dst_port : exact @name("dst_port");
            meta.arch.group : exact @name("group");
        }
        actions = { known_member; known_proxy; known_direct; @defaultonly NoAction; }
        const default_action = NoAction();
        counters = member_counter;
        size = MEMBER_SIZE;
    }

    apply {
        member.apply();
    }
}

/* The egress parser has put the header of a client's packet into `inner`. Another gateway's tunnel is only readdressed. */
control GroupRewrite(inout headers_t hdr, inout metadata_t meta) {
    apply {
        if (hdr.inner.isValid()) {
            hdr.ipv4.setValid();
            hdr.ipv4.version = 4;
            hdr.ipv4.ihl = 5;
            hdr.ipv4.dscp_ecn = hdr.inner.dscp_ecn;
            hdr.ipv4.total_len = hdr.inner.total_len + IPV4_BYTES;
            hdr.ipv4.protocol = IP_PROTOCOL_IPV4;
        }
        hdr.ipv4.identification = 0;
        hdr.ipv4.reserved = 0;
        hdr.ipv4.dont_fragment = 1;
        hdr.ipv4.more_fragments = 0;
        hdr.ipv4.fragment_offset = 0;
        hdr.ipv4.ttl = ORIGINATED_TTL;
        hdr.ipv4.src = meta.new_src;
        hdr.ipv4.dst = meta.dst;
    }
}

#endif
