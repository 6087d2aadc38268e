/* v1model: the stages of ingress that every profile has, in the order of shell.p4.
 *
 * Every frame passes all stages, and each begins with the condition under which it applies. Mainly three fields of the
 * metadata decide that: `path` says what kind of frame it is, and `drop_reason` and `punt_reason` are NONE while the frame
 * is still to be forwarded. The tables are in the files that all targets share, such as demux.p4.
 *
 * Without WITH_IPV6, the fields of `meta.arch.ipv6` stay false and zero.
 */

#ifndef DMUX_V1MODEL_STAGES_P4
#define DMUX_V1MODEL_STAGES_P4

/* For every frame: sets its first path, or drops it. */
control AdmitStage(inout headers_t hdr, inout metadata_t meta) {
    apply {
        PriorityTag.apply(hdr, meta);
#ifdef WITH_IPV6
        if (hdr.vlan.isValid() && hdr.ipv6.isValid() && !hdr.ipv4.isValid()) {
            meta.ether_type = ETHER_TYPE_IPV6;
            meta.frame_len = meta.frame_len - VLAN_BYTES;
        }
#endif

        PortRole.apply(hdr, meta);
        meta.arch.for_us = meta.mac_difference == 0;
        meta.arch.broadcast = hdr.ethernet.dst == BROADCAST_MAC;

        if (hdr.ipv4.isValid()) {
            CheckIpv4.apply(hdr, meta);
            if (meta.role != ROLE_CPU) {
                SourceGuard.apply(hdr, meta);
            }
        }
        Admit.apply(hdr, meta);
    }
}

/* Finds the frames for the controller. The stages of IPv6 and of access LANs do that for their own frames. */
control PuntStage(in headers_t hdr, inout metadata_t meta) {
    apply {
        bool is_received = meta.path == Path.TRANSIT || meta.path == Path.ARP;
        if (is_received && meta.drop_reason == DropReason.NONE && !meta.arch.ipv6.enters) {
#ifdef WITH_GROUPS
            MarkUndeliverable.apply(hdr, meta);
#endif
            Punt.apply(hdr, meta);
            meta.punt_reason = meta.punt_rule;
        }
    }
}

/* Classifies a frame of an access LAN: it is punted as a discovery, or takes the path METAFRAME, LAN or ARP. */
control AccessStage(inout headers_t hdr, inout metadata_t meta) {
    apply {
        if (meta.path == Path.ACCESS && meta.drop_reason == DropReason.NONE) {
            AccessLink.apply(hdr, meta);
            if (meta.vlan_use == VLAN_PROVISIONED) {
                Endpoint.apply(hdr, meta);
            } else {
                if (hdr.substrate.isValid()) {
                    SharedMli.apply(hdr, meta);
                }
                Lan.apply(hdr, meta);
            }
            Access.apply(hdr, meta);
        }
    }
}

/* Meters a frame from a metalink, and makes it a tunnelled packet on the path TUNNEL or BACK. */
control MetalinkInStage(inout headers_t hdr, inout metadata_t meta) {
    apply {
        if (meta.path == Path.METAFRAME) {
            MetalinkIn.apply(hdr, meta);
            MetalinkProfile.apply(hdr, meta);
        }
    }
}

/* Gives a packet to a service of the gateway the path TUNNEL, BACK or REFLECT. Others stay in TRANSIT, and are dropped
 * if they are no IP packets. */
control ServiceStage(in headers_t hdr, inout metadata_t meta) {
    apply {
        bool is_to_be_routed = meta.path == Path.TRANSIT || meta.path == Path.ORIGINATE;
        if (is_to_be_routed && meta.drop_reason == DropReason.NONE && meta.punt_reason == PuntReason.NONE) {
            if (!hdr.ipv4.isValid()) {
                meta.drop_reason = DropReason.UNSUPPORTED_ETHERTYPE;
            } else if (meta.path == Path.TRANSIT && !meta.arch.ipv6.leaves) {
                Service.apply(hdr, meta);
                CheckService.apply(hdr, meta);
                meta.path = meta.service_path;
                meta.drop_reason = meta.service_fault;
            }
        }
    }
}

/* Selects the router for a client's packet. */
control DemuxStage(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (meta.path == Path.TUNNEL && meta.drop_reason == DropReason.NONE) {
            Demux.apply(hdr, meta);
            if (meta.use_set) {
                ClientBucket.apply(hdr, meta);
                Bucket.apply(meta);
                if (meta.leaving != 0) {
                    ChooseDraining.apply(hdr, meta);
                }
            }

            meta.drop_reason = meta.demux_fault;
            if (meta.demux_fault == DropReason.NO_ROUTE) {
                meta.punt_reason = PuntReason.NO_ROUTE;
            }
        }
    }
}

/* Finds the tunnel or the metalink to that router. */
control DeliverStage(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (meta.path == Path.TUNNEL && meta.drop_reason == DropReason.NONE) {
            Deliver.apply(meta);
        }
    }
}

/* Checks the router that returns a packet, and finds the client or the metalink that it is for. */
control ReturnStage(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (meta.path == Path.BACK && meta.drop_reason == DropReason.NONE) {
            Returner.apply(hdr, meta);
            Return.apply(hdr, meta);
        }
    }
}

/* Addresses another gateway's probe back to it. */
control ProbeStage(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (meta.path == Path.REFLECT && meta.drop_reason == DropReason.NONE) {
            Probe.apply(hdr, meta);
        }
    }
}

/* Meters a packet to a metalink, and selects its port, VLAN tag and queue. */
control MetalinkOutStage(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (meta.to_metalink && meta.drop_reason == DropReason.NONE) {
            meta.length = (length_t)hdr.ipv4.total_len + meta.growth;
            MetalinkOut.apply(hdr, meta);
        }
    }
}

/* Selects the next hop of a frame that has no port yet, or finds that its destination is the gateway. */
control RouteStage(in headers_t hdr, inout metadata_t meta) {
    apply {
        /* An ARP request is punted only if the switch cannot answer it. */
        bool goes_on = meta.drop_reason == DropReason.NONE && (meta.punt_reason == PuntReason.NONE || meta.path == Path.ARP);
        bool is_switched = meta.path == Path.PACKET_OUT || meta.path == Path.LAN;
        bool is_routed_by_ipv6 = meta.arch.ipv6.leaves && meta.arch.ipv6.tunnel_src == 0;
        if (goes_on && !is_switched && !meta.to_metalink && !is_routed_by_ipv6) {
            Route.apply(hdr, meta);
            if (meta.path == Path.ARP || meta.drop_reason == DropReason.NO_SERVICE) {
                meta.arch.may_answer = true;
            } else if (meta.drop_reason == DropReason.NONE) {
                meta.length = (length_t)hdr.ipv4.total_len + meta.growth;
                Hop.apply(hdr, meta);
            }
        }
    }
}

/* Answers ARP requests and pings for the gateway's addresses, and lets the controller refuse TCP and UDP to closed ports. */
control AnswerStage(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (meta.arch.may_answer) {
            Answer.apply(hdr, meta);
            if (meta.drop_reason == DropReason.NO_SERVICE) {
                Unreachable.apply(hdr, meta);
            }
        }
    }
}

/* Checks the TTL and the MTU of a packet that leaves by a next hop or a metalink. Answers to ARP requests and neighbour
 * solicitations have neither. */
control CheckHopStage(in headers_t hdr, inout metadata_t meta) {
    apply {
        bool goes_on = meta.drop_reason == DropReason.NONE && meta.punt_reason == PuntReason.NONE;
        bool has_next_hop = meta.path != Path.PACKET_OUT && meta.path != Path.LAN && meta.path != Path.ARP;
        if (goes_on && has_next_hop) {
            /* A packet that this switch or its controller originates has not passed a hop yet. */
            bool is_own = meta.path == Path.ORIGINATE || meta.path == Path.REFLECT;
            bool is_too_long = meta.hop.room[31:31] == 1;
            if (hdr.ipv4.ttl <= 1 && !meta.to_metalink && !is_own) {
                meta.drop_reason = DropReason.TTL_EXPIRED;
                meta.punt_reason = PuntReason.TTL_EXPIRED;
            } else if (is_too_long) {
                meta.drop_reason = DropReason.TOO_BIG;
                /* The controller already has the MTU for its own packets, so they are not punted. */
                if (meta.path != Path.ORIGINATE) {
                    meta.punt_reason = PuntReason.TOO_BIG;
                }
            }
        }
    }
}

#endif
