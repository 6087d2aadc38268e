/* v1model: the flow table of anycast groups. Each flow between a client and a member has a cell in registers, which
 * packets write. The controller only clears cells: those of members that have left, and the idlest of a full table.
 *
 *   cell index: number of the gateway's address (4 bits), TCP or UDP (1), port (16) ── address and port identify the flow to the member
 *     flow_client   the client's address and port, the group's port
 *     flow_group    the group's address
 *     flow_ipv6_…   the address of an IPv6 client, whose stand-in is in flow_client
 *     flow_member   the member's address and port, the number of its group
 *     flow_until    UDP: unanswered packets, TCP: second chance (8 bits); state (8), expiry time (24); 0: unused
 *
 *   state:  closing (TCP) │ half-open │ number of the copy (2) │ ended │ TCP: reset │ member's FIN │ client's FIN
 *                                                                      │ UDP: talks
 *
 * The cell is in one of two sets of 8 adjacent cells, which a hash of the flow's addresses and ports selects. A new flow
 * takes the first free cell. If there is none, it replaces the oldest flow that has ended: a TCP connection after both
 * FINs or a reset, or a UDP flow that has an answer to each packet, as DNS has. If there is none either, it replaces the
 * oldest half-open flow, whose only packet may have a forged source. All other flows keep their cells until they expire,
 * and the new flow is dropped.
 *
 * A replaced flow's late answer must not reach the new client. So ended flows keep their cells for a short time, and a
 * half-open UDP flow is only replaced by one to another member, from which the gateway drops that answer. After an
 * unanswered UDP flow has expired, its cell is the last choice for a flow to the same member for LATE_ANSWERS.
 *
 * A flow keeps its member while that is in its group. If the member has joined at another gateway, the cell contains that
 * gateway's address instead, and no port is needed. A packet's accesses to a cell are atomic.
 *
 * A connection that was never established, or that its client has closed, has nothing to lose. So its next SYN selects a
 * member again, and does not wait for one that has died.
 *
 * The clock wraps around every 203 days. Long before that, a packet of the controller sweeps each set of expired flows.
 *
 * Later fragments use the flow of their datagram's first one (fragments.p4), and neither begin nor change a flow.
 */

#ifndef DMUX_V1MODEL_FLOWS_P4
#define DMUX_V1MODEL_FLOWS_P4

/* Number of flow cells: one for each port, of UDP and of TCP. The controller multiplies it for a gateway with several flow
 * addresses. A cell takes 32 bytes in the embedded switch, and 460 in BMv2. */
#define FLOW_CELLS 131072

/* The 8 cells of a set are its slots. BMv2 has no loops, so the step for one slot is repeated 8 times. */
const bit<8> SLOTS = 8;
const bit<8> NO_SLOT = SLOTS;

/* Lower ports are for services, and some networks drop all other packets with such a source port. */
const bit<16> FIRST_FLOW_PORT = 1024;

/* A stream renews its lifetime only when that gains this many ticks. All its other packets leave the cell unchanged, so the
 * embedded switch can forward them in the kernel. FLOW_UDP and FLOW_TCP include the margin. */
const bit<24> RENEWAL_STEP = 14;

/* Lifetime of a flow without packets, in ticks of 2^20 µs. It is short after a single packet without an answer, whose
 * source may be forged. */
const bit<24> FLOW_NEW = 30;
/* UDP: the minimum of RFC 4787 (REQ-5), 2 minutes, after a few packets, and its recommendation after more. */
const bit<24> FLOW_ASKED = 115;
const bit<24> FLOW_UDP = 286 + RENEWAL_STEP;
/* RFC 5382, REQ-5: 2 hours and 4 minutes, or 4 minutes for a connection that is closing. */
const bit<24> FLOW_TCP = 7096 + RENEWAL_STEP;
const bit<24> FLOW_CLOSING = 229;
/* Minimum age of a flow that is replaced: an ended one, for duplicates of its last packets, and a half-open one. */
const bit<24> UDP_ENDED_AGE = 1;
const bit<24> TCP_ENDED_AGE = 4;
const bit<24> HALF_OPEN_AGE = 5;
/* Time since the expiry of a UDP flow in which the member may still send to its client, as a remaining lifetime below zero:
 * 256 ticks, 4 1/2 minutes. */
const bit<24> LATE_ANSWERS = 0xFFFF00;
/* Time since the expiry, in the same form, after which a sweep clears a cell: 19 hours. */
const bit<24> SWEPT = 0xFF0000;

/* States in flow_until. */
const bit<40> SECOND_CHANCE = 0x100000000;
const bit<40> CLIENT_FIN = 0x01000000;
const bit<40> BOTH_FINS = 0x03000000;
const bit<40> HALF_OPEN = 0x40000000;
const bit<40> ENDED = 0x08000000;
/* UDP: the member has sent more packets than the client, or far fewer, so the flow is not a series of questions and
 * answers. */
const bit<40> TALKS = 0x04000000;
/* Number of unanswered packets beyond which a UDP flow is no series of questions and answers. */
const bit<8> MAX_UNANSWERED = 255;
/* Number of unanswered packets from which it lasts as long as a stream. */
const bit<8> STREAM = 4;
/* The rank of a cell that is not replaced. */
const bit<24> IN_USE = 0xFFFFFF;
/* Added to the rank of half-open flows. */
const bit<24> AFTER_ENDED = 0x800000;
/* No member's address and port. */
const bit<48> NO_MEMBER = 0xFFFFFFFFFFFF;

/* All ones if the condition holds, else 0. A conditional expression would need a variable for each slot, and every
 * packet pays for variables. */
bit<24> ones_if(in bool condition) {
    return 24w0 - (23w0 ++ (bit<1>)condition);
}

/* The index of a set's first cell, from 17 bits of a hash: 4 for the address, 13 for the port. */
control FlowSet(in bit<17> number, in bit<4> addresses, in bit<1> is_tcp, out bit<32> set) {
    bit<16> port;

    apply {
        port = number[12:0] ++ 3w0;
        if (port < FIRST_FLOW_PORT) {
            port = port | 0x8000;
        }
        /* These ports include dmux's own. */
        if (port == DMUX_PORT & 0xfff8) {
            port = port + 8;
        }
        set = 11w0 ++ (number[16:13] & addresses) ++ is_tcp ++ port;
    }
}

control Flows(inout headers_t hdr, inout metadata_t meta) {
    FlowSet() first_set;
    FlowSet() second_set;
    SelectMember() select_member;
    WatchMember() watch_member;
    ReturnToGateway() return_to_gateway;

    @name(".flow_client")
    @id(REGISTER_FLOW_CLIENT)
    register<bit<64>, bit<32>>(FLOW_CELLS) flow_client;
    @name(".flow_group")
    @id(REGISTER_FLOW_GROUP)
    register<bit<32>, bit<32>>(FLOW_CELLS) flow_group;
    @name(".flow_member")
    @id(REGISTER_FLOW_MEMBER)
    register<bit<64>, bit<32>>(FLOW_CELLS) flow_member;
    @name(".flow_until")
    @id(REGISTER_FLOW_UNTIL)
    register<bit<40>, bit<32>>(FLOW_CELLS) flow_until;
    @name(".flow_ipv6_high") @id(REGISTER_FLOW_IPV6_HIGH)
    register<bit<64>, bit<32>>(FLOW_CELLS) flow_ipv6_high;
    @name(".flow_ipv6_low") @id(REGISTER_FLOW_IPV6_LOW)
    register<bit<64>, bit<32>>(FLOW_CELLS) flow_ipv6_low;

    @name(".member_counter")
    @id(COUNTER_MEMBER)
    DIRECT_COUNTER(member_counter);

    bit<24> now;
    bit<1> is_tcp;
    bit<32> hashed;
    bit<32> first;
    bit<32> second;
    bit<32> set;
    /* Number of the cell in its set. */
    bit<8> slot;
    bit<32> cell;
    bit<32> address;
    bit<64> client;
    /* Number of the copy if packets are copied to several members, from 0. */
    bit<2> copy;
    bit<40> until;
    /* The value of `until` before this packet. */
    bit<40> former;
    /* Remaining lifetime; more than FLOW_TCP if the flow has expired. */
    bit<24> left;
    /* Ended flows with a shorter remaining lifetime may be replaced. */
    bit<24> replaceable;
    /* The rank of a cell, and below it (8 bits) its number in both sets; and the lowest one. */
    bit<32> rank;
    bit<32> best;
    /* What is added to the slots of a set in that number: 0 for the first set, SLOTS for the second. */
    bit<8> first_slot;
    bit<8> unanswered;
    bit<1> talks;
    bit<1> reset;
    bit<2> fins;
    bit<1> half_open;
    bit<1> ended;
    bit<1> closing;
    bool from_client;
    bit<64> to;
    /* The member of a new UDP flow. */
    bit<48> chosen;
    /* All ones if a cell belongs to it. */
    bit<24> same_member;
    bool known;
    bool there;
    bool keep;
    bool begins;
    /* The flow is known, but this packet may give it to another member. */
    bool may_move;
    /* The packet goes back to the gateway that has tried this one. */
    bool returns;
    /* All possible cells are in use. This only matters to the gateway that translates addresses. */
    bool full;

    /* The client, the group's address and the state in each slot. */
#define SLOT_VARIABLES(N) bit<64> client##N; bit<32> group##N; bit<40> until##N;
    SLOT_VARIABLES(0) SLOT_VARIABLES(1) SLOT_VARIABLES(2) SLOT_VARIABLES(3)
    SLOT_VARIABLES(4) SLOT_VARIABLES(5) SLOT_VARIABLES(6) SLOT_VARIABLES(7)

#define READ_SLOT(N) cell = set + N; flow_client.read(client##N, cell); flow_group.read(group##N, cell); flow_until.read(until##N, cell);
#define HAS_FLOW(N) (client##N == client && group##N == hdr.ipv4.dst && until##N[29:28] == copy)

    /* Finds the flow's cell in a set. It reads all slots before it compares any, and so needs macros: with an action for one
     * slot, new flows take a third longer. */
    @hidden
    action find() {
        READ_SLOT(0) READ_SLOT(1) READ_SLOT(2) READ_SLOT(3)
        READ_SLOT(4) READ_SLOT(5) READ_SLOT(6) READ_SLOT(7)
        slot = HAS_FLOW(0) ? 8w0 : (HAS_FLOW(1) ? 8w1 : (HAS_FLOW(2) ? 8w2 : (HAS_FLOW(3) ? 8w3 :
              (HAS_FLOW(4) ? 8w4 : (HAS_FLOW(5) ? 8w5 : (HAS_FLOW(6) ? 8w6 : (HAS_FLOW(7) ? 8w7 : NO_SLOT)))))));
        cell = set + (bit<32>)slot;
    }

    /* Lowers `best` to the rank of slot n. An unused or expired cell has the lowest rank (0), then the oldest ended flow,
     * then the oldest half-open one. Last comes an expired UDP flow whose member is the chosen one, and may still answer.
     * `same_member` keeps such late answers from the new client; TCP detects them itself. */
    @hidden
    action rank_slot(in bit<8> n) {
        cell = set + (bit<32>)n;
        flow_until.read(until, cell);
        flow_member.read(to, cell);
        left = until[23:0] - now;
        same_member = ones_if(to[63:16] == chosen);

        /* Each of these is IN_USE, all ones, unless the cell is of its kind. */
        bit<24> as_free = ones_if(until != 0 && left <= FLOW_TCP);
        bit<24> as_ended = (left + 1) | ones_if(until & ENDED == 0 || left >= replaceable);
        bit<24> as_half_open = left | AFTER_ENDED | same_member | ones_if(until & HALF_OPEN == 0 || left > FLOW_NEW - HALF_OPEN_AGE);
        /* 0, unless the cell is free, but the chosen member may still answer its last client. */
        bit<24> as_expired = left & same_member & ones_if(until & ENDED == 0 && left >= LATE_ANSWERS);

        rank = ((as_ended & as_half_open & as_free) | as_expired) ++ (first_slot + n);
        /* The minimum, by a saturating subtraction: the compiler copies an expression to each use of its variable, and this
         * form uses `rank` once. */
        best = best - (best |-| rank);
    }

    /* Finds the lowest rank in a set. */
    @hidden
    action find_free() {
        rank_slot(0); rank_slot(1); rank_slot(2); rank_slot(3);
        rank_slot(4); rank_slot(5); rank_slot(6); rank_slot(7);
    }

    /* Clears slot n if its flow has expired long ago. */
    @hidden
    action sweep_slot(in bit<8> n) {
        cell = set + (bit<32>)n;
        flow_until.read(until, cell);
        left = until[23:0] - now;
        bool is_kept = left <= FLOW_TCP + 1 || left >= SWEPT;
        flow_until.write(cell, until & (40w0 - (39w0 ++ (bit<1>)is_kept)));
    }

    @hidden
    action sweep() {
        sweep_slot(0); sweep_slot(1); sweep_slot(2); sweep_slot(3);
        sweep_slot(4); sweep_slot(5); sweep_slot(6); sweep_slot(7);
    }

    @brief("Confirms a member that gets its flows by translation.")
    @name(".known_member")
    @id(ACTION_KNOWN_MEMBER)
    action known_member() {
        there = true;
        meta.arch.way = Way.TRANSLATED;
        member_counter.count();
    }

    @brief("Confirms another gateway that has members.")
    @name(".known_proxy")
    @id(ACTION_KNOWN_PROXY)
    action known_proxy() {
        there = true;
        meta.arch.way = Way.PROXY;
        member_counter.count();
    }

    @brief("Confirms a member that gets its flows in a tunnel, and answers directly.")
    @name(".known_direct")
    @id(ACTION_KNOWN_DIRECT)
    action known_direct() {
        there = true;
        meta.arch.way = Way.DIRECT;
        member_counter.count();
    }

    /* A miss means that the member has left the group, and its flows get another one. */
    @brief("The members of each group, and the gateways that have further ones. Counts the clients' packets to them.")
    @name(".member")
    @id(TABLE_MEMBER)
    table member {
        key = {
            meta.dst : exact @name("dst") @format(IPV4_ADDRESS);
            meta.new_dst_port : exact @name("dst_port");
            meta.arch.group : exact @name("group");
        }
        actions = { known_member; known_proxy; known_direct; @defaultonly NoAction; }
        const default_action = NoAction();
        counters = member_counter;
        size = MEMBER_SIZE;
    }

    apply {
        now = meta.t_in[43:20];
        is_tcp = 0;
        keep = false;
        full = false;
        copy = 0;
        until = 0;
        to = 0;
        known = false;
        from_client = meta.path == Path.GROUP;
        if (meta.protocol == IP_PROTOCOL_TCP) {
            is_tcp = 1;
        }
        address = hdr.ipv4.src;
        if (hdr.quoted.isValid()) {
            address = hdr.quoted.dst;
        }
        begins = hdr.tcp.isValid() && hdr.tcp.flags & (TCP_SYN | TCP_ACK) == TCP_SYN;
        if (from_client) {
            returns = false;
            client = address ++ meta.src_port ++ meta.dst_port;
            if (meta.arch.copy != 0) {
                copy = meta.arch.copy[1:0] - 1;
            }
            hash(hashed, HashAlgorithm.crc32, 64w0, { address, hdr.ipv4.dst, meta.src_port, meta.dst_port }, 64w4294967296);
            first_set.apply(hashed[16:0], meta.arch.flow_number, is_tcp, first);
            set = first;
            /* Usually the flow has the first cell. */
            cell = set;
            slot = 0;
            flow_client.read(client0, cell);
            flow_group.read(group0, cell);
            flow_until.read(until0, cell);
            if (!HAS_FLOW(0)) {
                find();
            }
            if (slot == NO_SLOT) {
                second_set.apply(hashed[31:15], meta.arch.flow_number, is_tcp, set);
                find();
            }
            if (slot != NO_SLOT) {
                flow_until.read(until, cell);
                left = until[23:0] - now;
                known = until != 0 && left <= FLOW_TCP;
                /* A client that uses its port again after the end of a connection begins a new flow in the same cell. It may
                 * have sent its SYN to another gateway. */
                if (until & ENDED != 0 && (begins || (until & BOTH_FINS == BOTH_FINS && left < FLOW_CLOSING - TCP_ENDED_AGE))) {
                    known = false;
                }
                known = known || hdr.quoted.isValid();
                flow_member.read(to, cell);
            } else if (hdr.quoted.isValid()) {
                meta.drop_reason = DropReason.UNKNOWN_FLOW;
                if (!meta.arch.from_proxy) {
                    /* The error is about an answer that another gateway has sent, so that gateway may have the flow. */
                    meta.punt_reason = PuntReason.TOO_BIG;
                }
            }
            if (meta.arch.mark != 0) {
                /* A returned segment is that of a client here. Earlier ones may have moved the cell on. */
                meta.arch.from_proxy = meta.arch.mark & MARK_TRY != 0;
                if (meta.arch.mark == MARK_QUERY || (known && to[63:32] == meta.arch.peer && until & SECOND_CHANCE != 0)) {
                    known = false;
                }
            }
            if (known && meta.arch.ipv6.enters) {
                /* Another client may have the same stand-in and port. */
                flow_ipv6_high.read(client0, cell);
                flow_ipv6_low.read(client1, cell);
                if (client0 != meta.arch.ipv6.client_high || client1 != meta.arch.ipv6.client_low) {
                    meta.drop_reason = DropReason.FLOWS_FULL;
                }
            }
            may_move = known && begins && !hdr.quoted.isValid() && until & (HALF_OPEN | CLIENT_FIN) != 0;
            if (known && !may_move) {
                meta.dst = to[63:32];
                meta.new_dst_port = to[31:16];
                meta.arch.group = to[15:0];
            } else if (hdr.ipv4.fragment_offset != 0) {
                /* The first fragment was dropped. */
                meta.drop_reason = DropReason.FRAGMENT;
            } else if (meta.arch.mark & MARK_TRY != 0 && meta.arch.mark != MARK_QUERY) {
                returns = true;
            } else if (meta.drop_reason == DropReason.NONE) {
                select_member.apply(hdr, meta);
                known = may_move && to == meta.dst ++ meta.new_dst_port ++ meta.arch.group;
                if (!known) {
                    until = 0;
                }
                if (meta.arch.mark == MARK_QUERY) {
                    returns = meta.drop_reason == DropReason.NONE && meta.arch.way != Way.PROXY;
                    if (!returns) {
                        meta.drop_reason = DropReason.NO_SERVICE;
                    }
                } else if (slot == NO_SLOT) {
                    replaceable = FLOW_ASKED - UDP_ENDED_AGE + 1;
                    if (is_tcp == 1) {
                        replaceable = FLOW_CLOSING - TCP_ENDED_AGE + 1;
                    }
                    chosen = NO_MEMBER;
                    if (is_tcp == 0) {
                        chosen = meta.dst ++ meta.new_dst_port;
                    }
                    best = IN_USE ++ NO_SLOT;
                    second = set;
                    set = first;
                    first_slot = 0;
                    find_free();
                    if (best[31:8] != 0) {
                        set = second;
                        first_slot = SLOTS;
                        find_free();
                    }
                    until = 0;
                    full = best[31:8] == IN_USE;
                    set = first;
                    if (best[3:3] == 1) {
                        set = second;
                    }
                    cell = set + (29w0 ++ best[2:0]);
                }
            }
            if (meta.drop_reason == DropReason.NONE && !returns) {
                there = false;
                member.apply();
                if (known && (!there || (begins && meta.arch.from_proxy && meta.arch.way == Way.PROXY))) {
                    if (hdr.quoted.isValid()) {
                        meta.drop_reason = DropReason.UNKNOWN_FLOW;
                    } else if (hdr.ipv4.fragment_offset != 0) {
                        meta.drop_reason = DropReason.FRAGMENT;
                    } else {
                        /* The member has left, or the client has moved to another gateway. The packet starts a new flow, and
                         * later ones of the member are refused. */
                        meta.arch.way = Way.TRANSLATED;
                        flow_until.write(cell, 0);
                        meta.path = Path.LAN;
                        meta.arch.again = true;
                        resubmit_preserving_field_list(FIELDS_AGAIN);
                    }
                } else if (!hdr.quoted.isValid() && hdr.ipv4.fragment_offset == 0) {
                    if (!known && !full) {
                        flow_client.write(cell, client);
                        flow_group.write(cell, hdr.ipv4.dst);
                        flow_member.write(cell, meta.dst ++ meta.new_dst_port ++ meta.arch.group);
                        if (meta.arch.ipv6.enters) {
                            flow_ipv6_high.write(cell, meta.arch.ipv6.client_high);
                            flow_ipv6_low.write(cell, meta.arch.ipv6.client_low);
                        }
                    }
                    /* A SYN neither extends nor ends an existing flow, unless the client has sent a FIN. */
                    keep = !full && !(begins && known && until & CLIENT_FIN == 0);
                }
                meta.new_src_port = cell[15:0];
                if (meta.arch.way == Way.TRANSLATED) {
                    meta.new_src = meta.arch.flow_addr | (28w0 ++ cell[20:17]);
                    if (full) {
                        meta.drop_reason = DropReason.FLOWS_FULL;
                    }
                } else {
                    meta.growth = GROWTH_PROXY;
                    if (meta.arch.from_proxy && meta.arch.way == Way.PROXY) {
                        /* The flow's member is not here, and the packet must not go to a third gateway. */
                        keep = false;
                        returns = meta.arch.mark & MARK_TRY != 0;
                        if (!returns) {
                            meta.drop_reason = DropReason.NO_SERVICE;
                        }
                    } else if (until & SECOND_CHANCE != 0 && is_mid_connection(hdr)) {
                        meta.arch.new_mark = meta.arch.mark + 1;
                    }
                }
            }
            if (returns) {
                return_to_gateway.apply(meta);
            }
        } else if (meta.role == ROLE_CPU) {
            set = 11w0 ++ meta.arch.flow_number ++ is_tcp ++ meta.dst_port[15:3] ++ 3w0;
            sweep();
            meta.punt_reason = PuntReason.CONTROL;
        } else {
            /* From the member, or an error about a packet that the gateway has sent to it. */
            cell = 11w0 ++ meta.arch.flow_number ++ is_tcp ++ meta.dst_port;
            flow_until.read(until, cell);
            flow_member.read(to, cell);
            flow_client.read(client, cell);
            /* An expired cell may have had another client since: a switch that has crashed restores an earlier state. So only
             * the late answers that rank_slot protects pass, and a stream that the member sends by UDP. */
            left = until[23:0] - now;
            if (left > FLOW_TCP && (is_tcp == 1 || until & ENDED != 0 || (until & TALKS == 0 && left < LATE_ANSWERS))) {
                until = 0;
            }
            /* In a range of ports, the member answers from the one that the client has used. */
            if (until == 0 || to[63:32] != address || (meta.src_port != to[31:16] && meta.src_port != client[15:0])) {
                meta.drop_reason = DropReason.UNKNOWN_FLOW;
            } else {
                flow_group.read(meta.new_src, cell);
                meta.path = Path.GROUP;
                meta.dst = client[63:32];
                meta.new_dst_port = client[31:16];
                meta.new_src_port = client[15:0];
                known = true;
                copy = until[29:28];
                if (meta.dst[31:27] == STAND_INS) {
                    flow_ipv6_high.read(meta.arch.ipv6.client_high, cell);
                    flow_ipv6_low.read(meta.arch.ipv6.client_low, cell);
                }
                /* Members also answer packets with forged sources. So they extend a flow only with the end of a connection
                 * and, by UDP, with answers to questions. */
                if (hdr.tcp.isValid()) {
                    keep = hdr.tcp.flags & TCP_FIN_OR_RST != 0;
                } else {
                    keep = hdr.udp.isValid() && until & TALKS == 0;
                }
            }
        }
        /* One call: p4c makes a list for each `digest`, and BMv2 acknowledges only one list of a name. */
        if ((from_client && keep && meta.arch.way != Way.PROXY) || (!from_client && known)) {
            watch_member.apply(hdr, meta, from_client ? meta.dst ++ meta.new_dst_port : address ++ meta.src_port, from_client,
                               is_undeliverable(hdr) || (hdr.tcp.isValid() && hdr.tcp.flags & TCP_RST != 0 && until & HALF_OPEN != 0));
        }
        if (from_client && meta.arch.group_port != meta.dst_port) {
            meta.new_dst_port = meta.dst_port;
        }

        if (keep) {
            former = until;
            closing = 0;
            ended = 0;
            half_open = 0;
            if (hdr.tcp.isValid()) {
                fins = until[25:24];
                /* A client that uses its port again opens a new connection. */
                if (begins) {
                    fins = 0;
                }
                /* The connection goes on after a late or forged reset. */
                reset = 0;
                if (hdr.tcp.flags & TCP_RST != 0) {
                    reset = 1;
                } else if (!from_client) {
                    reset = until[26:26];
                }
                if (hdr.tcp.flags & TCP_FIN != 0) {
                    if (from_client) {
                        fins = fins | 1;
                    } else {
                        fins = fins | 2;
                    }
                }
                left = FLOW_TCP;
                if (reset == 1 || fins != 0) {
                    closing = 1;
                    left = FLOW_CLOSING;
                }
                /* Answers of members at other gateways do not pass this one. */
                if (reset == 1 || fins == 3 || (fins != 0 && meta.arch.way != Way.TRANSLATED)) {
                    ended = 1;
                }
                until = 7w0 ++ meta.arch.new_mark[0:0] ++ 5w0 ++ reset ++ fins ++ 24w0;
            } else {
                unanswered = until[39:32];
                talks = until[26:26];
                left = FLOW_ASKED;
                if (from_client) {
                    if (unanswered == MAX_UNANSWERED) {
                        talks = 1;
                    } else {
                        unanswered = unanswered + 1;
                    }
                    if (talks == 1 || unanswered >= STREAM) {
                        left = FLOW_UDP;
                    }
                } else if (unanswered == 0) {
                    talks = 1;
                } else {
                    unanswered = unanswered - 1;
                }
                if (talks == 0 && (unanswered == 0 || meta.arch.way != Way.TRANSLATED)) {
                    ended = 1;
                }
                until = unanswered ++ 5w0 ++ talks ++ 26w0;
            }
            if (!known) {
                half_open = 1;
                left = FLOW_NEW;
            }
            until = until | (8w0 ++ closing ++ half_open ++ copy ++ ended ++ 27w0);
            /* Only a stream whose state is the same, and whose lifetime is nearly whole, leaves the cell as it is. */
            if (left < FLOW_UDP || until[39:24] != former[39:24] || now + left - former[23:0] >= RENEWAL_STEP) {
                flow_until.write(cell, until | (16w0 ++ (now + left)));
            }
        }
    }
}

#endif
