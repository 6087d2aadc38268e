/* Metalink: converts metaframes from a metalink to tunnelled packets, and packets to a metalink to substrate frames.
 *
 *   endpoint ─▶ metalink_rx ─┬─ metalink ─────────▶ meter ─▶ Normalise: as if tunnelled ─▶ demux, or back
 *                            └─ metalink_control ─▶ punted
 *   deliver, return ─▶ metalink_tx ─▶ in profile? ... verdict ... MetalinkRewrite: Eth | tag | substrate | metaframe
 *                                                               to an IPvN router: Eth | tag | substrate (S) | shim | origin | ...
 *
 * normalise.p4 describes the packets between these steps.
 */

#ifndef DMUX_METALINK_P4
#define DMUX_METALINK_P4

control Endpoint(in headers_t hdr, inout metadata_t meta) {
    @brief("Names the endpoint that has sent the frame.")
    @name(".set_endpoint")
    @id(ACTION_SET_ENDPOINT)
    action set_endpoint(@refers_to("metalink_rx", "endpoint") bit<32> endpoint) {
        meta.endpoint = endpoint;
    }

    /* Only the MLIs of the endpoint that is attached at this port with this address are valid. So a frame with a forged
     * source never uses the meter of another endpoint. */
    STAGE(0)
    @brief("The endpoints of access LANs, by port and MAC address.")
    @name(".endpoint")
    @id(TABLE_ENDPOINT)
    table endpoint_table {
        key = {
            meta.ingress_port : exact @name("port");
            hdr.ethernet.src : exact @name("src") @format(MAC_ADDRESS);
        }
        actions = { set_endpoint; @defaultonly drop(meta.endpoint_fault); }
        const default_action = drop(meta.endpoint_fault, DropReason.UNKNOWN_ENDPOINT);
        size = ENDPOINT_SIZE;
    }

    apply {
        endpoint_table.apply();
    }
}

control MetalinkIn(inout headers_t hdr, inout metadata_t meta) {
    @name(".metalink_rx_counter")
    @id(COUNTER_METALINK_RX)
    DIRECT_COUNTER(metalink_rx_counter);

    DIRECT_METER(".metalink_rx_meter", METER_METALINK_RX, metalink_rx_meter)

    @brief("Meters a metaframe, and passes it on for this protocol and provider. With police 1, excess frames are dropped.")
    @name(".metalink")
    @id(ACTION_METALINK)
    action metalink(bit<16> protocol, bit<32> provider, bit<32> cell, bit<8> police) {
        meta.metanet_protocol = protocol;
        meta.metanet_provider = provider;
        meta.cell = cell;
        meta.police = police;
        metalink_rx_counter.count();
        READ_METER(metalink_rx_meter, meta.color);
    }

    @brief("Punts the control messages of an endpoint within their rate, and drops the excess.")
    @name(".metalink_control")
    @id(ACTION_METALINK_CONTROL)
    action metalink_control(bit<32> cell) {
        meta.punt_reason = PuntReason.METALINK_CONTROL;
        meta.cell = cell;
        meta.police = POLICE;
        metalink_rx_counter.count();
        READ_METER(metalink_rx_meter, meta.color);
    }

    STAGE(4)
    @brief("The metalinks of each endpoint, with a meter for the frames from it.")
    @name(".metalink_rx")
    @id(TABLE_METALINK_RX)
    table metalink_rx {
        key = {
            meta.endpoint : exact @name("endpoint");
            hdr.substrate.mli : exact @name("mli");
        }
        actions = { metalink; metalink_control; @defaultonly drop(meta.drop_reason); }
        const default_action = drop(meta.drop_reason, DropReason.UNKNOWN_METALINK);
        counters = metalink_rx_counter;
        METERED_BY(metalink_rx_meter)
        size = METALINK_RX_SIZE;
    }

    apply {
        metalink_rx.apply();
    }
}

control MetalinkProfile(inout headers_t hdr, inout metadata_t meta) {
    CountRxRed() count_red;
    MeterRx() rx_meter;
    ReportViolation() report_violation;
    EnterTunnel() enter_tunnel;

    apply {
        if (meta.drop_reason == DropReason.NONE) {
            rx_meter.apply(meta);
            if (meta.color == COLOR_RED) {
                count_red.apply(hdr, meta);
                report_violation.apply(hdr, meta);
                if (meta.police == POLICE) {
                    meta.drop_reason = DropReason.METALINK_RATE;
                    meta.punt_reason = PuntReason.NONE;
                }
            } else {
                meta.conforming = 1;
            }
            if (meta.drop_reason == DropReason.NONE && meta.punt_reason == PuntReason.NONE) {
                enter_tunnel.apply(hdr, meta);
            }
        }
    }
}

control MetalinkOut(in headers_t hdr, inout metadata_t meta) {
    CountTxRed() count_red;
    MeterTx() tx_meter;

    @name(".metalink_tx_counter")
    @id(COUNTER_METALINK_TX)
    DIRECT_COUNTER(metalink_tx_counter);

    DIRECT_METER(".metalink_tx_meter", METER_METALINK_TX, metalink_tx_meter)

    @brief("Meters the frame, and sets its port, MAC addresses, VLAN, priority (PCP), queue and MTU.")
    @name(".send_metalink")
    @id(ACTION_SEND_METALINK)
    action send_metalink(bit<9> port, @format(MAC_ADDRESS) bit<48> src_mac, @format(MAC_ADDRESS) bit<48> dst_mac,
                         bit<12> vid, bit<3> pcp, bit<3> queue, bit<16> mtu, bit<32> cell) {
        meta.egress_port = port;
        meta.hop.src_mac = src_mac;
        meta.hop.dst_mac = dst_mac;
        meta.hop.vid = vid;
        meta.hop.pcp = pcp;
        meta.hop.dei = 0;
        meta.queue = queue;
        meta.hop.room = (length_t)mtu - meta.length;
        meta.cell = cell;
        metalink_tx_counter.count();
        READ_METER(metalink_tx_meter, meta.color);
    }

    /* Runs in ingress, because it selects port and queue. Only routers with the metalink's protocol may send to it. */
    @brief("The port, VLAN tag and queue of each metalink, with a meter for the frames to it.")
    @name(".metalink_tx")
    @id(TABLE_METALINK_TX)
    table metalink_tx {
        key = {
            meta.mli_gateway : exact @name("gateway");
            meta.mli : exact @name("mli");
            hdr.shim.protocol : exact @name("protocol");
        }
        actions = { send_metalink; @defaultonly drop(meta.drop_reason); }
        const default_action = drop(meta.drop_reason, DropReason.UNKNOWN_METALINK);
        counters = metalink_tx_counter;
        METERED_BY(metalink_tx_meter)
        size = METALINK_TX_SIZE;
    }

    apply {
        metalink_tx.apply();
        if (meta.drop_reason == DropReason.NONE) {
            tx_meter.apply(meta);
            if (meta.color == COLOR_RED) {
                count_red.apply(meta);
                meta.drop_reason = DropReason.METALINK_RATE;
            }
        }
    }
}

control MetalinkRewrite(inout headers_t hdr, inout metadata_t meta) {
    apply {
        hdr.ethernet.dst = meta.hop.dst_mac;
        hdr.ethernet.src = meta.hop.src_mac;
        hdr.ethernet.ether_type = ETHER_TYPE_VLAN;
        hdr.vlan.setValid();
        hdr.vlan.pcp = meta.hop.pcp;
        hdr.vlan.dei = meta.hop.dei;
        hdr.vlan.vid = meta.hop.vid;
        hdr.vlan.ether_type = ETHER_TYPE_SUBSTRATE;
        hdr.substrate.setValid();
        hdr.substrate.version = SUBSTRATE_VERSION;
        hdr.substrate.flags = SUBSTRATE_FLAG_SHIM;
        hdr.substrate.mli = meta.mli;
        if (meta.path == Path.BACK) {
            hdr.substrate.flags = 0;
            hdr.shim.setInvalid();
        }
        hdr.ipv4.setInvalid();
        hdr.udp.setInvalid();
        meta.udp_changed = false;
    }
}

#endif
