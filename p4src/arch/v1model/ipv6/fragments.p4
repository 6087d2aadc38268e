/* IPv6: the checks of a client's fragments, and the fragments of long answers. */

#ifndef DMUX_V1MODEL_IPV6_FRAGMENTS_P4
#define DMUX_V1MODEL_IPV6_FRAGMENTS_P4

/* Half of the minimum MTU, without headers. No host needs shorter fragments before the last. */
const bit<16> MIN_FRAGMENT_BYTES = 592;
/* The data of the longest IPv4 packet. */
const bit<32> MAX_DATAGRAM_BYTES = 65515;

/* Drops fragments that are tiny, or begin before the end of the previous one (RFC 5722). */
control CheckFragment(in headers_t hdr, inout metadata_t meta) {
    /* The identification of a datagram, the end of its last fragment, and the time as in fragment_ports. */
    @name(".ipv6_fragment_end") @id(REGISTER_IPV6_FRAGMENT_END)
    register<bit<64>, bit<32>>(FRAGMENT_CELLS) fragment_end;

    bit<64> last;

    apply {
        bit<32> identification = hdr.ipv4.src ^ hdr.fragment.identification;
        bit<32> cell = 16w0 ++ identification[15:0];
        bit<16> length = hdr.ipv6.payload_len - FRAGMENT_BYTES;
        bit<16> start = hdr.fragment.offset ++ 3w0;
        fragment_end.read(last, cell);
        if (hdr.fragment.next_header != IP_PROTOCOL_UDP || length == 0 || (bit<32>)start + (bit<32>)length > MAX_DATAGRAM_BYTES ||
            (hdr.fragment.more == 1 && (length < MIN_FRAGMENT_BYTES || length[2:0] != 0)) ||
            (last[63:32] == identification && start < last[31:16] && meta.t_in[35:20] - last[15:0] <= REASSEMBLY_TIME)) {
            meta.drop_reason = DropReason.FRAGMENT;
        } else {
            fragment_end.write(cell, identification ++ (start + length) ++ meta.t_in[35:20]);
        }
    }
}

/* A packet without DF must fit every IPv6 link (RFC 7915, 4.1). So two copies of a longer one enter ingress again: the head
 * is truncated, and the parser removes the head's data from the tail, which may be split again. */
control Piece(inout headers_t hdr, inout metadata_t meta) {
    apply {
        meta.drop_reason = DropReason.NONE;
        meta.path = Path.ORIGINATE;
        if (meta.parse_failed || meta.arch.piece > TAIL) {
            meta.drop_reason = DropReason.FRAGMENT;
        } else if (meta.arch.piece == HEAD) {
            hdr.ipv6.payload_len = FRAGMENT_BYTES + PIECE_BYTES;
            hdr.fragment.more = 1;
        } else {
            hdr.ipv6.payload_len = hdr.ipv6.payload_len - PIECE_BYTES;
            hdr.fragment.offset = hdr.fragment.offset + PIECE_BYTES[15:3];
            meta.flood = hdr.ipv6.payload_len > FRAGMENT_BYTES + PIECE_BYTES;
        }
    }
}

#endif
