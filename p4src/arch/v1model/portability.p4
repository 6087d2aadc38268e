/* v1model: the macros by which the shared controls and parser reach what differs between targets. */

#ifndef DMUX_V1MODEL_PORTABILITY_P4
#define DMUX_V1MODEL_PORTABILITY_P4

/* The parser has the states of group_states.p4, which extract these headers. */
#define WITH_FLOWS
#define GROUP_STATES "../arch/v1model/group_states.p4"
#define ARCH_HEADERS tcp_h tcp; mss_h mss; quoted_h quoted; ipv4_h inner; ipv6_h ipv6; fragment_h fragment; target_h target; \
    mac_option_h mac_option; ipv6_h quoted_ipv6; fragment_h quoted_fragment; ports_h quoted_ports;

/* The program has the stages of ipv6/. */
#define WITH_IPV6

#define NEGATIVE(LENGTH) (LENGTH[31:31] == 1)

/* The result of the last lookup is ordinary metadata. */
#define HOP struct

/* A TCP segment or UDP datagram to an address of the gateway, at which nothing receives it. The controller answers with a
 * reset or "port unreachable". */
#define ARCH_PUNT_REASONS , UNREACHABLE = 12

/* The parser does not handle checksums; verify_checksum and update_checksum do. */
#define PARSER_CHECKSUMS
#define PARSER_PARAMETERS
#define IN_INGRESS
#define PARSED_IPV4(HDR, META)
#define PARSED_UDP(HDR, META)
/* The length of a frame excludes its frame check sequence. */
#define COUNTED_FCS_BYTES 0

/* The frame ended within a header. */
#define PARSE_FAILED(META) META.parse_failed
/* The path of a metaframe once it is a tunnelled packet. */
#define SET_PATH(META, PATH) META.path = PATH
/* Stage of a table in a hardware pipeline. This target has no stages. */
#define STAGE(N)
#define FIRST_STAGES(ENTRIES)
/* The IPv4 packet's length exceeds its frame. */
#define CUT_OFF(META) META.cut_off
#define FOR_US(META) (META.mac_difference == 0)
#define BROADCAST(HDR, META) (HDR.ethernet.dst == 0xFFFFFFFFFFFF)
#define RECEIVED_DSCP_ECN(HDR, META) HDR.ipv4.dscp_ecn
/* A frame from the controller that is shorter than packet_out also counts. */
#define FROM_CPU(HDR, META) (HDR.packet_out.isValid() || (META.parse_failed && META.ingress_port == CPU_PORT))
#define FROM_CPU_PORT(STATE) CPU_PORT: STATE;

#endif
