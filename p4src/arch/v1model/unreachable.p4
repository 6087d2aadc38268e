/* v1model: packets that nothing receives. */

#ifndef DMUX_V1MODEL_UNREACHABLE_P4
#define DMUX_V1MODEL_UNREACHABLE_P4

/* Punts such a packet, so that the controller informs its sender: of a closed port, a group without members, or a flow
 * that has ended. Resets get no answer (RFC 9293, 3.10.7.1), nor do late answers by UDP, which are ordinary, nor dmux's own
 * messages, which are repeated. */
control Unreachable(in headers_t hdr, inout metadata_t meta) {
    apply {
        bool is_own = meta.role == ROLE_CPU || meta.path == Path.ORIGINATE;
        bool is_tunnelled = hdr.inner.isValid() || meta.arch.from_proxy || meta.protocol == IP_PROTOCOL_IPV6;
        bool needs_reset = hdr.tcp.isValid() && hdr.tcp.flags & TCP_RST == 0;
        bool needs_error = hdr.udp.isValid() && hdr.udp.dst_port != DMUX_PORT && meta.drop_reason != DropReason.UNKNOWN_FLOW;
        if (!is_own && !is_tunnelled && (needs_reset || needs_error)) {
            meta.punt_reason = PuntReason.UNREACHABLE;
        }
    }
}

#endif
