/* Admit: checks each frame and determines where it came from.
 *
 *   port_role ─▶ parsed? for us? ─▶ IPv4 header valid? ─▶ source_guard (not for the controller)
 *
 * Sets meta.path to access (from an access LAN: tagged, a substrate frame, or for another station), ARP (a request at
 * any other port), transit (other frames from ports, or treated as such), originate or packet_out (from the
 * controller), or sets a drop reason. arch/…/decisions.p4 has the order of the checks.
 */

#ifndef DMUX_ADMIT_P4
#define DMUX_ADMIT_P4

/* IPv4 checks that the parser cannot do: the length of the frame, and the checksum. */
control CheckIpv4(in headers_t hdr, inout metadata_t meta) {
    CheckFrameLength() check_frame_length;

    apply {
        check_frame_length.apply(hdr, meta);
        if (CUT_OFF(meta) && (meta.ipv4_fault == DropReason.NONE || meta.ipv4_fault == DropReason.IP_OPTIONS)) {
            meta.ipv4_fault = DropReason.BAD_IP_LENGTH;
        } else if (meta.ipv4_fault == DropReason.NONE && meta.checksum_failed) {
            meta.ipv4_fault = DropReason.BAD_IP_CHECKSUM;
        }
    }
}

/* A frame with VID 0 counts as untagged (IEEE 802.1Q, 9.6). The parser continues behind no other tag. */
control PriorityTag(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (hdr.vlan.isValid() && (hdr.ipv4.isValid() || hdr.arp.isValid())) {
            meta.ether_type = hdr.vlan.ether_type;
            meta.frame_len = meta.frame_len - VLAN_BYTES;
        }
    }
}

control PortRole(in headers_t hdr, inout metadata_t meta) {
    /* The XOR is zero for a frame that is addressed to the port. */
    @brief("Sets the port's role (1 WAN, 2 controller, 3 access LAN) and its MAC address.")
    @name(".set_role")
    @id(ACTION_SET_ROLE)
    action set_role(bit<8> role, @format(MAC_ADDRESS) bit<48> mac) {
        meta.role = role;
        meta.mac_difference = hdr.ethernet.dst ^ mac;
    }

    @brief("The role and the MAC address of each port. Frames from other ports are dropped.")
    @name(".port_role")
    @id(TABLE_PORT_ROLE)
    table port_role {
        key = { meta.ingress_port : exact @name("port"); }
        actions = { set_role; @defaultonly drop(meta.drop_reason); }
        const default_action = drop(meta.drop_reason, DropReason.NO_PORT_ROLE);
        size = PORT_ROLE_SIZE;
    }

    apply {
        port_role.apply();
    }
}

control SourceGuard(in headers_t hdr, inout metadata_t meta) {
    @brief("Accepts the source.")
    @name(".allow")
    @id(ACTION_ALLOW)
    action allow() { }

    @brief("Drops the packet as spoofed.")
    @name(".deny")
    @id(ACTION_DENY)
    action deny() {
        meta.spoofed = true;
    }

    @brief("IPv4 sources that the gateway refuses, such as its own addresses.")
    @name(".source_guard")
    @id(TABLE_SOURCE_GUARD)
    table source_guard {
        key = { hdr.ipv4.src : lpm @name("src") @format(IPV4_ADDRESS); }
        actions = { allow; deny; }
        const default_action = allow();
        size = SOURCE_GUARD_SIZE;
    }

    apply {
        /* A Tofino applies this table to every frame, and looks up an earlier frame's source if there is no IPv4 header.
         * So the table `admit` (arch/tna/decisions.p4) ignores `spoofed` for such frames. */
        source_guard.apply();
    }
}

#endif
