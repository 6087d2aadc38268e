"""The queue of each kind of frame, by the order in which frames leave a stopped port of the embedded switch."""

from p4.v1 import p4runtime_pb2
from test_values import ValuesTest

from dmuxtest import access as a
from dmuxtest import gateway as g
from dmuxtest import packets as p
from dmuxtest.base_test import MODIFY, ROLE_CPU
from dmuxtest.p4runtime import WriteError

# lib/p4rt/src/port_shaping.rs
PORT_SHAPING = 0x85
URL = "type.googleapis.com/dmux.switch.v1.PortShaping"
ONE_BIT_A_SECOND = bytes([8, 1])
REFLECT, ARP = 3, 8
BEST_EFFORT = b"best effort"
QUEUES = range(8)


class QueueTest(a.AccessTest):
    def setUp(self):
        super().setUp()
        try:
            self.shape(g.ROUTER_SIDE, b"")
        except WriteError:
            self.skipTest("the switch has no shaper that makes its queues visible")

    def shape(self, port, message):
        entry = {"extern_type_id": PORT_SHAPING, "extern_id": port, "entry": {"type_url": URL, "value": message}}
        self.client.write([p4runtime_pb2.Update(type=MODIFY, entity={"extern_entry": entry})])

    def overtakes(self, ingress, frame, port=g.ROUTER_SIDE):
        """Whether a frame leaves before one of queue 0 that has waited longer. Ingress None is the controller."""
        first, _ = self.leaving_order(ingress, [frame], port)
        return not first.endswith(BEST_EFFORT)

    def leaving_order(self, ingress, frames, port):
        """What leaves a port at which a frame of queue 0 has waited, and then these frames."""
        dst = g.ROUTER if port == g.ROUTER_SIDE else g.PEER

        def stimulus():
            self.shape(port, ONE_BIT_A_SECOND)
            try:
                # The first frame takes the line.
                for _ in range(2):
                    self.send(g.CLIENT_SIDE, g.into(g.CLIENT_SIDE, g.transit_packet(BEST_EFFORT, dst=dst)))
                self._pass_controller_fence(g.CLIENT_SIDE)
                if ingress is None:
                    for frame in frames:
                        self.packet_out(frame, submit=1)
                    self.packet_out(g.into(port, g.control_packet()), submit=2)
                    self.client.packets.get(timeout=20)
                else:
                    for frame in frames:
                        self.send(ingress, frame)
                    self._pass_controller_fence(ingress)
            finally:
                self.shape(port, b"")
            for _ in range(2):
                self._pass_controller_fence(g.CLIENT_SIDE)

        return self._observe(stimulus, []).sent[port][1:]


class ToAnEndpoint(QueueTest):
    def runTest(self):
        self.insert("traffic_class", {"dscp_ecn": (4, 0xFC)}, "set_queue", priority=1, queue=0)
        packet = g.from_router(flags=1, client=a.mli_address(a.NEAR_MLI), client_port=a.GATEWAY_ID, tos=4)
        self.assertTrue(self.overtakes(g.ROUTER_SIDE, g.into(g.ROUTER_SIDE, packet), a.NEAR_PORT))


class OnTheUplink(QueueTest):
    def runTest(self):
        self.assertFalse(self.overtakes(a.NEAR_PORT, a.upward()))
        self.insert("traffic_class", {"conforming": (1, 1)}, "set_queue", priority=1, queue=7)
        self.assertTrue(self.overtakes(a.NEAR_PORT, a.upward()))
        self.modify("traffic_class", {"conforming": (1, 1)}, "mark", priority=1, queue=7, dscp=46)
        self.assertTrue(self.overtakes(a.NEAR_PORT, a.upward()))
        self.assertFalse(self.overtakes(a.NEAR_PORT, g.into(a.NEAR_PORT, g.from_client(flags=1, tos=46 << 2))))


class OfTheGatewayItself(QueueTest):
    def runTest(self):
        for match in ({"path": (REFLECT, 0xFF)}, {"path": (ARP, 0xFF)}, {"port_role": (ROLE_CPU, 0xFF)}):
            self.insert("traffic_class", match, "set_queue", priority=1, queue=6)
        self.assertTrue(self.overtakes(g.CLIENT_SIDE, g.into(g.CLIENT_SIDE, g.probe_packet()), g.GATEWAY_SIDE))
        request = g.into(g.ROUTER_SIDE, p.arp_request(a.NEAR, g.ROUTER, g.GATEWAY), p.ETHER_ARP)
        self.assertTrue(self.overtakes(g.ROUTER_SIDE, request))
        self.assertTrue(self.overtakes(None, g.into(g.CLIENT_SIDE, g.control_packet(dst=g.ROUTER, src=g.GATEWAY))))


class EachQueueTest(ValuesTest, QueueTest):
    def assert_leave_by_queue(self, ingress, frames, port):
        """Each frame ends with the number of its queue. Only if each is in that queue is their order reversed."""
        order = [frame[-1] for frame in self.leaving_order(ingress, frames, port)]
        self.assertEqual(order, [*reversed(QUEUES[1:]), BEST_EFFORT[-1], 0])


class EachQueueOfAMetalink(EachQueueTest):
    VARIES = ("send_metalink.queue",)

    def runTest(self):
        for v in self.rounds():
            hop = {
                "port": a.NEAR_PORT,
                "src_mac": v.mac(),
                "dst_mac": v.mac(),
                "vid": v.bits(12),
                "mtu": g.MTU,
                "cell": 0,
            }
            other_pcp = v.bits(3)
            frames = []
            for queue in QUEUES:
                mli = v.bits(24)
                key = {"gateway": a.GATEWAY_ID, "mli": mli, "protocol": g.PROTOCOL}
                self.write("metalink_tx", key, "send_metalink", **hop, pcp=queue ^ other_pcp, queue=queue)
                packet = g.from_router(bytes([queue]), flags=1, client=a.mli_address(mli), client_port=a.GATEWAY_ID)
                frames.append(g.into(g.ROUTER_SIDE, packet))
            self.assert_leave_by_queue(g.ROUTER_SIDE, frames, a.NEAR_PORT)


class EachQueueOfATrafficClass(EachQueueTest):
    VARIES = ("set_queue.queue", "mark.queue")

    def runTest(self):
        for v in self.rounds():
            action, parameters = v.either(("set_queue", {}), ("mark", {"dscp": v.bits(6)}))
            frames = []
            for queue in QUEUES:
                tos = v.bits(6) << 2
                self.write("traffic_class", {"dscp_ecn": (tos, 0xFC)}, action, priority=1, queue=queue, **parameters)
                frames.append(g.into(g.CLIENT_SIDE, g.transit_packet(bytes([queue]), tos=tos)))
            self.assert_leave_by_queue(g.CLIENT_SIDE, frames, g.ROUTER_SIDE)
