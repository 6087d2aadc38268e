/* v1model: checksums.
 *
 * IPv4 headers are verified on arrival and recomputed when a packet is routed. The UDP checksum of a rewritten datagram
 * is updated from the changed words (RFC 1624, equation 3). The payload is not summed, so corruption of it remains
 * detectable:
 *
 *   HC' = ~(~HC + sum of ~old words + sum of new words)
 *
 * A checksum of 0 means "none" (RFC 768) and stays 0; a computed 0 is sent as 0xFFFF.
 */

#ifndef DMUX_V1MODEL_CHECKSUM_P4
#define DMUX_V1MODEL_CHECKSUM_P4

#define IPV4_CHECKSUM_WORDS(H) { H.version, H.ihl, H.dscp_ecn, H.total_len, H.identification, H.reserved, H.dont_fragment, \
    H.more_fragments, H.fragment_offset, H.ttl, H.protocol, H.src, H.dst }

#define IPV6_ADDRESSES(H) H.src_high, H.src_low, H.dst_high, H.dst_low
/* The pseudo header, and the header of ICMPv6. */
#define ICMPV6_WORDS(HDR) IPV6_ADDRESSES(HDR.ipv6), HDR.ipv6.payload_len, 8w0, HDR.ipv6.next_header, HDR.icmp.type, HDR.icmp.code, \
    HDR.icmp.rest

control GatewayVerifyChecksum(inout headers_t hdr, inout metadata_t meta) {
    apply {
        /* With options, the checksum would include bytes that the parser has not extracted; such packets are dropped
         * anyway. */
        verify_checksum(hdr.ipv4.isValid() && hdr.ipv4.ihl == 5, IPV4_CHECKSUM_WORDS(hdr.ipv4), hdr.ipv4.checksum,
                        HashAlgorithm.csum16);
#ifdef WITH_IPV6
        verify_checksum_with_payload(hdr.target.isValid() && !hdr.ipv4.isValid(),
            { ICMPV6_WORDS(hdr), hdr.target.high, hdr.target.low }, hdr.icmp.checksum, HashAlgorithm.csum16);
#endif
    }
}

/* Runs before a datagram is rewritten. */
control SaveOldWords(in headers_t hdr, inout metadata_t meta) {
    apply {
        meta.udp_changed = hdr.udp.checksum != 0;
        meta.arch.delta.checksum = ~hdr.udp.checksum;
        meta.arch.delta.src = ~hdr.ipv4.src;
        meta.arch.delta.dst = ~hdr.ipv4.dst;
        meta.arch.delta.src_port = ~hdr.udp.src_port;
        meta.arch.delta.dst_port = ~hdr.udp.dst_port;
        meta.arch.delta.len = ~hdr.udp.len;
        meta.arch.delta.shim = ~(hdr.shim.version ++ hdr.shim.kind ++ hdr.shim.flags);
        if (meta.path == Path.TUNNEL) {
            /* The origin header that is added. */
            meta.arch.delta.origin_client = hdr.ipv4.src;
            meta.arch.delta.origin_rest = hdr.udp.src_port ++ meta.service_index;
        } else {
            meta.arch.delta.origin_client = ~hdr.origin.client;
            meta.arch.delta.origin_rest = ~(hdr.origin.client_port ++ hdr.origin.service_index);
        }
    }
}

#ifdef WITH_GROUPS
/* The checksum after one covered 16-bit word has changed (RFC 1624). */
control UpdateSum(in bit<16> checksum, in bit<16> before, in bit<16> now, out bit<16> result) {
    bit<32> sum;

    apply {
        sum = (16w0 ++ checksum) + (16w0 ++ before) + (16w0 ++ ~now);
        sum = (16w0 ++ sum[15:0]) + (16w0 ++ sum[31:16]);
        result = sum[15:0] + sum[31:16];
    }
}

/* As SaveOldWords, for UDP and TCP between a client and a member of a group. */
control SaveFlowWords(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (hdr.quoted.isValid()) {
            meta.arch.error_translated = true;
            meta.arch.delta.checksum = ~hdr.icmp.checksum;
            meta.arch.delta.shim = ~hdr.quoted.checksum;
            meta.arch.delta.src = ~hdr.quoted.src;
            meta.arch.delta.dst = ~hdr.quoted.dst;
            meta.arch.delta.src_port = ~hdr.quoted.src_port;
            meta.arch.delta.dst_port = ~hdr.quoted.dst_port;
        } else {
            meta.arch.delta.src = ~hdr.ipv4.src;
            meta.arch.delta.dst = ~hdr.ipv4.dst;
            meta.arch.delta.src_port = ~meta.src_port;
            meta.arch.delta.dst_port = ~meta.dst_port;
            if (hdr.tcp.isValid()) {
                meta.arch.tcp_translated = true;
                meta.arch.delta.checksum = ~hdr.tcp.checksum;
            } else {
                /* Later fragments have no checksum. */
                meta.arch.udp_translated = hdr.udp.isValid() && hdr.udp.checksum != 0;
                meta.arch.delta.checksum = ~hdr.udp.checksum;
            }
        }
    }
}
#endif

/* The last step for a packet. The updates run in this order, and each condition is evaluated at that point. */
control GatewayComputeChecksum(inout headers_t hdr, inout metadata_t meta) {
    apply {
        update_checksum(meta.ipv4_changed, IPV4_CHECKSUM_WORDS(hdr.ipv4), hdr.ipv4.checksum, HashAlgorithm.csum16);

        /* The length is included twice: in the pseudo header and in the UDP header. */
        update_checksum(meta.udp_changed,
            { meta.arch.delta.checksum, meta.arch.delta.src, meta.arch.delta.dst, meta.arch.delta.src_port, meta.arch.delta.dst_port,
              meta.arch.delta.len, meta.arch.delta.len, meta.arch.delta.shim, meta.arch.delta.origin_client, meta.arch.delta.origin_rest,
              meta.arch.delta.ipv6, hdr.ipv4.src, hdr.ipv4.dst, hdr.udp.src_port, hdr.udp.dst_port, hdr.udp.len, hdr.udp.len,
              hdr.shim.version, hdr.shim.kind, hdr.shim.flags },
            hdr.udp.checksum, HashAlgorithm.csum16);

        /* Computed completely, over the pseudo header and the 44 bytes of a probe datagram. */
        update_checksum(meta.stamp != Stamp.NONE,
            { hdr.ipv4.src, hdr.ipv4.dst, 8w0, hdr.ipv4.protocol, hdr.udp.len, hdr.udp.src_port, hdr.udp.dst_port,
              hdr.udp.len, hdr.shim.version, hdr.shim.kind, hdr.shim.flags, hdr.shim.protocol, hdr.shim.provider,
              hdr.probe.type, hdr.probe.reserved, hdr.probe.origin_gateway, hdr.probe.sequence, hdr.probe.t_out,
              hdr.probe.t_reflect_in, hdr.probe.t_reflect_out, hdr.probe.reserved2 },
            hdr.udp.checksum, HashAlgorithm.csum16);

#ifdef WITH_GROUPS
        update_checksum(meta.arch.udp_translated,
            { meta.arch.delta.checksum, meta.arch.delta.src, meta.arch.delta.dst, meta.arch.delta.src_port, meta.arch.delta.dst_port,
              meta.arch.delta.ipv6, hdr.ipv4.src, hdr.ipv4.dst, hdr.udp.src_port, hdr.udp.dst_port },
            hdr.udp.checksum, HashAlgorithm.csum16);
        update_checksum(meta.arch.tcp_translated,
            { meta.arch.delta.checksum, meta.arch.delta.src, meta.arch.delta.dst, meta.arch.delta.src_port, meta.arch.delta.dst_port,
              meta.arch.delta.ipv6, hdr.ipv4.src, hdr.ipv4.dst, hdr.tcp.src_port, hdr.tcp.dst_port },
            hdr.tcp.checksum, HashAlgorithm.csum16);

        /* The quoted IPv4 checksum compensates the changes of the quoted addresses, so only the ports affect the ICMP
         * checksum. */
        update_checksum(meta.arch.error_translated,
            { meta.arch.delta.shim, meta.arch.delta.src, meta.arch.delta.dst, hdr.quoted.src, hdr.quoted.dst },
            hdr.quoted.checksum, HashAlgorithm.csum16);
        update_checksum(meta.arch.error_translated,
            { meta.arch.delta.checksum, meta.arch.delta.src_port, meta.arch.delta.dst_port, hdr.quoted.src_port, hdr.quoted.dst_port },
            hdr.icmp.checksum, HashAlgorithm.csum16);
#endif

#ifdef WITH_IPV6
        /* IPv6 requires the checksum that IPv4 may omit. Fields of an invalid header do not count. */
        update_checksum_with_payload(meta.arch.ipv6.sum == SUM_UDP,
            { IPV6_ADDRESSES(hdr.ipv6), 8w0, IP_PROTOCOL_UDP, hdr.udp.len, hdr.udp.src_port, hdr.udp.dst_port, hdr.udp.len,
              hdr.shim.version, hdr.shim.kind, hdr.shim.flags, hdr.shim.protocol, hdr.shim.provider },
            hdr.udp.checksum, HashAlgorithm.csum16);
        /* The quoted IPv4 header sums to zero. */
        update_checksum_with_payload(meta.arch.ipv6.sum == SUM_ICMP,
            { hdr.icmp.type, hdr.icmp.code, hdr.icmp.rest, hdr.quoted.src_port, hdr.quoted.dst_port },
            hdr.icmp.checksum, HashAlgorithm.csum16);
        update_checksum_with_payload(meta.arch.ipv6.sum == SUM_ICMPV6,
            { ICMPV6_WORDS(hdr), hdr.quoted_ipv6.version, hdr.quoted_ipv6.dscp_ecn, hdr.quoted_ipv6.flow_label,
              hdr.quoted_ipv6.payload_len, hdr.quoted_ipv6.next_header, hdr.quoted_ipv6.hop_limit,
              IPV6_ADDRESSES(hdr.quoted_ipv6), hdr.quoted_ports.src_port, hdr.quoted_ports.dst_port },
            hdr.icmp.checksum, HashAlgorithm.csum16);
#endif

        /* The checksum of the word 0 is 0xFFFF, as which a computed 0 is sent. */
        update_checksum(hdr.udp.checksum == 0 && (meta.udp_changed || meta.arch.udp_translated || meta.stamp != Stamp.NONE ||
                                                  meta.arch.ipv6.sum == SUM_UDP), { 16w0 },
            hdr.udp.checksum, HashAlgorithm.csum16);
    }
}

#endif
