/* Ingress: the order in which the shared lookups and this target's decisions are applied, and the deparser, which sends the
 * digests. */

control CpuPort(inout metadata_t meta) {
    @name(".set_cpu_port")
    @id(ACTION_SET_CPU_PORT)
    action set_cpu_port(bit<9> port) {
        meta.arch.cpu_port = port;
    }

    /* Has no key: the controller sets the default action. */
    LATE_STAGE(10)
    @name(".cpu_port")
    @id(TABLE_CPU_PORT)
    table cpu_port {
        actions = { set_cpu_port; }
        default_action = set_cpu_port(CPU_PORT_2);
        size = 1;
    }

    apply {
        cpu_port.apply();
    }
}

control TnaIngress(inout headers_t hdr, inout metadata_t meta, in ingress_intrinsic_metadata_t intrinsic,
                   in ingress_intrinsic_metadata_from_parser_t parsed,
                   inout ingress_intrinsic_metadata_for_deparser_t for_deparser,
                   inout ingress_intrinsic_metadata_for_tm_t for_queue) {
    CpuPort() cpu_port;
    PortRole() port_role;
    SourceGuard() source_guard;
    AccessLink() access_link;
    Endpoint() endpoint;
    Lan() lan;
    Punt() punt;
    Service() service;
    Demux() demux;
    Bucket() bucket;
    SharedMli() shared_mli;
    Addressee() addressee;
    CheckIpv4() check_ipv4;
    CheckService() check_service;
    Admit() admit;
    Access() access;
    ChooseDraining() choose_draining;
    Deliver() deliver;
    Return() back;
    Returner() returner;
    Probe() probe;
    Route() route;
    Answer() answer;
    Hop() hop;
    MetalinkOut() metalink_out;
    MetalinkProfile() metalink_profile;
    PriorityTag() priority_tag;
#ifdef WITH_PROXY
    FindGroup() find_group;
    SelectMember() select_member;
    CountMember() count_member;
#endif
    TrafficClass() traffic_class;
    PuntMeter() punt_meter;
    CountRed() count_red;
    Verdict() verdict;
#ifdef WITH_PROXY
    Hash<bit<16>>(HashAlgorithm_t.CRC32) group_number;
#endif
    Hash<bit<16>>(HashAlgorithm_t.CRC32) flow;
    Hash<bit<16>>(HashAlgorithm_t.CRC32) client;

    action hash_flow() {
        meta.flow_hash = flow.get({ hdr.ipv4.src, hdr.ipv4.dst, hdr.ipv4.protocol, meta.src_port, meta.dst_port });
    }

    @hidden
    LATE_STAGE(6)
    table flow_hash {
        actions = { hash_flow; }
        const default_action = hash_flow();
        size = 1;
    }

    apply {
        /* Independent lookups, for every frame whether it needs them or not. */
        meta.bucket = client.get({ hdr.ipv4.src });
        meta.arch.now = 14w1 ++ parsed.global_tstamp[47:30];
        meta.arch.parser_error = parsed.parser_err;
#ifdef CORE_PROFILE
        /* The growth is known a stage too late for metalink_tx, so each branch below adds it. */
        meta.length = hdr.ipv4.total_len;
#endif
        if (hdr.origin.isValid()) {
            returner.apply(hdr, meta);
        }
        priority_tag.apply(hdr, meta);
        cpu_port.apply(meta);
        port_role.apply(hdr, meta);
        source_guard.apply(hdr, meta);
        punt.apply(hdr, meta);
        service.apply(hdr, meta);
        access_link.apply(hdr, meta);
        shared_mli.apply(hdr, meta);
        endpoint.apply(hdr, meta);
        lan.apply(hdr, meta);
#ifdef WITH_PROXY
        find_group.apply(hdr, meta);
#endif
        demux.apply(hdr, meta);
        if (meta.use_set) {
            bucket.apply(meta);
        }

        if (hdr.ipv4.isValid()) {
            check_ipv4.apply(hdr, meta);
        }
        addressee.apply(hdr, meta);
        check_service.apply(hdr, meta);
        admit.apply(hdr, meta);

        flow_hash.apply();
        if (meta.drop_reason == DropReason.NONE) {
            if (meta.path == Path.TUNNEL && meta.punt_rule == PuntReason.NONE) {
                if (meta.leaving != 0) {
                    choose_draining.apply(hdr, meta);
                }
#ifdef WITH_USER
                if (meta.role != ROLE_CPU) {
                    User.apply(hdr, meta);
                }
                if (meta.user_verdict.drop) {
                    meta.drop_reason = DropReason.FILTERED;
                } else
#endif
                if (meta.demux_fault == DropReason.NONE) {
                    deliver.apply(meta);
                } else {
                    meta.drop_reason = meta.demux_fault;
                    if (meta.demux_fault == DropReason.NO_ROUTE) {
                        meta.punt_reason = PuntReason.NO_ROUTE;
                    }
                }
            } else if (meta.path == Path.ACCESS) {
                access.apply(hdr, meta);
            } else if (meta.path != Path.PACKET_OUT) {
                if (meta.punt_rule != PuntReason.NONE && meta.path != Path.ORIGINATE) {
                    meta.punt_reason = meta.punt_rule;
                } else if (!hdr.ipv4.isValid() && meta.path != Path.ARP) {
                    meta.drop_reason = DropReason.UNSUPPORTED_ETHERTYPE;
                } else if (meta.service_fault != DropReason.NONE && meta.path != Path.ORIGINATE) {
                    meta.drop_reason = meta.service_fault;
                } else if (meta.path == Path.BACK) {
                    back.apply(hdr, meta);
                } else if (meta.path == Path.REFLECT) {
                    probe.apply(hdr, meta);
#ifdef WITH_PROXY
                } else if (meta.path == Path.TRANSIT && meta.arch.for_group) {
                    select_member.apply(meta);
                } else if (meta.arch.is_error && meta.arch.from_proxy && meta.arch.protocol == IP_PROTOCOL_IPV4) {
                    /* The controller keeps the path MTU between gateways. */
                    meta.punt_reason = PuntReason.TOO_BIG;
#endif
                }
            }
        }
        hdr.bridge.setValid();
        hdr.bridge.ingress_port = 7w0 ++ meta.ingress_port;
        hdr.bridge.t_in = parsed.global_tstamp;
#ifndef CORE_PROFILE
        meta.length = hdr.ipv4.total_len + meta.growth;
#endif
#ifdef WITH_PROXY
        meta.arch.group = group_number.get({ meta.arch.group_address, meta.arch.group_port, meta.arch.protocol });
#endif

        if (meta.path == Path.METAFRAME) {
            metalink_profile.apply(hdr, meta);
        } else if (meta.drop_reason == DropReason.NONE && (meta.punt_reason == PuntReason.NONE || meta.path == Path.ARP) &&
            meta.path != Path.PACKET_OUT && meta.path != Path.LAN) {
            if (meta.to_metalink) {
                metalink_out.apply(hdr, meta);
#ifdef CORE_PROFILE
                meta.hop.room = meta.hop.room - meta.growth;
#endif
            } else {
#ifdef CORE_PROFILE
                meta.length = meta.length + meta.growth;
#endif
                route.apply(hdr, meta);
                if (meta.path == Path.ARP || meta.drop_reason == DropReason.NO_SERVICE) {
                    answer.apply(hdr, meta);
                } else if (meta.drop_reason == DropReason.NONE) {
                    hop.apply(hdr, meta);
                }
            }
        } else if (meta.path == Path.LAN) {
            meta.egress_port = meta.lan_port;
        }

        if (meta.punt_reason != PuntReason.NONE && (!meta.from_metalink || meta.punt_reason == PuntReason.RETURN)) {
            punt_meter.apply(meta);
        }
#ifdef WITH_PROXY
        if (meta.path == Path.GROUP) {
            count_member.apply(meta);
        }
#endif
        traffic_class.apply(hdr, meta);
        count_red.apply(meta);
        if (meta.flood && meta.path == Path.LAN) {
            for_queue.mcast_grp_a = meta.flood_group;
        }
        if (meta.new_source && meta.role == ROLE_ACCESS && !meta.arch.for_us && hdr.ethernet.src[40:40] == 0 &&
            (meta.path == Path.LAN || meta.path == Path.ARP)) {
            for_deparser.digest_type = DIGEST_LAN_SOURCE;
        } else {
            for_deparser.digest_type = meta.arch.digest_type;
        }

        verdict.apply(hdr, meta, for_deparser.drop_ctl, for_queue.qid);
        for_queue.ucast_egress_port = meta.egress_port;
    }
}

control TnaIngressDeparser(packet_out packet, inout headers_t hdr, in metadata_t meta,
                           in ingress_intrinsic_metadata_for_deparser_t for_deparser) {
    GatewayDeparser() gateway_deparser;
    /* Same names as in v1model, which generates names of digests. */
    @name(".violation_t")
    Digest<violation_t>(DIGEST_VIOLATION) violation;
    @name(".lan_source_t")
    Digest<lan_source_t>(DIGEST_LAN_SOURCE) lan_source;

    apply {
        if (for_deparser.digest_type == DIGEST_VIOLATION) {
            violation.pack({ meta.cell, hdr.substrate.mli, meta.ingress_port });
        }
        if (for_deparser.digest_type == DIGEST_LAN_SOURCE) {
            lan_source.pack({ meta.link, meta.vid, hdr.ethernet.src, meta.ingress_port });
        }
        packet.emit(hdr.bridge);
        packet.emit(meta.hop);
        gateway_deparser.apply(packet, hdr);
    }
}
