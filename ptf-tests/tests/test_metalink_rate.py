"""The meter of frames to an endpoint: what it passes, and which bytes it counts."""

import time

from dmuxtest.access import FAR_CELL, GATEWAY_ID, NEAR, NEAR_PORT, AccessTest, downward, mli_address
from dmuxtest.gateway import PROTOCOL, ROUTER_SIDE, from_router, into

MLI = 0x010003
KEY = {"gateway": GATEWAY_ID, "mli": MLI, "protocol": PROTOCOL}
# In bytes a second, so that the tokens of a test are those of the burst.
NO_REFILL = 1
SHORT = bytes(40)
LONG = bytes(1000)


def returned(metaframe):
    """A router's tunnelled frame to the metalink."""
    packet = from_router(metaframe, flags=1, client=mli_address(MLI), client_port=GATEWAY_ID, service_index=0)
    return into(ROUTER_SIDE, packet)


class MeteredMetalink(AccessTest):
    """Each test has a cell of its own, because P4Runtime cannot clear the credit in a register of BMv2."""

    def add_metalink(self, cell):
        self.insert_all([self.tx(MLI, NEAR_PORT, NEAR, cell)])

    def passed(self, metaframe, count):
        outcome = self.exchange(ROUTER_SIDE, *[returned(metaframe)] * count)
        return len(outcome.sent.get(NEAR_PORT, []))


class ExcessIsDroppedAndCounted(MeteredMetalink):
    def runTest(self):
        cell = 201
        frame = returned(LONG)
        self.add_metalink(cell)
        self.set_direct_meter("metalink_tx", KEY, NO_REFILL, 2 * len(frame) + 10)

        outcome = self.exchange(ROUTER_SIDE, *[frame] * 4)

        self.assertEqual(outcome.sent[NEAR_PORT], [downward(LONG, MLI)] * 2)
        self.assertEqual(outcome.drops, {"metalink_rate": (2, 2 * len(frame))})
        self.assertEqual(self.cell("metalink_tx_red", cell), (2, 2 * len(frame)))
        self.assertEqual(self.cell("metalink_tx_red", FAR_CELL), (0, 0))


class TheRateCountsTheBytesOnTheLan(MeteredMetalink):
    def runTest(self):
        burst = 10 * len(returned(SHORT))
        self.add_metalink(202)
        self.set_direct_meter("metalink_tx", KEY, NO_REFILL, burst)

        self.assertEqual(self.passed(SHORT, 20), burst // len(downward(SHORT)))


class CreditDoesNotPileUp(MeteredMetalink):
    def runTest(self):
        self.add_metalink(203)
        # Without a rate all frames are green. Their credit would be enough for seven long frames.
        for _ in range(10):
            self.assertEqual(self.passed(SHORT, 20), 20)
        # More than two of the program's windows.
        time.sleep(0.2)

        self.set_direct_meter("metalink_tx", KEY, NO_REFILL, 1)
        self.assertEqual(self.passed(LONG, 7), 2)
