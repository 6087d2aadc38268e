/* v1model: table sizes and numbers of cells. */

#ifndef DMUX_V1MODEL_SIZES_P4
#define DMUX_V1MODEL_SIZES_P4

const int PORT_ROLE_SIZE = 512;
/* The address of each group, and 1024 prefixes. */
const int SOURCE_GUARD_SIZE = 66560;
const int PUNT_SIZE = 512;
const int LOCAL_SERVICE_SIZE = 4096;
const int PROBE_PEER_SIZE = 4096;
const int DEMUX_SIZE = 65536;

/* The controllers admit as many routers and buckets as the smallest switch holds. Their other limits are fixed, so the
 * other tables have the same size in both profiles. Half of the buckets are backup buckets. */
#ifdef CORE_PROFILE
const int BUCKET_SIZE = 65536;
const int ROUTER_SIZE = 8192;
#else
/* 512 sets of 256, or fewer and larger ones. */
const int BUCKET_SIZE = 262144;
const int ROUTER_SIZE = 131072;
#endif
const int RETURN_SOURCE_SIZE = ROUTER_SIZE;

const int SERVICE_SOURCE_SIZE = 4096;
const int IPV4_ROUTE_SIZE = 16384;
const int NEXTHOP_SIZE = 4096;
const int ACCESS_PORT_SIZE = 512;
const int ACCESS_VLAN_SIZE = 1024;
const int ENDPOINT_SIZE = 16384;
/* Metalinks, and one control MLI for each endpoint. */
const int METALINK_RX_SIZE = 32768;
const int METALINK_TX_SIZE = 16384;
const int SHARED_MLI_SIZE = 4096;
const int LAN_SIZE = 16384;
const int TRAFFIC_CLASS_SIZE = 64;
/* The address of each group, and 16 flow addresses. */
const int ANYCAST_ADDRESS_SIZE = 65552;
const int GROUP_SIZE = 65536;
const int GROUP_SCOPE_SIZE = 4096;
const int GROUP_BUCKET_SIZE = 4194304;
const int MEMBER_SIZE = 1048576;
const int SECOND_CHANCE_SIZE = 524288;
const int PROXY_SOURCE_SIZE = 4096;
/* Gateways, and direct members. */
const int IPV6_PEER_SIZE = 131072;
/* The addresses of groups, and 1024 others. */
const int IPV6_ADDRESS_SIZE = 17408;
/* Eight entries for each route. */
const int IPV6_ROUTE_SIZE = 8192;
#define IPV6_CLIENT_CELLS 131072

/* Cells of the register fragment_ports, which the datagrams of anycast groups share by hash. */
#define FRAGMENT_CELLS 65536
#define FILTER_SIZE 20480
/* A range of ports takes up to 30 prefixes. */
#define GROUP_PORTS_SIZE 16384
/* Cells of the register client_seen, which clients of draining routers share by hash. */
#define CLIENT_SEEN_CELLS 262144
/* Cells of the counter metalink_tx_red: one for each metalink. */
#define METALINK_CELLS 16384
/* Cells of the counter metalink_rx_red and of the register last_report: those of the metalinks, followed by one for
 * each endpoint's control MLI. */
#define METALINK_RX_CELLS 32768
#endif
