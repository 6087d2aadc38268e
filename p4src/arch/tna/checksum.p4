/* TNA: checksums. The parser verifies the IPv4 checksum, and subtracts the fields that may be rewritten from the UDP
 * checksum; the deparser adds their final values. The payload is not summed, so corruption of it remains detectable.
 * The compiler also subtracts all fields of the headers after UDP, so the deparser adds the whole shim and origin.
 *
 * The UDP checksum includes the length twice, but a checksum unit adds a field once. So the IPv4 total length, which
 * changes by the same amount, replaces one of them.
 */

#ifndef DMUX_TNA_CHECKSUM_P4
#define DMUX_TNA_CHECKSUM_P4

/* Only egress needs the residual. p4c would keep it in ingress, too, and may split that state in a way that its assembler
 * refuses. */
#define PARSER_PARAMETERS (bool is_egress)
#define IN_INGRESS false

#define PARSER_CHECKSUMS Checksum() ipv4_checksum; Checksum() udp_checksum;

#define PARSED_IPV4(HDR, META) ipv4_checksum.add(HDR.ipv4); META.checksum_failed = ipv4_checksum.verify(); \
    META.arch.dscp_ecn = HDR.ipv4.dscp_ecn; \
    if (is_egress) { udp_checksum.subtract({ HDR.ipv4.total_len, HDR.ipv4.src, HDR.ipv4.dst }); }

#define PARSED_UDP(HDR, META) if (is_egress) { \
    udp_checksum.subtract({ HDR.udp.src_port, HDR.udp.dst_port, HDR.udp.len, HDR.udp.checksum }); \
    udp_checksum.subtract_all_and_deposit(META.arch.udp_residual); }

#endif
