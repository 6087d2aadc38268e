#ifndef DMUX_WAY_P4
#define DMUX_WAY_P4

/* Forwarding method from an anycast group to a member. */
enum bit<8> Way {
    /* NAT: addresses and ports are translated. */
    TRANSLATED = 0,
    /* Tunnel to the gateway that the member has joined. */
    PROXY = 1,
    /* Direct server return: tunnelled without changes, because the member has the group's address. */
    DIRECT = 2
}

#endif
