/* The gateway for Tofino (TNA), as p4c compiles it. Ingress decides and drops, and leaves the frame unchanged; its
 * results travel in front of the frame (bridge_h) to egress, which has all rewriting.
 *
 *   parser ─▶ lookups ─▶ decisions ─▶ route ─▶ Verdict ─▶ deparser ─▶ queue ─▶ parser ─▶ Rewrite ─▶ stamp ─▶ deparser
 *     ▲                                                                          └─▶ lengths ─▶ loopback ─┐
 *     └───────────────────────────────────────────────────────────────────────────────────────────────────┘
 *
 * The lower branch is for the frames of metalinks that are within their rate: egress sets the lengths in their tunnel
 * headers, and they return by the loopback port as tunnelled packets. `stamp` writes the time into probes. */

/* With -DCORE_PROFILE, the program has no anycast groups and smaller tables, and leaves a stage free. With -DWITH_USER, it has
 * the headers and tables of a user's file (../../user.p4). WITH_PROXY stands for the anycast groups. */
#ifdef CORE_PROFILE
#define BY_PROFILE(FULL, CORE) CORE
#else
#define BY_PROFILE(FULL, CORE) FULL
#define WITH_PROXY
#endif

#include <core.p4>
#include <tna.p4>

#include "../../include/way.p4"
#include "types.p4"
#include "phv_allocation.p4"
#include "metadata.p4"

/* This target has no punt reasons of its own. */
#define ARCH_PUNT_REASONS

#include "checksum.p4"
#include "sizes.p4"
#include "../../include/ids.p4"
#include "../../include/constants.p4"
#include "bridge.p4"
#include "portability.p4"
#ifdef WITH_USER
#include "user_macros.p4"
#include "../../include/user_interface.p4"
#endif
#include "../../include/headers.p4"
#include "../../include/parser.p4"
#include "../../normalise.p4"

#include "rewrite_checksums.p4"
#include "objects.p4"
#include "metalink_meters.p4"
#ifdef WITH_PROXY
#include "proxy.p4"
#else
/* The shared control Rewrite has a branch for groups, which no packet takes. */
control GroupRewrite(inout headers_t hdr, inout metadata_t meta) {
    apply { }
}
#endif
#include "verdict.p4"

#include "../../gateway.p4"
#include "decisions.p4"
#ifdef WITH_USER
#include "../../user_stage.p4"
#endif

#include "ingress_parser.p4"
#include "ingress.p4"
#include "egress.p4"

Pipeline(TnaIngressParser(), TnaIngress(), TnaIngressDeparser(), TnaEgressParser(), TnaEgress(), TnaEgressDeparser()) pipe;

Switch(pipe) main;
