"""Answer: the switch itself answers ARP requests and pings for the gateway's own addresses."""

import struct

from dmuxtest import packets as p
from dmuxtest.access import BROADCAST, FAR, FAR_PORT, LINK, NEAR, NEAR_PORT, PROVISIONED, AccessTest, tagged_frame
from dmuxtest.base_test import CPU_PORT, WAN_PORTS, port_mac
from dmuxtest.gateway import CLIENT, CLIENT_SIDE, GATEWAY, REGISTRATION, ROUTER_SIDE, SERVICE, GatewayTest, into, \
    neighbour_mac, out_of, transit_packet

# The last one has no service, but belongs to the gateway's prefix.
OWN = (GATEWAY, SERVICE, REGISTRATION, "198.51.100.77")
NEIGHBOUR = "10.0.0.254"


def question(port, target, *, sender=NEIGHBOUR, dst=BROADCAST, src=None) -> bytes:
    src = src or neighbour_mac(port)
    return p.ethernet(dst, src, p.ETHER_ARP, p.arp_request(src, sender, target))


def answer(port, target, *, sender=NEIGHBOUR, src=None) -> bytes:
    """The gateway's answer to `question`."""
    src = src or neighbour_mac(port)
    return p.ethernet(src, port_mac(port), p.ETHER_ARP, p.arp(p.ARP_REPLY, port_mac(port), target, src, sender))


def ping(target, data=b"\x12\x34\0\x01" + bytes(range(56)), *, src=CLIENT, damage=0, **ip) -> bytes:
    return p.ipv4(src, target, p.ICMP, p.icmp(p.ECHO_REQUEST, data, damage=damage), **ip)


def pong(target, data=b"\x12\x34\0\x01" + bytes(range(56)), *, dst=CLIENT, ttl=64, **ip) -> bytes:
    return p.ipv4(target, dst, p.ICMP, p.icmp(p.ECHO_REPLY, data), ttl=ttl, **ip)


class ArpForTheGateway(GatewayTest):
    """Broadcast and unicast requests are answered at every port, also without a route."""

    def runTest(self):
        for port in WAN_PORTS:
            for target in OWN:
                for dst in (BROADCAST, port_mac(port)):
                    with self.subTest(port=port, target=target, dst=dst):
                        self.assert_sends(port, question(port, target, dst=dst), port, answer(port, target))


class ArpKeepsItsLength(GatewayTest):
    def runTest(self):
        for padding in (bytes(18), b"\xff" * 300):
            self.assert_sends(CLIENT_SIDE, question(CLIENT_SIDE, GATEWAY) + padding, CLIENT_SIDE,
                              answer(CLIENT_SIDE, GATEWAY) + padding)


class ArpNeedsNoController(GatewayTest):
    """ARP answers use no punt rule and no punt meter, so a flood of requests does not affect those of other neighbours."""

    SENT = 40

    def runTest(self):
        self.delete("punt", {"ether_type": (p.ETHER_ARP, 0xFFFF)}, priority=10)
        self.set_meter("punt_meter", self.punt_reasons["arp"], rate=1, burst=1)
        outcome = self.exchange(CLIENT_SIDE, *[question(CLIENT_SIDE, GATEWAY)] * self.SENT)
        self.assertEqual(outcome.sent[CLIENT_SIDE], [answer(CLIENT_SIDE, GATEWAY)] * self.SENT)
        self.assertEqual((outcome.drops, outcome.punted), ({}, []))
        self.assert_sends(ROUTER_SIDE, question(ROUTER_SIDE, GATEWAY), ROUTER_SIDE, answer(ROUTER_SIDE, GATEWAY))


class ArpProbe(GatewayTest):
    """A host that probes for one of the gateway's addresses (RFC 5227, 2.1.1) learns that it is in use."""

    def runTest(self):
        self.assert_sends(CLIENT_SIDE, question(CLIENT_SIDE, SERVICE, sender="0.0.0.0"), CLIENT_SIDE,
                          answer(CLIENT_SIDE, SERVICE, sender="0.0.0.0"))


class ArpFromAnOwnAddress(GatewayTest):
    """A request from one of the gateway's own addresses is answered to its sender only."""

    def runTest(self):
        self.assert_sends(CLIENT_SIDE, question(CLIENT_SIDE, SERVICE, sender=GATEWAY), CLIENT_SIDE,
                          answer(CLIENT_SIDE, SERVICE, sender=GATEWAY))


class ArpThatIsPunted(GatewayTest):
    """Announcements, replies, requests for other addresses, other protocols than IPv4 on Ethernet, group addresses as senders."""

    def runTest(self):
        port, src = CLIENT_SIDE, neighbour_mac(CLIENT_SIDE)
        request = p.arp_request(src, NEIGHBOUR, GATEWAY)
        packets = [p.arp_request(src, GATEWAY, GATEWAY), p.arp_request(src, "0.0.0.0", "10.0.0.7"),
                   p.arp_request(src, NEIGHBOUR, "8.8.8.8"), p.arp(p.ARP_REPLY, src, NEIGHBOUR, port_mac(port), GATEWAY)]
        for place, value in ((1, 6), (2, 0x86), (4, 8), (5, 6), (7, 3)):
            packets.append(request[:place] + bytes([value]) + request[place + 1:])
        for packet in packets:
            with self.subTest(packet=packet.hex()):
                self.assert_punts(port, p.ethernet(BROADCAST, src, p.ETHER_ARP, packet), "arp")
        for group in (BROADCAST, "01:00:5e:00:00:01"):
            with self.subTest(src=group):
                self.assert_punts(port, question(port, GATEWAY, src=group), "arp")


class ArpThatIsCutShort(GatewayTest):
    def runTest(self):
        whole = question(CLIENT_SIDE, GATEWAY)
        for kept in (15, 21, 22, 41):
            with self.subTest(kept=kept):
                self.assert_drops(CLIENT_SIDE, whole[:kept], "parse_error")


class ArpFromTheController(GatewayTest):
    def runTest(self):
        frame = question(CLIENT_SIDE, GATEWAY)
        self.check(self.exchange_packet_out(frame, submit=1), drops={"unsupported_ethertype": 1})
        self.check(self.exchange_packet_out(frame, submit=2), punted=[self.punt(CPU_PORT, frame, "arp")])


class ArpOnAnAccessLan(AccessTest):
    """Requests for the gateway are answered and not bridged; all others are bridged."""

    def runTest(self):
        for target in OWN:
            for dst in (BROADCAST, port_mac(NEAR_PORT)):
                with self.subTest(target=target, dst=dst):
                    self.assert_sends(NEAR_PORT, question(NEAR_PORT, target, src=NEAR, dst=dst), NEAR_PORT,
                                      answer(NEAR_PORT, target, src=NEAR))
        others = [
            question(NEAR_PORT, "10.1.0.2", src=NEAR),
            question(NEAR_PORT, GATEWAY, src=NEAR, dst=FAR),
            question(NEAR_PORT, GATEWAY, src=NEAR, sender=GATEWAY),
            # Tagged IPv4 frames are bridged as well.
            tagged_frame(BROADCAST, NEAR, 300, p.ETHER_ARP, p.arp_request(NEAR, NEIGHBOUR, GATEWAY)),
            question(NEAR_PORT, GATEWAY, src=NEAR)[:30],
        ]
        for frame in others:
            with self.subTest(frame=frame.hex()):
                self.assert_sends(NEAR_PORT, frame, FAR_PORT, frame)
        with_priority = tagged_frame(BROADCAST, NEAR, 0, p.ETHER_ARP, p.arp_request(NEAR, NEIGHBOUR, GATEWAY))
        self.assert_sends(NEAR_PORT, with_priority, NEAR_PORT, answer(NEAR_PORT, GATEWAY, src=NEAR))
        on_provisioned = tagged_frame(BROADCAST, NEAR, PROVISIONED, p.ETHER_ARP, p.arp_request(NEAR, NEIGHBOUR, GATEWAY))
        self.assert_drops(NEAR_PORT, on_provisioned, "not_for_us")


class WhoAsksOnAnAccessLanIsLearnt(AccessTest):
    # Not used by another test, because a target may report a station only once.
    STATION = "02:00:00:00:03:5a"

    def runTest(self):
        self.ask_for_digests("lan_source_t")
        self.exchange(NEAR_PORT, question(NEAR_PORT, GATEWAY, src=self.STATION))
        self.digests_until("lan_source_t", (LINK, 0, int(self.STATION.replace(":", ""), 16), NEAR_PORT))


class Ping(GatewayTest):
    """The reply goes to the neighbour that sent the request, independent of routes."""

    def runTest(self):
        for port in WAN_PORTS:
            for target in OWN:
                with self.subTest(port=port, target=target):
                    self.assert_sends(port, into(port, ping(target)), port, out_of(port, pong(target)))


class PingOfEveryKind(GatewayTest):
    """The reply has the request's length and header bits. A TTL of 1 is sufficient."""

    def runTest(self):
        for size in (0, 1, 55, 1472):
            data = b"\x12\x34\0\x01" + bytes(n % 251 for n in range(size))
            with self.subTest(size=size):
                self.assert_sends(CLIENT_SIDE, into(CLIENT_SIDE, ping(GATEWAY, data)), CLIENT_SIDE,
                                  out_of(CLIENT_SIDE, pong(GATEWAY, data)))
        for header in ({"tos": 0xB8}, {"fragment_flags": 0, "identification": 0xBEEF}):
            with self.subTest(header=header):
                self.assert_sends(CLIENT_SIDE, into(CLIENT_SIDE, ping(GATEWAY, **header)), CLIENT_SIDE,
                                  out_of(CLIENT_SIDE, pong(GATEWAY, **header)))
        for ttl in (0, 1, 255):
            with self.subTest(ttl=ttl):
                self.assert_sends(CLIENT_SIDE, into(CLIENT_SIDE, ping(GATEWAY, ttl=ttl)), CLIENT_SIDE,
                                  out_of(CLIENT_SIDE, pong(GATEWAY)))
        padding = bytes(14)
        self.assert_sends(CLIENT_SIDE, into(CLIENT_SIDE, ping(GATEWAY, bytes(4)) + padding), CLIENT_SIDE,
                          out_of(CLIENT_SIDE, pong(GATEWAY, bytes(4)) + padding))


class PingChecksums(GatewayTest):
    """Checksums are updated, not recomputed: correct ones stay correct, also with carries, and wrong ones stay wrong."""

    def runTest(self):
        for wanted in (0, 1, 0x07FF, 0xF7FE, 0xF7FF, 0xF800, 0xF801, 0xFFFE):
            # Checksum and identifier complement the first word.
            identifier = p.checksum(struct.pack("!HH", 0x0800, wanted))
            request = into(CLIENT_SIDE, ping(GATEWAY, struct.pack("!HH", identifier, 0)))
            with self.subTest(checksum=hex(wanted)):
                self.assertEqual(request[36:38], struct.pack("!H", wanted))
                (reply,) = self.exchange(CLIENT_SIDE, request).sent[CLIENT_SIDE]
                self.assertEqual((reply[34:36], p.checksum(reply[34:])), (b"\0\0", 0), reply.hex())
        (reply,) = self.exchange(CLIENT_SIDE, into(CLIENT_SIDE, ping(GATEWAY, damage=0x0101))).sent[CLIENT_SIDE]
        self.assertNotEqual(p.checksum(reply[34:]), 0)


class PingThatIsNotAnswered(GatewayTest):
    def runTest(self):
        message = p.icmp(p.ECHO_REQUEST, bytes(60))
        cases = {
            "ip_options": [ping(GATEWAY, options=b"\x01" * 4)],
            "bad_ip_checksum": [ping(GATEWAY, header_checksum=1)],
            "bad_ip_length": [ping(GATEWAY, total_len=1000)],
            "spoofed_source": [ping(GATEWAY, src=src) for src in (GATEWAY, SERVICE, "0.0.0.0", "0.1.2.3")],
            "fragment": [p.ipv4(CLIENT, GATEWAY, p.ICMP, message[:32], fragment_flags=1),
                         p.ipv4(CLIENT, GATEWAY, p.ICMP, message[32:], fragment_flags=0, offset=4)],
            # Other types, and truncated headers.
            "no_service": [p.ipv4(CLIENT, GATEWAY, p.ICMP, p.icmp(kind, bytes(16))) for kind in (0, 3, 13, 17, 255)] +
                          [p.ipv4(CLIENT, GATEWAY, p.ICMP, message[:size]) for size in (0, 1, 4, 7)],
        }
        for reason, packets in cases.items():
            for packet in packets:
                with self.subTest(reason=reason, packet=packet.hex()):
                    self.assert_client_dropped(packet, reason)
        # A reply must not go to a broadcast or multicast address.
        frame = p.ethernet(port_mac(CLIENT_SIDE), BROADCAST, p.ETHER_IPV4, ping(GATEWAY))
        self.assert_drops(CLIENT_SIDE, frame, "no_service")
        self.assert_drops(CLIENT_SIDE, into(CLIENT_SIDE, ping(GATEWAY), dst=BROADCAST), "not_for_us")
        self.check(self.exchange_packet_out(into(1, ping(GATEWAY)), submit=2), drops={"no_service": 1})


class PingsAreRateLimited(GatewayTest):
    """The meter limits replies to forged sources, and does not affect the gateway's other packets."""

    BURST, SENT = 5, 60

    def runTest(self):
        self.set_meter("punt_meter", self.punt_reasons["echo"], rate=1, burst=self.BURST)
        outcome = self.exchange(CLIENT_SIDE, *[into(CLIENT_SIDE, ping(GATEWAY))] * self.SENT)
        answered = len(outcome.sent[CLIENT_SIDE])
        self.assertIn(answered, range(1, self.SENT))
        self.assertEqual({reason: count for reason, (count, _) in outcome.drops.items()}, {"punt_rate": self.SENT - answered})
        self.assertEqual(outcome.punted, [])
        self.assert_sends(CLIENT_SIDE, question(CLIENT_SIDE, GATEWAY), CLIENT_SIDE, answer(CLIENT_SIDE, GATEWAY))


class PingToAnotherHostIsRouted(GatewayTest):
    def runTest(self):
        bodies = [p.icmp(p.ECHO_REQUEST, bytes(size)) for size in (4, 5, 60)] + [p.icmp(p.ECHO_REQUEST, b"")[:n] for n in range(5)]
        for body in bodies:
            with self.subTest(body=body.hex()):
                packets = [p.ipv4(CLIENT, "203.0.113.9", p.ICMP, body, ttl=ttl) for ttl in (64, 63)]
                self.assert_sends(CLIENT_SIDE, into(CLIENT_SIDE, packets[0]), ROUTER_SIDE, out_of(ROUTER_SIDE, packets[1]))


class PingFromAnAccessLan(AccessTest):
    """Pings for the gateway are answered; those between stations are bridged."""

    def runTest(self):
        frame = p.ethernet(port_mac(NEAR_PORT), NEAR, p.ETHER_IPV4, ping(SERVICE))
        self.assert_sends(NEAR_PORT, frame, NEAR_PORT, p.ethernet(NEAR, port_mac(NEAR_PORT), p.ETHER_IPV4, pong(SERVICE)))
        for packet in (ping(GATEWAY), ping(GATEWAY)[:22], transit_packet()):
            frame = p.ethernet(FAR, NEAR, p.ETHER_IPV4, packet)
            self.assert_sends(NEAR_PORT, frame, FAR_PORT, frame)
