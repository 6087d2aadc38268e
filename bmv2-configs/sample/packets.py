#!/usr/bin/python3
"""A client, a protocol router and an endpoint for the hosts of network.py, which print the headers that they see.

They have only the data plane: the router does not register, and the endpoint leases nothing. So the switch must have
their entries already. docs/reference/formats.md defines the headers.
"""

import argparse
import os
import socket
import struct
import sys
from dataclasses import dataclass
from enum import IntEnum
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

DMUX_PORT = 51700
SERVICE = ("198.51.100.1", DMUX_PORT)
CLIENT_PORT = 5555
PROTOCOL_IPV6 = 41
ANY_PROVIDER = 1
VERSION = 1

ENDPOINT_INTERFACE = "alice-eth0"
GATEWAY_MAC = bytes.fromhex("020000000003")
PROVISIONED_VID = 100
METALINK_PCP = 5
MLI = 1

# Version and kind, flags, protocol, provider.
SHIM = struct.Struct("!BBHI")
SHIM_FLAG_METALINK = 1
# Address, port, index of the service address.
CLIENT_ORIGIN = struct.Struct("!4sHH")
# MLI, gateway.
METALINK_ORIGIN = struct.Struct("!IH2x")
# Destination, source, EtherType.
ETHERNET = struct.Struct("!6s6sH")
# Priority and VLAN id, EtherType.
VLAN_TAG = struct.Struct("!HH")
PCP_SHIFT = 13
VID_MASK = 0xFFF
# Version and flags, then the MLI in the lower 24 bits.
SUBSTRATE = struct.Struct("!I")
SUBSTRATE_VERSION_SHIFT = 28
MLI_MASK = 0xFFFFFF
# Version, length of the payload, next header, hop limit, source, destination.
IPV6 = struct.Struct("!IHBB16s16s")
# Type, code, checksum, identifier, sequence number.
ICMPV6_ECHO = struct.Struct("!BBHHH")
ICMPV6_ECHO_REQUEST = 128

# From linux/if_ether.h and linux/if_packet.h.
ETH_P_ALL = 0x0003
ETH_P_8021Q = 0x8100
ETH_P_802_EX1 = 0x88B5
SOL_PACKET = 263
PACKET_AUXDATA = 8
# Of `struct tpacket_auxdata`, only `tp_vlan_tci`.
AUXDATA = struct.Struct("=16xH2x")

PACKET_BYTES = 1000
MAX_FRAME_BYTES = 2000
REPLY_SECONDS = 2


class Kind(IntEnum):
    DATA = 0
    FORWARD = 1
    RETURN = 2
    DELIVER = 3


@dataclass
class Datagram:
    """The payload of a UDP datagram to or from a gateway."""

    kind: Kind
    flags: int
    protocol: int
    provider: int
    # Empty between a client and a gateway.
    origin: bytes
    packet: bytes

    @staticmethod
    def parse(payload: bytes) -> "Datagram":
        version_and_kind, flags, protocol, provider = SHIM.unpack_from(payload)
        kind = Kind(version_and_kind & 0xF)
        origin_bytes = CLIENT_ORIGIN.size if kind in (Kind.FORWARD, Kind.RETURN) else 0
        rest = payload[SHIM.size :]
        return Datagram(kind, flags, protocol, provider, rest[:origin_bytes], rest[origin_bytes:])

    def emit(self) -> bytes:
        shim = SHIM.pack(VERSION << 4 | self.kind, self.flags, self.protocol, self.provider)
        return shim + self.origin + self.packet

    def __str__(self) -> str:
        parts = [f"shim {self.kind.name.lower()}, protocol {self.protocol}"]
        if self.flags & SHIM_FLAG_METALINK:
            mli, gateway = METALINK_ORIGIN.unpack(self.origin)
            parts.append(f"origin MLI {mli} of gateway {gateway}")
        elif self.origin:
            address, port, _ = CLIENT_ORIGIN.unpack(self.origin)
            parts.append(f"origin {IPv4Address(address)}:{port}")
        return " | ".join([*parts, f"{len(self.packet)} bytes"])


@dataclass(frozen=True)
class Metaframe:
    vid: int
    pcp: int
    mli: int
    packet: bytes

    def emit(self, source_mac: bytes) -> bytes:
        ethernet = ETHERNET.pack(GATEWAY_MAC, source_mac, ETH_P_8021Q)
        tag = VLAN_TAG.pack(self.pcp << PCP_SHIFT | self.vid, ETH_P_802_EX1)
        substrate = SUBSTRATE.pack(VERSION << SUBSTRATE_VERSION_SHIFT | self.mli)
        return ethernet + tag + substrate + self.packet

    def __str__(self) -> str:
        return f"VLAN {self.vid}, priority {self.pcp} | MLI {self.mli} | {len(self.packet)} bytes"


def echo_request() -> bytes:
    """An IPv6 ping. The switch does not read it, but `dmux router --echo` answers only valid packets."""
    source = IPv6Address("2001:db8::2").packed
    destination = IPv6Address("2001:db8::1").packed
    length = PACKET_BYTES - IPV6.size

    # The checksum of RFC 4443 §2.3. All other words of the message are zero.
    total = sum(struct.unpack("!16H", source + destination))
    total += length + socket.IPPROTO_ICMPV6 + (ICMPV6_ECHO_REQUEST << 8)
    checksum = 0xFFFF - total % 0xFFFF

    header = IPV6.pack(6 << 28, length, socket.IPPROTO_ICMPV6, 64, source, destination)
    return header + ICMPV6_ECHO.pack(ICMPV6_ECHO_REQUEST, 0, checksum, 0, 0).ljust(length, b"\0")


def tunnel() -> None:
    """Sends one packet to the service address, as a client does."""
    request = Datagram(Kind.DATA, 0, PROTOCOL_IPV6, ANY_PROVIDER, b"", echo_request())
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("", CLIENT_PORT))
        udp.settimeout(REPLY_SECONDS)
        udp.sendto(request.emit(), SERVICE)
        print(f"sent to  {SERVICE[0]}:{SERVICE[1]} | {request}")

        try:
            reply, (address, port) = udp.recvfrom(MAX_FRAME_BYTES)
        except TimeoutError:
            sys.exit("no reply")
        print(f"got from {address}:{port} | {Datagram.parse(reply)}")


def reflect(log: Path) -> None:
    """Returns each packet unchanged to its origin, in a process that runs until the network stops."""
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(("", DMUX_PORT))
    lines = log.open("w", buffering=1)
    # The prompt comes back only now, so the next command cannot send to a closed port.
    if os.fork() != 0:
        print(f"listening at UDP port {DMUX_PORT}")
        return

    while True:
        payload, (address, port) = udp.recvfrom(MAX_FRAME_BYTES)
        datagram = Datagram.parse(payload)
        print(f"got from {address}:{port} | {datagram}", file=lines)
        datagram.kind = Kind.RETURN
        print(f"sent to  {address}:{port} | {datagram}", file=lines)
        udp.sendto(datagram.emit(), (address, port))


def receive_metaframe(link: socket.socket) -> Metaframe | None:
    """The next metaframe from the gateway, or None if none comes in time."""
    while True:
        try:
            frame, ancillary, _, _ = link.recvmsg(MAX_FRAME_BYTES, socket.CMSG_SPACE(AUXDATA.size))
        except TimeoutError:
            return None
        _, source_mac, ether_type = ETHERNET.unpack_from(frame)
        if source_mac != GATEWAY_MAC or ether_type != ETH_P_802_EX1:
            continue

        # Linux takes the VLAN tag out of a received frame, and reports it beside the frame.
        _, _, auxdata = ancillary[0]
        (tag,) = AUXDATA.unpack(auxdata)
        (substrate,) = SUBSTRATE.unpack_from(frame, ETHERNET.size)
        packet = frame[ETHERNET.size + SUBSTRATE.size :]
        # A controller sends its own messages with other MLIs.
        if substrate & MLI_MASK == MLI:
            return Metaframe(tag & VID_MASK, tag >> PCP_SHIFT, MLI, packet)


def metalink(count: int) -> None:
    """Sends packets through the metalink as fast as possible, and counts the replies."""
    request = Metaframe(PROVISIONED_VID, METALINK_PCP, MLI, echo_request())
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as link:
        link.bind((ENDPOINT_INTERFACE, ETH_P_ALL))
        link.setsockopt(SOL_PACKET, PACKET_AUXDATA, 1)
        link.settimeout(REPLY_SECONDS)
        *_, own_mac = link.getsockname()
        for _ in range(count):
            link.send(request.emit(own_mac))
        print(f"sent {count} of: {request}")

        replies: list[Metaframe] = []
        while len(replies) < count and (reply := receive_metaframe(link)):
            replies.append(reply)
    if not replies:
        sys.exit("no reply")
    print(f"got  {len(replies)} of: {replies[0]}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("tunnel", help="on bob: send a packet to the service address")
    router = commands.add_parser("reflect", help="on r1: return all packets, in the background")
    router.add_argument("--log", type=Path, required=True, help="file for the packets' headers")
    endpoint = commands.add_parser("metalink", help="on alice: send packets through the metalink")
    endpoint.add_argument("--count", type=int, default=1, help="number of packets")
    arguments = parser.parse_args()

    if arguments.command == "tunnel":
        tunnel()
    elif arguments.command == "reflect":
        reflect(arguments.log)
    else:
        metalink(arguments.count)


if __name__ == "__main__":
    main()
