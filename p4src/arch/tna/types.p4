/* Ports, types and constants that the shared files expect of a target. */

/* The PCIe port of the switch's CPU on chips with up to two pipes, and on chips with more. The controller sets the one in
 * use (CpuPort). */
const bit<9> CPU_PORT_2 = 192;
const bit<9> CPU_PORT_4 = 320;
/* Recirculation port of metaframes. */
const bit<9> LOOPBACK_PORT = 68;

/* Values of bridge_h.path for a frame to the controller, and for one that its next hop cannot take. */
const bit<8> PUNTED = 0xFE;
const bit<8> REFUSED = 0xFF;

/* Type of lengths that are subtracted from each other. No frame on Tofino has 2^15 bytes. */
typedef bit<16> length_t;

/* The result of the last lookup travels as a header. */
#define HOP header

typedef bit<8> color_t;
const color_t COLOR_RED = 3;

const bit<3> DIGEST_VIOLATION = 1;
const bit<3> DIGEST_LAN_SOURCE = 2;

/* The length that egress gets is that of the frame as it arrived, with its frame check sequence. */
#define COUNTED_FCS_BYTES 4
