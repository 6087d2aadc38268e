/* v1model: signs that clients get no answers (PIAS, 3.2). They only make the controller check a router or member, so they
 * change no packet, and forged ones do no harm. Silent routers need no code here: the controller reads their counters.
 */

#ifndef DMUX_V1MODEL_SUSPICIONS_P4
#define DMUX_V1MODEL_SUSPICIONS_P4

/* Members that share a cell hide each other's silence until their routine checks. */
#define MEMBER_ASKED_CELLS 16384
/* Time without an answer after which a member is suspected, in ticks of 2^10 µs. */
const bit<32> MEMBER_SILENCE = 78;
/* In the key `probe_type` of the table `punt`: an ICMP error about a packet to a router, or about a check. */
const bit<8> UNDELIVERABLE = 0xFF;

/* "Fragmentation needed" is no sign of a failure. */
bool is_undeliverable(in headers_t hdr) {
    return hdr.quoted.isValid() && hdr.icmp.type == ICMP_UNREACHABLE && hdr.icmp.code != ICMP_FRAGMENTATION_NEEDED;
}

/* Lets a punt entry match the errors about packets from dmux's port, and from the next one, which checks members. */
control MarkUndeliverable(in headers_t hdr, inout metadata_t meta) {
    apply {
        if (is_undeliverable(hdr) && hdr.quoted.src_port & 0xFFFE == DMUX_PORT) {
            meta.probe_type = UNDELIVERABLE;
        }
    }
}

struct suspicion_t {
    bit<32> member;
    bit<16> member_port;
    /* 1 for an ICMP error or a reset, 0 for silence. */
    bit<8> is_error;
}

/* Follows the packets of a member's flows in both directions, and reports the member by a digest. */
control WatchMember(in headers_t hdr, in metadata_t meta, in bit<48> member, in bool from_client, in bool is_refusal) {
    /* The time of the first packet to the member since its last one, or since the last digest. 0: none. */
    @name(".member_asked")
    @id(REGISTER_MEMBER_ASKED)
    register<bit<32>, bit<32>>(MEMBER_ASKED_CELLS) member_asked;

    bit<32> cell;
    bit<32> now;
    bit<32> asked;
    bool is_suspect;

    apply {
        cell = 18w0 ++ (member[29:16] ^ (member[5:0] ++ member[13:6]));
        is_suspect = is_refusal;
        if (hdr.tcp.isValid() && hdr.tcp.flags & TCP_SYN == 0) {
            /* Only handshakes count, because a connection cannot move. So a stream changes no register here, and can take the
             * embedded switch's kernel path. */
        } else if (from_client) {
            now = meta.t_in[41:10] | 1;
            member_asked.read(asked, cell);
            is_suspect = asked != 0 && now - asked > MEMBER_SILENCE;
            if (asked == 0 || is_suspect) {
                member_asked.write(cell, now);
            }
        } else if (!is_refusal) {
            member_asked.write(cell, 0);
        }
        if (is_suspect) {
            digest<suspicion_t>(1, { member[47:16], member[15:0], 7w0 ++ (bit<1>)is_refusal });
        }
    }
}

#endif
