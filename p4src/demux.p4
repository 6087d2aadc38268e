/* Demux: selects the IPvN router for a client's packet, by a hash of the client's address if there are several.
 *
 *   demux (protocol, provider) ─┬─ to_router ───────────────────────────▶ meta.router
 *                               ├─ to_set ─▶ bucket (set, client hash & mask) ─▶ meta.router
 *                               └─ miss ──▶ drop no_route, and report to the controller
 *
 * The bucket of a draining router (to_draining) contains two routers. Clients that have recently sent packets keep the
 * draining one, all others get its successor. In the learning phase, every client counts as recent.
 */

#ifndef DMUX_DEMUX_P4
#define DMUX_DEMUX_P4

@brief("Selects one router.")
@name(".to_router")
@id(ACTION_TO_ROUTER)
action to_router(inout metadata_t meta, @refers_to("router", "router") bit<32> router) {
    meta.router = router;
}

control Demux(in headers_t hdr, inout metadata_t meta) {
    /* The mask is the number of the set's buckets, a power of two, minus one. */
    @brief("Selects a set of routers. The client's hash and the mask give its bucket.")
    @name(".to_set")
    @id(ACTION_TO_SET)
    action to_set(@refers_to("bucket", "set") bit<32> set, bit<16> mask) {
        meta.use_set = true;
        meta.set = set;
        MASK_BUCKET(meta, mask);
    }

    @brief("Drops and punts a packet that no router serves.")
    @name(".no_route")
    @id(ACTION_NO_ROUTE)
    action no_route() {
        meta.demux_fault = DropReason.NO_ROUTE;
    }

    /* "Any provider" is provider 1, with a normal entry. */
    STAGE(1)
    @brief("The router, or the set of routers, for the protocol and provider in a client's shim.")
    @name(".demux")
    @id(TABLE_DEMUX)
    table demux {
        key = {
            hdr.shim.protocol : exact @name("protocol");
            hdr.shim.provider : exact @name("provider");
        }
        actions = { to_router(meta); to_set; @defaultonly no_route; }
        const default_action = no_route();
        size = DEMUX_SIZE;
    }

    apply {
        demux.apply();
    }
}

/* A hash bucket of a set of routers. */
control Bucket(inout metadata_t meta) {
    /* `idle` is in ticks of 2^20 µs (arch/v1model/objects.p4). */
    @brief("Selects the draining router for its recent clients, and its successor for all others.")
    @name(".to_draining")
    @id(ACTION_TO_DRAINING)
    action to_draining(@refers_to("router", "router") bit<32> leaving, @refers_to("router", "router") bit<32> router,
                       bit<32> idle, bit<8> learning) {
        meta.leaving = leaving;
        meta.router = router;
        KEEP_IDLE(meta, idle);
        meta.learning = learning;
    }

    STAGE(2)
    @brief("The router for each hash bucket of a set.")
    @name(".bucket")
    @id(TABLE_BUCKET)
    table bucket {
        key = {
            meta.set : exact @name("set");
            meta.bucket : exact @name("bucket");
        }
        actions = { to_router(meta); to_draining; @defaultonly drop(meta.demux_fault); }
        const default_action = drop(meta.demux_fault, DropReason.NO_BUCKET);
        size = BUCKET_SIZE;
    }

    apply {
        bucket.apply();
    }
}

/* For a client in the bucket of a draining router: selects that router or its successor. */
control ChooseDraining(in headers_t hdr, inout metadata_t meta) {
    ClientPresence() client_presence;

    apply {
        client_presence.apply(hdr, meta);
        if (meta.present) {
            meta.router = meta.leaving;
        }
    }
}

#endif
