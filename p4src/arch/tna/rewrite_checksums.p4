/* TNA: checksums of packets that egress has rewritten. */

#ifndef DMUX_TNA_REWRITE_CHECKSUMS_P4
#define DMUX_TNA_REWRITE_CHECKSUMS_P4

/* Runs before a datagram is rewritten. A checksum of 0 means "none" (RFC 768) and stays 0. */
control SaveOldWords(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (hdr.udp.checksum != 0) {
            meta.udp_changed = true;
        }
    }
}

control RewriteChecksums(inout headers_t hdr, in metadata_t meta) {
    Checksum() ipv4_checksum;
    Checksum() udp_checksum;

    apply {
        if (meta.ipv4_changed) {
            hdr.ipv4.checksum = ipv4_checksum.update({ hdr.ipv4.version, hdr.ipv4.ihl, hdr.ipv4.dscp_ecn, hdr.ipv4.total_len,
                hdr.ipv4.identification, hdr.ipv4.reserved, hdr.ipv4.dont_fragment, hdr.ipv4.more_fragments,
                hdr.ipv4.fragment_offset, hdr.ipv4.ttl, hdr.ipv4.protocol, hdr.ipv4.src, hdr.ipv4.dst });
        }
        if (meta.udp_changed) {
            hdr.udp.checksum = udp_checksum.update({ meta.arch.udp_residual, hdr.ipv4.total_len, hdr.ipv4.src, hdr.ipv4.dst,
                hdr.udp.src_port, hdr.udp.dst_port, hdr.udp.len, hdr.shim.version, hdr.shim.kind, hdr.shim.flags,
                hdr.shim.protocol, hdr.shim.provider, hdr.origin.client, hdr.origin.client_port, hdr.origin.service_index },
                true);
        }
    }
}

#endif
