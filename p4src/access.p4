/* Access: classifies frames from an access LAN as metanet frames or frames to be bridged.
 *
 *   MLI 0 ─▶ discovery_port ─▶ within the port's rate? ────────▶ punted: substrate discovery
 *   access_vlan ─┬─ provisioned ─▶ only to the gateway ─▶ endpoint ─▶ metalink (metalink.p4)
 *                ├─ multipoint ──▶ shared_mli ─▶ LAN (lan.p4)
 *                └─ miss: legacy ──────────────▶ LAN
 *
 * "Network Access in a Diversified Internet", 3.2: the provisioned VLAN leads to the gateway and nowhere else; the
 * multipoint VLAN is a LAN for metanets, best effort. arch/…/decisions.p4 has the order of the checks.
 */

#ifndef DMUX_ACCESS_P4
#define DMUX_ACCESS_P4

control AccessLink(in headers_t hdr, inout metadata_t meta) {
    @brief("Sets the access link, its multicast group, and the gateway's id and address.")
    @name(".set_access_link")
    @id(ACTION_SET_ACCESS_LINK)
    action set_access_link(bit<16> link, bit<16> flood_group, bit<16> gateway, @format(IPV4_ADDRESS) bit<32> gateway_addr) {
        meta.link = link;
        meta.flood_group = flood_group;
        meta.gateway = gateway;
        meta.gateway_addr = gateway_addr;
    }

    STAGE(0)
    @brief("The access link that a port belongs to.")
    @name(".access_port")
    @id(TABLE_ACCESS_PORT)
    table access_port {
        key = { meta.ingress_port : exact @name("port"); }
        actions = { set_access_link; @defaultonly drop(meta.link_fault); }
        const default_action = drop(meta.link_fault, DropReason.NO_PORT_ROLE);
        size = ACCESS_PORT_SIZE;
    }

    @brief("Marks the VLAN of metalinks, which leads only to the gateway.")
    @name(".provisioned")
    @id(ACTION_PROVISIONED)
    action provisioned() {
        meta.vlan_use = VLAN_PROVISIONED;
    }

    @brief("Marks the VLAN on which the endpoints of a metanet reach each other.")
    @name(".multipoint")
    @id(ACTION_MULTIPOINT)
    action multipoint() {
        meta.vlan_use = VLAN_MULTIPOINT;
    }

    /* Untagged frames have VID 0. */
    @brief("The use of a VLAN on an access link. VLANs without an entry are bridged, except their substrate frames.")
    @name(".access_vlan")
    @id(TABLE_ACCESS_VLAN)
    table access_vlan {
        key = {
            meta.link : exact @name("link");
            meta.vid : exact @name("vid");
        }
        actions = { provisioned; multipoint; @defaultonly NoAction; }
        const default_action = NoAction();
        size = ACCESS_VLAN_SIZE;
    }

    apply {
        access_port.apply();
        access_vlan.apply();
    }
}

control SharedMli(in headers_t hdr, inout metadata_t meta) {
    @brief("Lets frames with this MLI be bridged.")
    @name(".shared")
    @id(ACTION_SHARED)
    action shared() { }

    /* "Shared mode": a metanet has one MLI for all endpoints. */
    @brief("The MLIs that are bridged on the multipoint VLAN of an access link.")
    @name(".shared_mli")
    @id(TABLE_SHARED_MLI)
    table shared_mli {
        key = {
            meta.link : exact @name("link");
            hdr.substrate.mli : exact @name("mli");
        }
        actions = { shared; @defaultonly drop(meta.shared_fault); }
        const default_action = drop(meta.shared_fault, DropReason.UNKNOWN_METALINK);
        size = SHARED_MLI_SIZE;
    }

    apply {
        shared_mli.apply();
    }
}

control Discovery(inout metadata_t meta) {
    MeterDiscovery() discovery;

    DIRECT_FRAME_METER(".discovery_meter", METER_DISCOVERY, discovery_meter)

    @brief("Punts discoveries within the port's rate, and drops the excess.")
    @name(".discover")
    @id(ACTION_DISCOVER)
    action discover() {
        READ_METER(discovery_meter, meta.color);
    }

    /* Any station may send discoveries. Each port has a separate rate limit, so a flood at one port does not affect the
     * others. */
    @brief("The ports that accept substrate discovery, each with a meter.")
    @name(".discovery_port")
    @id(TABLE_DISCOVERY_PORT)
    table discovery_port {
        key = { meta.ingress_port : exact @name("port"); }
        actions = { discover; @defaultonly drop(meta.drop_reason); }
        const default_action = drop(meta.drop_reason, DropReason.NO_PORT_ROLE);
        METERED_BY(discovery_meter)
        size = ACCESS_PORT_SIZE;
    }

    apply {
        discovery_port.apply();
        if (meta.drop_reason == DropReason.NONE) {
            discovery.apply(meta);
            if (meta.color == COLOR_RED) {
                meta.drop_reason = DropReason.PUNT_RATE;
            } else {
                meta.punt_reason = PuntReason.DISCOVERY;
            }
        }
    }
}

#endif
