/* The dmux gateway.
 *
 *            ┌─────────────────────────────── ingress ───────────────────────────────┐            ┌─ egress ─┐
 *   parser ─▶│ admit ─▶ punt ─▶ service ─┬─ demux ─▶ deliver ─┬─▶ route ─▶ verdict ──│─▶ queue ─▶ │  stamp   │─▶ deparser
 *            │   │               ▲   ▲   ├─ return ───────────┤       or    │        │            │  probe,  │
 *            │   └──▶ access ────┼───┘   ├─ probe ────────────┤   metalink  │        │            │  prune   │
 *            │           │     metalink  └─ transit ──────────┘         punt, drop or│            └──────────┘
 *            │           └─────▶ lan ──────────────────────────────────────▶rewrite  │
 *            └───────────────────────────────────────────────────────────────────────┘
 *
 * Stages write their decisions to metadata. Only the verdict at the end punts, drops, counts and rewrites. So a punted
 * frame equals the received one, and each frame counts under one reason. Each stage has a file with its name. Anycast
 * groups (group.p4, arch/tna/proxy.p4) run beside demux, return and probe. Architecture-specific code is
 * in arch/, which also contains the main programs for p4c: arch/v1model/shell.p4 and arch/tna/shell.p4.
 */

#ifndef DMUX_GATEWAY_P4
#define DMUX_GATEWAY_P4

#include "admit.p4"
#include "punt.p4"
#include "service.p4"
#include "demux.p4"
#include "deliver.p4"
#include "return.p4"
#include "probe.p4"
#include "answer.p4"
#include "route.p4"
#include "metalink.p4"
#include "lan.p4"
#include "access.p4"
#include "traffic_class.p4"
#include "rewrite.p4"

#endif
