/* v1model: what follows from the lookups of admit.p4, access.p4 and lan.p4. */

#ifndef DMUX_V1MODEL_DECISIONS_P4
#define DMUX_V1MODEL_DECISIONS_P4

control Admit(inout headers_t hdr, inout metadata_t meta) {
    apply {
        /* The CPU port must have the CPU role and no other port may have it, because packet_out selects a frame's
         * egress port. A miss leaves no role. */
        if ((FROM_CPU(hdr, meta) && meta.role != ROLE_CPU) ||
            (!FROM_CPU(hdr, meta) && meta.role != ROLE_WAN && meta.role != ROLE_ACCESS)) {
            meta.drop_reason = DropReason.NO_PORT_ROLE;
        } else if (meta.path == Path.PACKET_OUT && hdr.packet_out.egress_port >= (bit<16>)CPU_PORT) {
            /* The egress port does not exist, or is the CPU port, where frames need a packet_in header. */
            meta.drop_reason = DropReason.NO_PORT_ROLE;
        } else if (meta.path == Path.PACKET_OUT) {
            meta.egress_port = hdr.packet_out.egress_port[8:0];
        } else if (meta.role == ROLE_ACCESS &&
                   (!FOR_US(meta) || meta.ether_type == ETHER_TYPE_VLAN || meta.ether_type == ETHER_TYPE_SUBSTRATE)) {
            meta.path = Path.ACCESS;
        } else if (PARSE_FAILED(meta)) {
            meta.drop_reason = DropReason.PARSE_ERROR;
        } else if (meta.role != ROLE_CPU && !FOR_US(meta) && (meta.ether_type != ETHER_TYPE_ARP || !BROADCAST(hdr, meta))) {
            /* ARP is the only broadcast traffic that a gateway serves. */
            meta.drop_reason = DropReason.NOT_FOR_US;
        } else if (meta.ipv4_fault != DropReason.NONE) {
            meta.drop_reason = meta.ipv4_fault;
        } else if (hdr.arp_request.isValid() && meta.role != ROLE_CPU) {
            meta.path = Path.ARP;
        } else if (meta.role != ROLE_CPU && hdr.ipv4.isValid() && (hdr.ipv4.src[31:24] == 0 || meta.spoofed)) {
            /* 0.0.0.0/8 represents metalinks (metalink.p4); no host has such an address (RFC 1122, 3.2.1.3). */
            meta.drop_reason = DropReason.SPOOFED_SOURCE;
        }
    }
}

control Bridge(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (FOR_US(meta)) {
            /* Neither a frame to be bridged nor a supported protocol. */
            meta.drop_reason = DropReason.UNSUPPORTED_ETHERTYPE;
        } else if (meta.port_difference == 0) {
            meta.drop_reason = DropReason.LAN_HAIRPIN;
        } else if (hdr.arp_request.isValid()) {
            /* The request may be for the gateway; if it is not, it is bridged (answer.p4). */
            meta.path = Path.ARP;
        } else {
            meta.path = Path.LAN;
        }
    }
}

control Access(inout headers_t hdr, inout metadata_t meta) {
    MetalinkIn() metalink_in;
    Discovery() discovery;
    Bridge() bridge;

    apply {
        if (meta.link_fault != DropReason.NONE) {
            meta.drop_reason = meta.link_fault;
        } else if (PARSE_FAILED(meta) && (meta.ether_type == ETHER_TYPE_VLAN || meta.ether_type == ETHER_TYPE_SUBSTRATE)) {
            meta.drop_reason = DropReason.PARSE_ERROR;
        } else if (hdr.substrate.isValid() && hdr.substrate.version != SUBSTRATE_VERSION) {
            meta.drop_reason = DropReason.BAD_SUBSTRATE;
        } else if (hdr.substrate.isValid() && hdr.substrate.mli == MLI_DISCOVERY) {
            if (FOR_US(meta) || BROADCAST(hdr, meta)) {
                discovery.apply(meta);
            } else {
                meta.drop_reason = DropReason.NOT_FOR_US;
            }
        } else if (meta.vlan_use == VLAN_PROVISIONED) {
            if (!FOR_US(meta)) {
                meta.drop_reason = DropReason.NOT_FOR_US;
            } else if (!hdr.substrate.isValid()) {
                meta.drop_reason = DropReason.BAD_SUBSTRATE;
            } else if (meta.endpoint_fault != DropReason.NONE) {
                meta.drop_reason = meta.endpoint_fault;
            } else {
                metalink_in.apply(hdr, meta);
                meta.path = Path.METAFRAME;
            }
        } else if (meta.vlan_use == VLAN_MULTIPOINT && !hdr.substrate.isValid()) {
            meta.drop_reason = DropReason.BAD_SUBSTRATE;
        } else if (meta.vlan_use == VLAN_MULTIPOINT && meta.shared_fault != DropReason.NONE) {
            meta.drop_reason = meta.shared_fault;
        } else if (meta.vlan_use != VLAN_MULTIPOINT && hdr.substrate.isValid()) {
            meta.drop_reason = DropReason.WRONG_VLAN;
        } else {
            bridge.apply(hdr, meta);
        }
    }
}

#endif
