/* Normalise: converts a metaframe from a metalink to the tunnelled packet that a client on the WAN would have sent.
 *
 *   Eth | tag | substrate | metaframe                     ─▶ Eth | IPv4 | UDP | shim (kind 0) | metaframe
 *   Eth | tag | substrate (S) | shim | origin | metaframe ─▶ Eth | IPv4 | UDP | shim (kind 2) | origin | metaframe
 *
 * The later stages see the MLI as the client's address 0.x.y.z, and the GatewayId as its port. So metalinks need no
 * special case for the origin header with flag M, for an endpoint's hash bucket, and for IPvN routers in return_source.
 */

#ifndef DMUX_NORMALISE_P4
#define DMUX_NORMALISE_P4

control Normalise(inout headers_t hdr, inout metadata_t meta) {
    @hidden
    action add_tunnel() {
        hdr.ipv4.setValid();
        hdr.ipv4.version = 4;
        hdr.ipv4.ihl = 5;
        hdr.ipv4.dscp_ecn = 0;
        hdr.ipv4.total_len = meta.total_len;
        hdr.ipv4.identification = 0;
        hdr.ipv4.reserved = 0;
        hdr.ipv4.dont_fragment = 1;
        hdr.ipv4.more_fragments = 0;
        hdr.ipv4.fragment_offset = 0;
        hdr.ipv4.ttl = ORIGINATED_TTL;
        hdr.ipv4.protocol = IP_PROTOCOL_UDP;
        hdr.ipv4.checksum = 0;
        hdr.ipv4.src[31:24] = 0;
        hdr.ipv4.src[23:0] = hdr.substrate.mli;
        hdr.ipv4.dst = meta.gateway_addr;
        /* No UDP checksum (RFC 768), because the metaframe is not summed. */
        hdr.udp.setValid();
        hdr.udp.src_port = meta.gateway;
        hdr.udp.dst_port = DMUX_PORT;
        hdr.udp.len = meta.total_len - IPV4_BYTES;
        hdr.udp.checksum = 0;
        meta.new_src = meta.gateway_addr;

        hdr.ethernet.ether_type = ETHER_TYPE_IPV4;
        hdr.vlan.setInvalid();
        hdr.substrate.setInvalid();
    }

    apply {
        if (hdr.substrate.flags & SUBSTRATE_FLAG_SHIM != 0) {
            /* The parser extracts an origin header only after a shim of kind 2. */
            if (!hdr.origin.isValid()) {
                meta.drop_reason = DropReason.BAD_SHIM_KIND;
            }
            SET_PATH(meta, Path.BACK);
            meta.total_len = GROWTH_NORMAL_SHIM - COUNTED_FCS_BYTES;
        } else {
            SET_PATH(meta, Path.TUNNEL);
            meta.total_len = GROWTH_NORMAL_DATA - COUNTED_FCS_BYTES;
            hdr.shim.setValid();
            hdr.shim.version = SHIM_VERSION;
            hdr.shim.kind = SHIM_KIND_DATA;
            hdr.shim.flags = 0;
            hdr.shim.protocol = meta.metanet_protocol;
            hdr.shim.provider = meta.metanet_provider;
        }
        add_tunnel();
    }
}

#endif
