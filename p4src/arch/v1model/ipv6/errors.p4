/* IPv6: the translation of ICMP errors about flows (RFC 7915, 4.2 and 5.2). Errors without a counterpart are dropped. */

#ifndef DMUX_V1MODEL_IPV6_ERRORS_P4
#define DMUX_V1MODEL_IPV6_ERRORS_P4

/* Represents an ICMPv6 error's quote by hdr.quoted, and finds its type in ICMP. */
control ErrorFromIpv6(inout headers_t hdr, inout metadata_t meta) {
    apply {
        meta.arch.ipv6.client_high = hdr.quoted_ipv6.dst_high;
        meta.arch.ipv6.client_low = hdr.quoted_ipv6.dst_low;
        hdr.quoted = { 4, 5, hdr.quoted_ipv6.dscp_ecn, hdr.quoted_ipv6.payload_len + IPV4_BYTES, 0, 3w0b010, 0,
                       hdr.quoted_ipv6.hop_limit, hdr.quoted_ipv6.next_header, 0, meta.dst,
                       stand_in(hdr.quoted_ipv6.dst_high, hdr.quoted_ipv6.dst_low),
                       hdr.quoted_ports.src_port, hdr.quoted_ports.dst_port };
        bit<16> growth = GROWTH_IPV6;
        if (hdr.quoted_fragment.isValid()) {
            growth = GROWTH_IPV6 + FRAGMENT_BYTES;
            hdr.quoted.total_len = hdr.quoted.total_len - FRAGMENT_BYTES;
            hdr.quoted.identification = hdr.quoted_fragment.identification[15:0];
            hdr.quoted.flags = 2w0 ++ hdr.quoted_fragment.more;
            hdr.quoted.protocol = IP_PROTOCOL_UDP;
        }
        meta.arch.ipv6.growth = GROWTH_IPV6 + growth;
        hdr.ipv4.total_len = hdr.ipv4.total_len - growth;
        hdr.ipv4.protocol = IP_PROTOCOL_ICMP;

        if (hdr.quoted_ipv6.src_high != hdr.ipv6.dst_high || hdr.quoted_ipv6.src_low != hdr.ipv6.dst_low) {
            meta.drop_reason = DropReason.UNKNOWN_FLOW;
        } else if (hdr.icmp.type == ICMPV6_TOO_BIG && hdr.icmp.rest[31:16] == 0 && hdr.icmp.rest[15:0] >= IPV6_MIN_MTU) {
            meta.arch.ipv6.error_kind = ICMP_UNREACHABLE ++ ICMP_FRAGMENTATION_NEEDED;
            meta.arch.ipv6.error_rest = hdr.icmp.rest - (bit<32>)growth;
        } else if (hdr.icmp.type == ICMPV6_TIME_EXCEEDED) {
            meta.arch.ipv6.error_kind = ICMP_TIME_EXCEEDED ++ hdr.icmp.code;
        } else if (hdr.icmp.type == ICMPV6_UNREACHABLE && hdr.icmp.code <= 4) {
            /* A digit for each code, from the right: host unreachable (1), prohibited (10), port unreachable (3). */
            meta.arch.ipv6.error_kind = ICMP_UNREACHABLE ++ 4w0 ++ (20w0x311A1 >> (hdr.icmp.code << 2))[3:0];
        } else if (hdr.icmp.type == ICMPV6_PARAMETER_PROBLEM && hdr.icmp.code == 1) {
            /* An unknown next header is "protocol unreachable". */
            meta.arch.ipv6.error_kind = ICMP_UNREACHABLE ++ 8w2;
        } else {
            meta.drop_reason = DropReason.NO_SERVICE;
        }
    }
}

/* Finds the type of an ICMP error in ICMPv6. */
control ErrorToIpv6(in headers_t hdr, inout metadata_t meta) {
    apply {
        meta.arch.ipv6.growth = 2 * GROWTH_IPV6;
        if (hdr.quoted.ihl != 5) {
            meta.drop_reason = DropReason.IP_OPTIONS;
        } else if (hdr.icmp.type == ICMP_TIME_EXCEEDED) {
            meta.arch.ipv6.error_kind = ICMPV6_TIME_EXCEEDED ++ hdr.icmp.code;
        } else if (hdr.icmp.type != ICMP_UNREACHABLE || hdr.icmp.code == 14 || hdr.icmp.code > 15) {
            meta.drop_reason = DropReason.NO_SERVICE;
        } else if (hdr.icmp.code == ICMP_FRAGMENTATION_NEEDED) {
            meta.arch.ipv6.error_kind = ICMPV6_TOO_BIG ++ 8w0;
            meta.arch.ipv6.error_rest = (bit<32>)IPV6_MIN_MTU + (bit<32>)(hdr.icmp.rest[15:0] |-| (IPV6_MIN_MTU - GROWTH_IPV6));
        } else if (hdr.icmp.code == 2) {
            /* "Protocol unreachable" points at the field of the next header. */
            meta.arch.ipv6.error_kind = ICMPV6_PARAMETER_PROBLEM ++ 8w1;
            meta.arch.ipv6.error_rest = 6;
        } else {
            /* A digit for each code, from the right: no route (0), prohibited (1), port unreachable (4). */
            meta.arch.ipv6.error_kind = ICMPV6_UNREACHABLE ++ 4w0 ++ (64w0x1010011000004000 >> (hdr.icmp.code << 2))[3:0];
        }
    }
}

@noWarn("invalid-header")
control ErrorRewrite(inout headers_t hdr, inout metadata_t meta) {
    apply {
        meta.arch.error_translated = false;
        hdr.icmp.type = meta.arch.ipv6.error_kind[15:8];
        hdr.icmp.code = meta.arch.ipv6.error_kind[7:0];
        hdr.icmp.rest = meta.arch.ipv6.error_rest;
        if (meta.arch.ipv6.enters) {
            meta.arch.ipv6.sum = SUM_ICMP;
            hdr.ipv4.src = meta.new_src;
            hash(hdr.quoted.checksum, HashAlgorithm.csum16, 16w0,
                 { 8w0x45, hdr.quoted.dscp_ecn, hdr.quoted.total_len, hdr.quoted.identification, hdr.quoted.flags,
                   hdr.quoted.fragment_offset, hdr.quoted.ttl, hdr.quoted.protocol, hdr.quoted.src, hdr.quoted.dst }, 32w65536);
            hdr.quoted_ipv6.setInvalid();
            hdr.quoted_fragment.setInvalid();
            hdr.quoted_ports.setInvalid();
        } else {
            meta.arch.ipv6.sum = SUM_ICMPV6;
            hdr.ipv6.next_header = IP_PROTOCOL_ICMPV6;
            hdr.quoted_ipv6 = { 6, hdr.quoted.dscp_ecn, 0, hdr.quoted.total_len - IPV4_BYTES, hdr.quoted.protocol,
                                hdr.quoted.ttl, hdr.ipv6.dst_high, hdr.ipv6.dst_low, hdr.ipv6.src_high, hdr.ipv6.src_low };
            hdr.quoted_ports = { hdr.quoted.src_port, hdr.quoted.dst_port };
            hdr.quoted.setInvalid();
            if (hdr.icmp.type == ICMPV6_TIME_EXCEEDED) {
                /* The source shows traceroute the IPv4 router, within the group's network. */
                hdr.ipv6.src_low = 32w0x64 ++ hdr.ipv4.src;
            }
        }
    }
}

#endif
