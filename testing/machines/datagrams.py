"""Numbered datagrams of one flow to an echo server, in bursts that a switch can coalesce in part."""

import socket
import sys

BURSTS = 20
LENGTHS = [1200, 1200, 1200, 1200, 300, 80] * 5
TIMEOUT = 20


def serve(own: socket.socket, address: tuple[str, int]) -> None:
    own.bind(address)
    while True:
        own.sendto(*own.recvfrom(max(LENGTHS)))


def check(own: socket.socket, address: tuple[str, int]) -> None:
    own.connect(address)
    own.settimeout(TIMEOUT)
    for _ in range(BURSTS):
        for number, length in enumerate(LENGTHS):
            own.send(bytes([number]) * length)
        numbers = [own.recv(1)[0] for _ in LENGTHS]
        if numbers != list(range(len(LENGTHS))):
            sys.exit(f"out of order: {numbers}")


if __name__ == "__main__":
    _, role, host, port = sys.argv
    {"serve": serve, "check": check}[role](socket.socket(type=socket.SOCK_DGRAM), (host, int(port)))
