/* Sockets of a metanet's protocol: see docs/guide/sockets.md. Link with -ldmux_metanet.
 *
 * A socket is an ordinary descriptor: use poll, epoll, fcntl (O_NONBLOCK), dup and close on it. It has FD_CLOEXEC.
 * All calls are thread-safe. They return -1 on failure, and set errno and the text of metanet_error().
 * The endpoint is at $DMUX_ENDPOINT, or else at /run/dmux-endpoint/sockets.
 */
#ifndef DMUX_METANET_H
#define DMUX_METANET_H

#include <stddef.h>
#include <sys/types.h>

#ifdef __cplusplus
extern "C" {
#endif

/* Maximum length of a packet. */
#define METANET_MAX_PACKET 1456

struct metanet_address {
    size_t length;           /* bytes in use */
    unsigned char bytes[32]; /* as in the header */
    char text[128];          /* as people write it; terminated */
};

/* Opens a socket of the protocol with this name or number, and returns its descriptor.
 * ENETDOWN: no endpoint runs. EPROTONOSUPPORT: no control daemon has registered the protocol. EACCES, ENOBUFS: a
 * permission is missing, a limit is reached. ETIMEDOUT: the control daemon does not answer. */
int metanet_socket(const char *protocol);

/* Sets the local address; NULL or "" lets the control daemon choose. Stores it in `local`, unless that is NULL.
 * EINVAL, EADDRINUSE, EACCES, ETIMEDOUT. */
int metanet_bind(int socket, const char *address, struct metanet_address *local);

/* Receives only from this address, and binds the socket if it is not bound. `local` and `remote` may be NULL. */
int metanet_connect(int socket, const char *address, struct metanet_address *local, struct metanet_address *remote);

/* Sends a whole packet, with its header.
 * EPERM: the header is invalid, or its source is not the socket's address. EMSGSIZE, EAGAIN.
 * ECONNABORTED: the socket has ended with its control daemon. */
ssize_t metanet_send(int socket, const void *packet, size_t length);

/* Receives a whole packet, truncated to the buffer. EAGAIN, ECONNABORTED; after that, poll reports POLLHUP. */
ssize_t metanet_recv(int socket, void *buffer, size_t size);

/* Reason and remedy of this thread's last failed call. Valid until its next call. */
const char *metanet_error(void);

#ifdef __cplusplus
}
#endif

#endif
