"""Segments of unknown connections try the other gateways; queries of controllers; sweeps of expired flows."""

import test_group as g

from dmuxtest import packets as p
from dmuxtest.gateway import CLIENT, CLIENT_SIDE, GATEWAY, ROUTER_SIDE, into, out_of

WEB = (g.GROUP, g.PORT)
FIRST, SECOND = g.PEER, "203.0.113.3"
SYN = 0x02
QUERY, ANSWER = 0x81, 0x82
CHECK_PORT = p.DMUX_PORT + 1
AS_RECEIVED = 2


def arriving(packet, gateway=None, mark=0):
    if gateway is None:
        return CLIENT_SIDE, into(CLIENT_SIDE, packet)
    # Segmentation offload counts in the lower byte.
    return ROUTER_SIDE, into(ROUTER_SIDE, g.tunnelled(gateway, GATEWAY, packet, identification=mark << 8 | 7))


class SecondChanceTest(g.FlowTableTest):
    def setUp(self):
        super().setUp()
        for after, gateway in (("0.0.0.0", FIRST), (FIRST, SECOND)):
            self.insert("proxy_source", {"src": gateway, "dst": GATEWAY}, "accept_proxied")
            self.join((gateway, g.NUMBER), "known_proxy")
            key = {"dst": g.GROUP, "dst_port": g.PORT, "after": after}
            self.insert("second_chance", key, "try_gateway", dst=gateway, number=g.NUMBER)

    def assert_tunnelled(self, packet, source, gateway, mark):
        expected = g.tunnelled(GATEWAY, gateway, packet, identification=mark << 8, ttl=63)
        self.assert_sends(*arriving(packet, *source), ROUTER_SIDE, out_of(ROUTER_SIDE, expected))

    def assert_translated(self, client, source=(), packet=g.tcp, **more):
        expected = packet((GATEWAY, next(g.flow_ports(client, WEB))), g.MEMBER, ttl=63, **more)
        self.assert_sends(*arriving(packet(client, WEB, **more), *source), ROUTER_SIDE, out_of(ROUTER_SIDE, expected))


class GatewaysAreTriedInTurn(SecondChanceTest):
    def runTest(self):
        client = (CLIENT, 6001)
        segment = g.tcp(client, WEB)
        for _ in range(2):
            self.assert_tunnelled(segment, (), FIRST, 1)
        for _ in range(2):
            self.assert_tunnelled(segment, (FIRST, 2), SECOND, 3)
        self.assert_tunnelled(segment, (), SECOND, 1)
        self.assert_translated(client, (SECOND, 4))
        self.assert_translated(client)
        self.assert_translated(client, (FIRST, 2))


class OnlyTheMiddleOfAConnectionIsTried(SecondChanceTest):
    def runTest(self):
        self.assert_translated((CLIENT, 6002), flags=SYN)
        self.assert_translated((CLIENT, 6002))
        self.assert_translated((CLIENT, 6003), packet=g.udp)
        self.assert_translated((CLIENT, 6004), (FIRST, 0))
        self.assert_translated((CLIENT, 6005), (FIRST, 1), flags=SYN)
        self.assert_translated((CLIENT, 6006), (FIRST, 17))


class OnlyTheGatewayOfTheMemberKeepsASegment(SecondChanceTest):
    def runTest(self):
        client = (CLIENT, 6007)
        segment = g.tcp(client, WEB)
        for _ in range(2):
            self.assert_tunnelled(segment, (SECOND, 3), SECOND, 4)
        self.assert_tunnelled(segment, (), FIRST, 1)
        self.assert_tunnelled(segment, (FIRST, 1), FIRST, 2)
        self.assert_tunnelled(segment, (SECOND, 1), SECOND, 2)
        # The client uses its port again, at another gateway.
        self.assert_translated(client, (SECOND, 0), flags=SYN)
        self.assert_translated(client, (SECOND, 1))
        self.leave(g.MEMBER)
        self.assert_tunnelled(segment, (SECOND, 1), SECOND, 2)


class QueriesAreReturnedIfAMemberIsHere(SecondChanceTest):
    def runTest(self):
        ends = ((FIRST, CHECK_PORT), WEB)
        for protocol, query in ((p.UDP, g.udp(*ends)), (p.TCP, g.tcp(*ends, flags=SYN))):
            self.assert_tunnelled(query, (FIRST, QUERY), FIRST, ANSWER)
            self.assert_punts(*arriving(query, FIRST, ANSWER), "control")
            self.assert_drops(*arriving(query, "203.0.113.99", QUERY), "no_service")
            key = {"dst": g.GROUP, "protocol": protocol, "dst_port": g.PORT, "bucket": 0}
            self.modify("group_bucket", key, "to_proxy", dst=SECOND, number=g.NUMBER)
            self.assert_drops(*arriving(query, FIRST, QUERY), "no_service")


class ReturnsAreLimited(SecondChanceTest):
    def runTest(self):
        self.require_registers()
        segment = g.tcp((CLIENT, 6008), WEB)
        self.assert_tunnelled(segment, (FIRST, 1), FIRST, 2)

        def is_dropped_at_the_limit():
            self.set_register("returned", 0, self.register("returned", 0) & ~0xFFFF | 20_000)
            return "unknown_flow" in self.exchange(*arriving(segment, FIRST, 1)).drops

        self.wait_until(is_dropped_at_the_limit)
        self.wait_until(lambda: not self.exchange(*arriving(segment, FIRST, 1)).drops)


def sweep_of(port):
    return into(CLIENT_SIDE, g.udp((GATEWAY, CHECK_PORT), (GATEWAY, port + g.SET - 1)))


class ASweepKeepsANewFlow(g.FlowTableTest):
    def runTest(self):
        client = (CLIENT, 6009)
        port = next(g.flow_ports(client, WEB))
        self.assert_reaches(g.udp, client, g.MEMBER, port)
        self.assertEqual(self.exchange_packet_out(sweep_of(port), submit=AS_RECEIVED).drops, {})
        self.assert_answers(g.udp, g.MEMBER, client, port)


class ASweepClearsOnlyOldFlows(g.FlowTableTest):
    def runTest(self):
        self.require_registers()
        client, port = self.unused(self.CLIENTS)
        self.assert_reaches(g.udp, client, g.MEMBER, port)

        # 190 days, one day and five minutes after the expiry, and before it.
        cases = ((-15_600_000, False), (-83_000, False), (-300, True), (7110, True))
        for left, stays in cases:
            self.set_left(left, port)
            self.exchange_packet_out(sweep_of(port), submit=AS_RECEIVED)
            self.assertEqual(self.register("flow_until", port) != 0, stays, left)
