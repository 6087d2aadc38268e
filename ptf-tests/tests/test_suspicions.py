"""Signs that clients get no answers from a router or member."""

import time

from test_group import GROUP, MEMBER, OTHER, PORT, GroupTest, flow_ports, tcp, udp

from dmuxtest import packets as p
from dmuxtest.features import needs_table
from dmuxtest.gateway import ADDRESS, BYTE, CLIENT, CLIENT_SIDE, GATEWAY, ROUTER, ROUTER_SIDE, GatewayTest, into

DIGEST = "suspicion_t"
# Constants of arch/v1model/suspicions.p4.
UNDELIVERABLE = 0xFF
MEMBER_SILENCE_S = 0.08
# Codes of ICMP's "destination unreachable".
PORT_UNREACHABLE, FRAGMENTATION_NEEDED = 3, 4
SYN, ACK, RST_ACK = 0x02, 0x10, 0x14
# A member of no other test, because BMv2 keeps the registers in which they leave theirs unanswered.
ANSWERING = (MEMBER[0], MEMBER[1] + 77)


def suspicion(member, is_error):
    return int.from_bytes(p.ipv4_address(member[0]), "big"), member[1], int(is_error)


def error_about(packet, code=PORT_UNREACHABLE):
    return into(ROUTER_SIDE, p.ipv4(ROUTER, GATEWAY, p.ICMP, p.icmp(3, bytes(4) + packet[:28], code=code)))


@needs_table("group")
class ErrorsAboutPacketsToRouters(GatewayTest):
    def runTest(self):
        key = {"dst": (GATEWAY, ADDRESS), "protocol": (p.ICMP, BYTE), "probe_type": (UNDELIVERABLE, BYTE)}
        self.insert("punt", key, "punt", priority=10, reason=self.punt_reasons["control"])
        for port in (p.DMUX_PORT, p.DMUX_PORT + 1):
            self.assert_punts(ROUTER_SIDE, error_about(udp((GATEWAY, port), MEMBER)), "control")
        self.assert_drops(ROUTER_SIDE, error_about(udp((GATEWAY, p.DMUX_PORT + 2), MEMBER)), "no_service")
        self.assert_drops(
            ROUTER_SIDE, error_about(udp((GATEWAY, p.DMUX_PORT), MEMBER), FRAGMENTATION_NEEDED), "no_service"
        )


class SuspicionsAboutMembers(GroupTest):
    def ask(self, packet, client, **more):
        self.exchange(CLIENT_SIDE, into(CLIENT_SIDE, packet(client, (GROUP, PORT), **more)))
        return GATEWAY, next(flow_ports(client, (GROUP, PORT)))

    def runTest(self):
        self.join(ANSWERING)
        self.lead_to(ANSWERING)
        client = (CLIENT, 5901)
        flow = self.ask(udp, client)
        self.assert_answers(udp, ANSWERING, client, flow[1])
        self.ask_for_digests(DIGEST)
        # An answered member is not suspected after a pause. One without an answer is.
        self.lead_to(OTHER)
        self.ask(udp, (CLIENT, 5902))
        time.sleep(2 * MEMBER_SILENCE_S)
        self.ask(udp, client)
        self.ask(udp, (CLIENT, 5902))
        self.assertNotIn(suspicion(ANSWERING, False), self.digests_until(DIGEST, suspicion(OTHER, False)))
        # The suspicion is repeated, also for new flows.
        time.sleep(2 * MEMBER_SILENCE_S)
        self.ask(udp, (CLIENT, 5904))
        self.digests_until(DIGEST, suspicion(OTHER, False))

        self.exchange(ROUTER_SIDE, error_about(udp(flow, ANSWERING)))
        self.digests_until(DIGEST, suspicion(ANSWERING, True))

        self.lead_to(OTHER, p.TCP)
        flow = self.ask(tcp, (CLIENT, 5903), payload=b"", flags=SYN)
        self.exchange(ROUTER_SIDE, into(ROUTER_SIDE, tcp(OTHER, flow, b"", flags=RST_ACK)))
        self.digests_until(DIGEST, suspicion(OTHER, True))

        # An acknowledgement needs no answer, but a SYN does.
        quiet = (MEMBER[0], MEMBER[1] + 78)
        self.join(quiet)
        self.lead_to(quiet, p.TCP)
        flow = self.ask(tcp, (CLIENT, 5905), payload=b"", flags=SYN)
        self.exchange(ROUTER_SIDE, into(ROUTER_SIDE, tcp(quiet, flow, b"", flags=SYN | ACK)))
        self.ask(tcp, (CLIENT, 5905), payload=b"", flags=ACK)
        time.sleep(2 * MEMBER_SILENCE_S)
        self.ask(tcp, (CLIENT, 5905), payload=b"", flags=ACK)
        self.lead_to(OTHER, p.TCP)
        self.ask(tcp, (CLIENT, 5906), payload=b"", flags=SYN)
        self.assertNotIn(suspicion(quiet, False), self.digests_until(DIGEST, suspicion(OTHER, False)))
