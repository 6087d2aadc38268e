/* Member selection: the member for a new flow of an anycast group.
 *
 *   group_scope ─▶ group_bucket ─▶ a member, or the gateway where one has joined
 *
 * The hash bucket depends on the client or on the flow. Existing flows do not use these tables, because the switch
 * stores their members.
 */

#ifndef DMUX_SELECT_MEMBER_P4
#define DMUX_SELECT_MEMBER_P4

/* The hash bucket of a new flow: by client address, or by client address and port. The lower half of the hash selects it,
 * so a client reaches the same member through each gateway. Where gateways share a group's clients, those in a tunnel have
 * been selected by that half already. They have separate buckets, which the upper half selects. */
control MemberBucket(in headers_t hdr, inout metadata_t meta) {
    bit<32> hashed;

    apply {
        if (meta.arch.affinity) {
            hash(hashed, HashAlgorithm.crc32, 64w0, { hdr.ipv4.src }, 64w4294967296);
        } else {
            hash(hashed, HashAlgorithm.crc32, 64w0, { hdr.ipv4.src, meta.src_port }, 64w4294967296);
        }
        meta.bucket = hashed[15:0] & meta.arch.bucket_mask;
        if (meta.arch.from_proxy && meta.arch.first_proxied != 0) {
            meta.bucket = meta.arch.first_proxied + (hashed[31:16] & meta.arch.proxied_mask);
        }
        meta.bucket = meta.bucket + (bit<16>)meta.arch.copy;
    }
}

control SelectMember(inout headers_t hdr, inout metadata_t meta) {
    MemberBucket() member_bucket;
    SecondChance() second_chance;

    /* The group whose members are used. */
    bit<32> group_dst;
    bit<16> group_dst_port;
    bool has_other;
    bit<32> other_dst;
    bit<16> other_dst_port;
    Way way_to_other;

    /* The group, and the bucket parameters of its entry in the table `group`. */
    @brief("Uses the buckets of the group at this address and port.")
    @name(".to_scope")
    @id(ACTION_TO_SCOPE)
    action to_scope(@format(IPV4_ADDRESS) bit<32> dst, bit<16> dst_port, bit<16> mask, bit<1> affinity, bit<16> first_proxied,
                    bit<16> proxied_mask) {
        group_dst = dst;
        group_dst_port = dst_port;
        meta.arch.bucket_mask = mask;
        meta.arch.affinity = affinity == 1;
        meta.arch.first_proxied = first_proxied;
        meta.arch.proxied_mask = proxied_mask;
    }

    @brief("Clients, by IPv4 address or the stand-in of an IPv6 one, whose new flows go to the members of another group.")
    @name(".group_scope")
    @id(TABLE_GROUP_SCOPE)
    table group_scope {
        key = {
            hdr.ipv4.dst : exact @name("dst") @format(IPV4_ADDRESS);
            meta.protocol : exact @name("protocol");
            meta.arch.group_port : exact @name("dst_port");
            hdr.ipv4.src : lpm @name("client") @format(IPV4_ADDRESS);
        }
        actions = { to_scope; @defaultonly NoAction; }
        const default_action = NoAction();
        size = GROUP_SCOPE_SIZE;
    }

    @brief("IPv6 clients whose new flows go to the members of another group.")
    @name(".ipv6_scope")
    @id(TABLE_IPV6_SCOPE)
    table ipv6_scope {
        key = {
            hdr.ipv4.dst : exact @name("dst") @format(IPV4_ADDRESS);
            meta.protocol : exact @name("protocol");
            meta.arch.group_port : exact @name("dst_port");
            hdr.ipv6.src_high ++ hdr.ipv6.src_low : lpm @name("client") @format(IPV6_ADDRESS);
        }
        actions = { to_scope; @defaultonly NoAction; }
        const default_action = NoAction();
        size = GROUP_SCOPE_SIZE;
    }

    @brief("Selects a member, which gets the flow by translation.")
    @name(".to_member")
    @id(ACTION_TO_MEMBER)
    action to_member(@format(IPV4_ADDRESS) bit<32> dst, bit<16> dst_port) {
        meta.dst = dst;
        meta.new_dst_port = dst_port;
    }

    /* `other` gets the packets that the member itself sends to the group; 0.0.0.0 drops them. */
    @brief("Selects a member or gateway and the way to it, and another one for that member's own packets.")
    @name(".to_member_by")
    @id(ACTION_TO_MEMBER_BY)
    action to_member_by(@format(IPV4_ADDRESS) bit<32> dst, bit<16> dst_port, Way way, @format(IPV4_ADDRESS) bit<32> other,
                        bit<16> other_port, Way other_way) {
        meta.dst = dst;
        meta.new_dst_port = dst_port;
        meta.arch.way = way;
        has_other = true;
        other_dst = other;
        other_dst_port = other_port;
        way_to_other = other_way;
    }

    /* That gateway's address, and a number that identifies the group there. */
    @brief("Selects another gateway that has a member.")
    @name(".to_proxy")
    @id(ACTION_TO_PROXY)
    action to_proxy(@format(IPV4_ADDRESS) bit<32> dst, bit<16> number) {
        meta.dst = dst;
        meta.new_dst_port = number;
        meta.arch.way = Way.PROXY;
    }

    @brief("The member, or the other gateway, for each hash bucket of a group's new flows.")
    @name(".group_bucket")
    @id(TABLE_GROUP_BUCKET)
    table group_bucket {
        key = {
            group_dst : exact @name("dst") @format(IPV4_ADDRESS);
            meta.protocol : exact @name("protocol");
            group_dst_port : exact @name("dst_port");
            meta.bucket : exact @name("bucket");
        }
        actions = { to_member; to_member_by; to_proxy; @defaultonly drop(meta.drop_reason); }
        const default_action = drop(meta.drop_reason, DropReason.NO_BUCKET);
        size = GROUP_BUCKET_SIZE;
    }

    apply {
        has_other = false;
        other_dst = 0;
        other_dst_port = 0;
        way_to_other = Way.TRANSLATED;
        group_dst = hdr.ipv4.dst;
        group_dst_port = meta.arch.group_port;
        group_scope.apply();
        if (meta.arch.ipv6.enters) {
            ipv6_scope.apply();
        }
        hash(meta.arch.group, HashAlgorithm.crc32, 16w0, { group_dst, group_dst_port, meta.protocol }, 32w65536);
        if (meta.arch.group == 0) {
            meta.arch.group = 1;
        }
        if (is_mid_connection(hdr) && !meta.arch.from_proxy) {
            second_chance.apply(group_dst, group_dst_port, meta);
        }
        if (meta.arch.new_mark == 0) {
            member_bucket.apply(hdr, meta);
            group_bucket.apply();
        }
        if (has_other && meta.dst == hdr.ipv4.src) {
            meta.dst = other_dst;
            meta.new_dst_port = other_dst_port;
            meta.arch.way = way_to_other;
            if (other_dst == 0) {
                meta.drop_reason = DropReason.NO_BUCKET;
            }
        }
    }
}

#endif
