/* The macros by which the shared files differ between the targets. */

/* The parser finds the path of a metaframe when it is recirculated. */
#define SET_PATH(META, PATH)
#define STAGE(N) @stage(N)
/* A table that waits for a stage with room. In the core profile p4c chooses, because a user's tables move these stages. */
#define LATE_STAGE(N) BY_PROFILE(@stage(N), )
/* A table of two stages, with so many entries in the first. That of the core profile fits into one. */
#define FIRST_STAGES(ENTRIES) BY_PROFILE(@stage(0, ENTRIES) @stage(1), @stage(0))
/* The length of a frame is not available in ingress. */
#define CUT_OFF(META) false
#define FROM_CPU_PORT(STATE) CPU_PORT_2: STATE; CPU_PORT_4: STATE;
#define MASK_BUCKET(META, MASK) META.bucket = META.bucket & MASK
#define ARCH_HEADERS bridge_h bridge; ipv4_h inner;
#define GROUP_STATES BY_PROFILE("../arch/tna/group_states.p4", "../arch/tna/tcp_states.p4")
#define DIRECT_COUNTER(NAME) DirectCounter<bit<32>>(CounterType_t.PACKETS_AND_BYTES) NAME
