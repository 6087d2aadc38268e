/* Service: determines which local service a packet from the WAN is addressed to, and whether the packet is valid for
 * it.
 *
 *   local_service ─┬─ miss ──────────────────────────▶ transit: routed
 *                  ├─ shim_service ── kind 0 ────────▶ tunnel
 *                  └─ gateway_service ─┬─ kind 2 ────▶ back
 *                                      └─ kind 5 ────▶ reflect
 *
 * Control messages (kind 4) and probe replies are punted before this stage.
 */

#ifndef DMUX_SERVICE_P4
#define DMUX_SERVICE_P4

control Service(in headers_t hdr, inout metadata_t meta) {
    @brief("Accepts tunnelled packets of clients. They are forwarded with gateway_addr as their source, and the service's index in their origin header.")
    @name(".shim_service")
    @id(ACTION_SHIM_SERVICE)
    action shim_service(@refers_to("service_source", "service_index") bit<16> service_index,
                        @format(IPV4_ADDRESS) bit<32> gateway_addr) {
        meta.service = SERVICE_SHIM;
        meta.service_path = meta.as_client;
        meta.service_fault = meta.client_fault;
        meta.length_difference = hdr.ipv4.total_len - hdr.udp.len;
        meta.service_index = service_index;
        meta.new_src = gateway_addr;
    }

    @brief("Accepts the returns of routers and the probes of other gateways.")
    @name(".gateway_service")
    @id(ACTION_GATEWAY_SERVICE)
    action gateway_service() {
        meta.service = SERVICE_GATEWAY;
        meta.service_path = meta.as_gateway;
        meta.service_fault = meta.gateway_fault;
        meta.new_src = hdr.ipv4.dst;
        meta.length_difference = hdr.ipv4.total_len - hdr.udp.len;
    }

    STAGE(0)
    @brief("The gateway's services, by address, protocol and port. Other packets are in transit.")
    @name(".local_service")
    @id(TABLE_LOCAL_SERVICE)
    table local_service {
        key = {
            meta.dst : exact @name("dst") @format(IPV4_ADDRESS);
            meta.protocol : exact @name("protocol");
            meta.dst_port : exact @name("dst_port");
        }
        actions = { shim_service; gateway_service; @defaultonly NoAction; }
        const default_action = NoAction();
        size = LOCAL_SERVICE_SIZE;
    }

    apply {
        local_service.apply();
    }
}

control CheckService(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (meta.service != SERVICE_NONE && (!hdr.shim.isValid() || meta.length_difference != IPV4_BYTES)) {
            meta.service_fault = DropReason.BAD_UDP_LENGTH;
            meta.service_path = Path.TRANSIT;
        }
    }
}

#endif
