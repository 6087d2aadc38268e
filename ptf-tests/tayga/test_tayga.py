"""The translation beside that of tayga 0.9.2, which gets the same packets with the ports already translated."""

import socket
import subprocess
import tempfile
from pathlib import Path

import _setup  # noqa: F401
import test_ipv6 as t
from scapy.layers import inet6 as v6
from scapy.layers.inet import ICMP, IP, TCP, UDP, fragment
from scapy.layers.inet6 import IPv6

from dmuxtest.gateway import CLIENT_SIDE, GATEWAY, ROUTER, ROUTER_SIDE

CONFIGURATION = f"""
tun-device tayga
ipv4-addr 192.0.2.64
ipv6-addr 2001:db8:64::1
prefix 2001:db8:a::64:0:0/96
map {GATEWAY} {t.CLIENT}
map {ROUTER} {t.GROUP}
"""


def with_ports(packet, other):
    packet[1].sport, packet[1].dport = other[1].sport, other[1].dport
    return packet


def comparable(packet):
    """Without the DF and identification of whole IPv4 packets: RFC 7915, 5.1 changed the rule of RFC 6145 for them."""
    if packet[0] >> 4 == 4 and IP(packet).frag == 0 and "MF" not in IP(packet).flags:
        return (packet[:4] + packet[8:10] + packet[12:]).hex()
    return packet.hex()


class HeadersAreEqual(t.Ipv6Test):
    def setUp(self):
        super().setUp()
        configuration = Path(self.enterContext(tempfile.TemporaryDirectory()), "tayga.conf")
        configuration.write_text(CONFIGURATION)
        command = ["tayga", "--config", configuration]
        subprocess.run([*command, "--mktun"], check=True)
        subprocess.run(["ip", "link", "set", "tayga", "addrgenmode", "none", "up"], check=True)
        self.addCleanup(self.enterContext(subprocess.Popen([*command, "--nodetach"])).terminate)
        self.wait_until(lambda: b"state UP" in subprocess.check_output(["ip", "link", "show", "tayga"]))
        self.device = self.enterContext(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM))
        self.device.bind(("tayga", 3))
        self.device.settimeout(10)

    def receive(self):
        packet, (_, _, kind, *_) = self.device.recvfrom(4000)
        return self.receive() if kind == socket.PACKET_OUTGOING else packet

    def compare(self, ours, theirs, count=1, end=None):
        port, to = (CLIENT_SIDE, ROUTER_SIDE) if isinstance(ours, IPv6) else (ROUTER_SIDE, CLIENT_SIDE)
        sent = self.exchange(port, t.into(port, ours)).sent[to]
        self.device.sendto(bytes(theirs), ("tayga", t.ether_type(theirs)))
        results = [frame[14:] for frame in sent], [self.receive() for _ in range(count)]
        self.assertEqual(*(sorted(map(end or comparable, each)) for each in results), repr(ours)[:300])

    def runTest(self):
        for flow in (t.Flow(TCP), t.Flow(UDP)):
            for size in (0, 31, 1200, 1440):
                self.compare(flow.question(size, tc=0x2A), with_ports(flow.question(size, tc=0x2A), flow.at_member()))
                self.compare(flow.answer(size, tos=0x29), with_ports(flow.answer(size, tos=0x29), flow.at_client()))

        both = flow.question(3000), with_ports(flow.question(3000), flow.at_member())
        for pair in zip(*(t.pieces(packet, 0x11223344, 1232, 2464) for packet in both), strict=True):
            self.compare(*pair)
        both = flow.answer(3000, flags=0), with_ports(flow.answer(3000, flags=0), flow.at_client())
        for *pair, count in zip(*(fragment(packet, 1480) for packet in both), (2, 2, 1), strict=True):
            self.compare(*pair, count)

        # Quotes end before their UDP checksum, which a translator need not update (RFC 5508, 4.1).
        def of_icmp(packet):
            return comparable(packet[:22] + packet[24:28]), comparable(packet[28:54])

        def of_icmpv6(packet):
            return (packet[:42] + packet[44:94]).hex()

        quotes = flow.at_client(), with_ports(flow.at_client(), flow.answer())
        # Code 3 is left out, because tayga drops it. RFC 7915, 5.2 translates it like code 0.
        for error in (
            v6.ICMPv6PacketTooBig(mtu=1300),
            v6.ICMPv6TimeExceeded(),
            *v6.ICMPv6DestUnreach(code=[0, 1, 2, 4]),
        ):
            self.compare(*(IPv6(src=t.CLIENT, dst=t.GROUP) / error / bytes(quote) for quote in quotes), end=of_icmp)
        quotes = flow.at_member(), with_ports(flow.at_member(), flow.question())
        for error in (
            ICMP(type=3, code=4, nexthopmtu=1300),
            ICMP(type=11),
            *ICMP(type=3, code=[0, 1, 2, 3, 5, 9, 10, 13]),
        ):
            header = IP(src="203.0.113.250" if error.type == 11 else ROUTER, dst=GATEWAY)
            self.compare(*(header / error / bytes(quote) for quote in quotes), end=of_icmpv6)
