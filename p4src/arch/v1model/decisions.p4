/* v1model: what follows from the lookups of admit.p4, access.p4 and lan.p4. */

#ifndef DMUX_V1MODEL_DECISIONS_P4
#define DMUX_V1MODEL_DECISIONS_P4

control Admit(inout headers_t hdr, inout metadata_t meta) {
    apply {
        /* A frame from the controller that is shorter than packet_out also counts. */
        bool from_cpu = hdr.packet_out.isValid() || (meta.parse_failed && meta.ingress_port == CPU_PORT);

        /* The CPU port must have the CPU role and no other port may have it, because packet_out selects a frame's
         * egress port. A miss leaves no role. */
        if ((from_cpu && meta.role != ROLE_CPU) || (!from_cpu && meta.role != ROLE_WAN && meta.role != ROLE_ACCESS)) {
            meta.drop_reason = DropReason.NO_PORT_ROLE;
        } else if (meta.path == Path.PACKET_OUT && hdr.packet_out.egress_port >= (bit<16>)CPU_PORT) {
            /* The egress port does not exist, or is the CPU port, where frames need a packet_in header. */
            meta.drop_reason = DropReason.NO_PORT_ROLE;
        } else if (meta.path == Path.PACKET_OUT) {
            meta.egress_port = hdr.packet_out.egress_port[8:0];
        } else if (meta.role == ROLE_ACCESS &&
                   (!meta.arch.for_us || meta.ether_type == ETHER_TYPE_VLAN || meta.ether_type == ETHER_TYPE_SUBSTRATE)) {
            meta.path = Path.ACCESS;
        } else if (meta.parse_failed) {
            meta.drop_reason = DropReason.PARSE_ERROR;
        } else if (meta.role != ROLE_CPU && !meta.arch.for_us &&
                   (meta.ether_type != ETHER_TYPE_ARP || !meta.arch.broadcast)) {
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
        if (meta.arch.for_us) {
            /* Neither a frame to be bridged nor a supported protocol. */
            meta.drop_reason = DropReason.UNSUPPORTED_ETHERTYPE;
        } else if (meta.port_difference == 0) {
            meta.drop_reason = DropReason.LAN_HAIRPIN;
        } else if (hdr.arp_request.isValid()) {
            /* The request may be for the gateway; if it is not, it is bridged (answer.p4). */
            meta.path = Path.ARP;
        } else {
            meta.path = Path.LAN;
            meta.egress_port = meta.lan_port;
        }

        bool is_from_station = hdr.ethernet.src[40:40] == 0;
        if (meta.new_source && is_from_station && meta.drop_reason == DropReason.NONE) {
            ReportSource.apply(hdr, meta);
        }
    }
}

control Access(inout headers_t hdr, inout metadata_t meta) {
    Discovery() discovery;
    Bridge() bridge;

    apply {
        if (meta.link_fault != DropReason.NONE) {
            meta.drop_reason = meta.link_fault;
        } else if (meta.parse_failed && (meta.ether_type == ETHER_TYPE_VLAN || meta.ether_type == ETHER_TYPE_SUBSTRATE)) {
            meta.drop_reason = DropReason.PARSE_ERROR;
        } else if (hdr.substrate.isValid() && hdr.substrate.version != SUBSTRATE_VERSION) {
            meta.drop_reason = DropReason.BAD_SUBSTRATE;
        } else if (hdr.substrate.isValid() && hdr.substrate.mli == MLI_DISCOVERY) {
            if (meta.arch.for_us || meta.arch.broadcast) {
                discovery.apply(meta);
            } else {
                meta.drop_reason = DropReason.NOT_FOR_US;
            }
        } else if (meta.vlan_use == VLAN_PROVISIONED) {
            if (!meta.arch.for_us) {
                meta.drop_reason = DropReason.NOT_FOR_US;
            } else if (!hdr.substrate.isValid()) {
                meta.drop_reason = DropReason.BAD_SUBSTRATE;
            } else if (meta.endpoint_fault != DropReason.NONE) {
                meta.drop_reason = meta.endpoint_fault;
            } else {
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
