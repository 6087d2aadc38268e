"""The DSCP of metalinks. test_queues has the other half of the table."""

from dmuxtest import access as a
from dmuxtest import gateway as g

EXPEDITED = 46
DSCP_ECN = 15


class OnlyConformingMetaframesAreMarked(a.AccessTest):
    def runTest(self):
        self.insert("traffic_class", {"conforming": (1, 1)}, "mark", priority=2, queue=0, dscp=EXPEDITED)
        key = {"endpoint": 1, "mli": a.NEAR_MLI}
        self.delete("metalink_rx", key)
        self.insert_all([self.rx(1, a.NEAR_MLI, a.NEAR_CELL + 50, police=0)])
        frame = a.upward(bytes(1000))
        self.set_direct_meter("metalink_rx", key, 1, len(frame))
        sent = self.exchange(a.NEAR_PORT, frame, frame).sent[g.ROUTER_SIDE]
        self.assertEqual([frame[DSCP_ECN] for frame in sent], [EXPEDITED << 2, 0])
        self.assert_tunnels(g.from_client(flags=1), g.to_router())


class AClaimedDscpIsClearedAndEcnStays(g.GatewayTest):
    def runTest(self):
        self.insert("traffic_class", {"dscp_ecn": (EXPEDITED << 2, 0xFC)}, "mark", priority=1, queue=0, dscp=0)
        self.assert_tunnels(g.from_client(tos=EXPEDITED << 2 | 3), g.to_router(tos=3))
        self.assert_returns(g.from_router(tos=EXPEDITED << 2), g.to_client())
        self.assert_tunnels(g.from_client(tos=0x28), g.to_router(tos=0x28))
