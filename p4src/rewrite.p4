/* Rewrite: changes the headers of a frame that is forwarded, after the verdict (arch/…/verdict.p4). */

#ifndef DMUX_REWRITE_P4
#define DMUX_REWRITE_P4

control Rewrite(inout headers_t hdr, inout metadata_t meta) {
    DeliverRewrite() deliver_rewrite;
    ReturnRewrite() return_rewrite;
    ReflectRewrite() reflect_rewrite;
    RouteRewrite() route_rewrite;
    MetalinkRewrite() metalink_rewrite;
    AnswerRewrite() answer_rewrite;
    GroupRewrite() group_rewrite;
    SaveOldWords() save_old_words;

    apply {
        /* A priority tag belongs to the link that the frame came from. */
        if (hdr.vlan.isValid()) {
            hdr.ethernet.ether_type = hdr.vlan.ether_type;
            hdr.vlan.setInvalid();
        }
        if (meta.path == Path.TUNNEL || meta.path == Path.BACK) {
            save_old_words.apply(hdr, meta);
            if (meta.path == Path.TUNNEL) {
                deliver_rewrite.apply(hdr, meta);
            } else {
                return_rewrite.apply(hdr, meta);
            }
        } else if (meta.path == Path.GROUP) {
            group_rewrite.apply(hdr, meta);
        } else if (meta.path == Path.REFLECT) {
            reflect_rewrite.apply(hdr, meta);
        } else if (meta.path == Path.ORIGINATE && meta.probe_type == PROBE_REQUEST) {
            meta.stamp = Stamp.T_OUT;
        }
        if (meta.path == Path.ARP || meta.path == Path.ECHO) {
            answer_rewrite.apply(hdr, meta);
        } else if (meta.to_metalink) {
            metalink_rewrite.apply(hdr, meta);
        } else {
            route_rewrite.apply(hdr, meta);
        }
    }
}

#endif
