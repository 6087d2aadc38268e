"""One packet for each service of a gateway, for any switch: no frame needs padding, and no test counts bytes."""

from dmuxtest import access as a
from dmuxtest import gateway as g
from dmuxtest import packets as p
from dmuxtest.base_test import neighbour_mac, port_mac

DATA = bytes(range(100))
TO_ENDPOINT = g.into(
    g.ROUTER_SIDE, g.from_router(DATA, flags=1, client=a.mli_address(a.NEAR_MLI), client_port=a.GATEWAY_ID)
)


def priority_tagged(frame):
    return frame[:12] + bytes([0x81, 0, 0xA0, 0]) + frame[12:]


class TunnelAndBack(g.GatewayTest):
    def runTest(self):
        self.assert_tunnels(g.from_client(DATA), g.to_router(DATA))
        self.assert_returns(g.from_router(DATA), g.to_client(DATA))
        stranger = g.into(g.ROUTER_SIDE, g.from_router(DATA, src="203.0.113.9"))
        self.check(self.exchange(g.ROUTER_SIDE, stranger), drops={"unregistered_returner": 1})


class MessagesReachTheController(g.GatewayTest):
    def runTest(self):
        self.assert_punts(g.ROUTER_SIDE, g.into(g.ROUTER_SIDE, g.control_packet(payload=DATA)), "control")
        frame = g.into(g.CLIENT_SIDE, g.transit_packet(DATA, ttl=1))
        punted = [self.punt(g.CLIENT_SIDE, frame, "ttl_expired")]
        self.check(self.exchange(g.CLIENT_SIDE, frame), drops={"ttl_expired": 1}, punted=punted)


class PriorityTaggedCountsAsUntagged(a.AccessTest):
    def runTest(self):
        for port in (g.CLIENT_SIDE, a.NEAR_PORT):
            frame = priority_tagged(g.into(port, g.from_client(DATA)))
            self.assert_sends(port, frame, g.ROUTER_SIDE, g.out_of(g.ROUTER_SIDE, g.to_router(DATA)))
            self.assert_punts(port, priority_tagged(g.into(port, g.control_packet(payload=DATA))), "control")

            asker, own = neighbour_mac(port), port_mac(port)
            request = p.ethernet(a.BROADCAST, asker, p.ETHER_ARP, p.arp_request(asker, g.CLIENT, g.GATEWAY) + DATA)
            reply = p.ethernet(asker, own, p.ETHER_ARP, p.arp(2, own, g.GATEWAY, asker, g.CLIENT) + DATA)
            self.assert_sends(port, priority_tagged(request), port, reply)
        self.assert_sends(g.ROUTER_SIDE, priority_tagged(TO_ENDPOINT), a.NEAR_PORT, a.downward(DATA))


class LanIsBridged(a.AccessTest):
    def runTest(self):
        frame = priority_tagged(p.ethernet(a.FAR, a.NEAR, p.ETHER_IPV4, g.transit_packet(DATA)))
        self.assert_sends(a.NEAR_PORT, frame, a.FAR_PORT, frame)


class MetalinkAndBack(a.AccessTest):
    def runTest(self):
        tunnelled = g.out_of(g.ROUTER_SIDE, a.metalink_to_router(DATA))
        self.assert_sends(a.NEAR_PORT, a.upward(DATA), g.ROUTER_SIDE, tunnelled)
        self.assert_sends(g.ROUTER_SIDE, TO_ENDPOINT, a.NEAR_PORT, a.downward(DATA))


class TooBigTest(a.AccessTest):
    """A packet above the MTU must not affect later frames.

    On a Tofino, a ternary key on a header's unwritten field has the value of an earlier frame in the same pipe. So
    MetaframeAfterTooBig needs CLIENT_SIDE and NEAR_PORT in one pipe.
    """

    def setUp(self):
        super().setUp()
        macs = {"src_mac": port_mac(g.ROUTER_SIDE), "dst_mac": neighbour_mac(g.ROUTER_SIDE)}
        self.modify("nexthop", {"nexthop": g.ROUTER_SIDE}, "set_nexthop", port=g.ROUTER_SIDE, mtu=600, **macs)
        self.too_big = g.into(g.CLIENT_SIDE, g.transit_packet(bytes(600)))


class PacketOutAfterTooBig(TooBigTest):
    def runTest(self):
        self.check(self.exchange_packet_out(self.too_big, submit=1), drops={"too_big": 1})

        frame = g.out_of(g.ROUTER_SIDE, g.transit_packet(DATA))
        self.check(self.exchange_packet_out(frame, egress_port=g.ROUTER_SIDE), sent={g.ROUTER_SIDE: frame})


class MetaframeAfterTooBig(TooBigTest):
    def runTest(self):
        punted = [self.punt(g.CLIENT_SIDE, self.too_big, "too_big", path_mtu=600)]
        self.check(self.exchange(g.CLIENT_SIDE, self.too_big), drops={"too_big": 1}, punted=punted)

        tunnelled = g.out_of(g.ROUTER_SIDE, a.metalink_to_router(DATA))
        self.assert_sends(a.NEAR_PORT, a.upward(DATA), g.ROUTER_SIDE, tunnelled)


class MetalinkIsPoliced(a.AccessTest):
    def runTest(self):
        if "metalink_rx_meter" in self.p4info.meters:
            self.set_meter("metalink_rx_meter", a.NEAR_CELL, 1000, 3000)
        else:
            self.set_direct_meter("metalink_rx", {"endpoint": 1, "mli": a.NEAR_MLI}, 1000, 3000)
        outcome = self.exchange(a.NEAR_PORT, *[a.upward(DATA * 10)] * 60)
        passed = len(outcome.sent[g.ROUTER_SIDE])
        self.assertIn(passed, range(1, 60))
        self.assertEqual(outcome.drops["metalink_rate"][0], 60 - passed)
