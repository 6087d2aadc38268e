"""Values of the shim and tunnel stages. test_values.py describes these tests."""

import zlib

from test_values import MASKS, ValuesTest

from dmuxtest import gateway as g
from dmuxtest import packets as p
from dmuxtest.features import needs_table
from dmuxtest.gateway import CLIENT_SIDE, ROUTER_SIDE, into, out_of
from dmuxtest.values import ones

DATA = b"payload"
FLAG_METALINK = 1
LEARNING = 1
# arch/v1model/sizes.p4
CLIENT_SEEN_CELLS = 262144
TRIES = 20
# The protocols whose headers the parser reads.
PARSED_PROTOCOLS = (p.ICMP, p.IPIP, p.TCP, p.UDP, 41)
DEMUX_KEY = {"protocol": g.PROTOCOL, "provider": g.ANY_PROVIDER}


class ToARouter(ValuesTest):
    VARIES = ("local_service.dst", "shim_service.*", "demux.*", "to_router.*", "router.*", "tunnel.*")

    def runTest(self):
        for v in self.rounds():
            client, service, gateway, router = v.ipv4(), v.ipv4(), v.ipv4(), v.ipv4()
            client_port, router_port, service_index, protocol = v.bits(16), v.bits(16), v.bits(16), v.bits(16)
            provider, router_index = v.bits(32), v.bits(32)
            port, out_port, *_ = self.ports()
            key = {"dst": service, "protocol": p.UDP, "dst_port": p.DMUX_PORT}
            local = self.write("local_service", key, "shim_service", service_index=service_index, gateway_addr=gateway)
            demux = self.write("demux", {"protocol": protocol, "provider": provider}, "to_router", router=router_index)
            tunnel = self.write("router", {"router": router_index}, "tunnel", dst=router, dst_port=router_port)
            self.route(router, out_port)

            data = p.shim(p.DATA, protocol, provider, flags=v.bits(8)) + DATA
            frame = into(port, p.datagram(client, service, client_port, p.DMUX_PORT, data))
            forward = p.shim(p.FORWARD, protocol, provider) + p.origin(client, client_port, service_index) + DATA
            expected = p.datagram(gateway, router, p.DMUX_PORT, router_port, forward, ttl=63)
            self.assert_sends(port, frame, out_port, out_of(out_port, expected))

            self.assert_needs(local, port, frame, "no_ipv4_route")
            self.assert_needs(demux, port, frame, "no_route")
            self.assert_needs(tunnel, port, frame, "no_router")


class BackToAClient(ValuesTest):
    VARIES = ("return_source.*", "service_source.*", "set_service_source.*")

    def runTest(self):
        for v in self.rounds():
            client, service, gateway, router = v.ipv4(), v.ipv4(), v.ipv4(), v.ipv4()
            client_port, service_port, router_port = v.bits(16), v.bits(16), v.bits(16)
            service_index, protocol, provider = v.bits(16), v.bits(16), v.bits(32)
            port, out_port, *_ = self.ports()
            self.write("local_service", {"dst": gateway, "protocol": p.UDP, "dst_port": p.DMUX_PORT}, "gateway_service")
            key = {"src": router, "src_port": router_port, "protocol": protocol}
            returner = self.write("return_source", key, "accept_return")
            key = {"service_index": service_index}
            source = self.write("service_source", key, "set_service_source", src=service, src_port=service_port)
            self.route(client, out_port)

            # Flags other than M mean nothing.
            shim = p.shim(p.RETURN, protocol, provider, flags=v.bits(8) & ~FLAG_METALINK)
            returned = shim + p.origin(client, client_port, service_index) + DATA
            frame = into(port, p.datagram(router, gateway, router_port, p.DMUX_PORT, returned))
            delivered = p.shim(p.DELIVER, protocol, provider) + DATA
            expected = p.datagram(service, client, service_port, client_port, delivered, ttl=63)
            self.assert_sends(port, frame, out_port, out_of(out_port, expected))

            self.assert_needs(returner, port, frame, "unregistered_returner")
            self.assert_needs(source, port, frame, "bad_service_index")


class AReturnNeedsItsWholeOrigin(g.GatewayTest):
    """The UDP length decides, also if the frame is long enough."""

    def runTest(self):
        origin = p.origin(g.CLIENT, g.CLIENT_PORT, g.SERVICE_INDEX)
        for length in range(len(origin)):
            with self.subTest(length=length):
                body = p.shim(p.RETURN) + origin[:length]
                packet = p.datagram(g.ROUTER, g.GATEWAY, g.ROUTER_PORT, p.DMUX_PORT, body)
                self.assert_router_dropped(packet + origin[length:], "bad_udp_length")


class ServicesAtOtherPortsAndProtocols(ValuesTest):
    """Only dmux's port has a shim, so the drop reason shows that the entry has matched."""

    VARIES = ("local_service.protocol", "local_service.dst_port")

    def runTest(self):
        for v in self.rounds():
            service, protocol, dst_port = v.ipv4(), v.bits(8, but=PARSED_PROTOCOLS), v.bits(16)
            for key, packet in (
                ({"protocol": protocol, "dst_port": 0}, p.ipv4(g.CLIENT, service, protocol, DATA)),
                ({"protocol": p.UDP, "dst_port": dst_port}, g.transit_packet(dst=service, dst_port=dst_port)),
            ):
                entry = self.write("local_service", {"dst": service, **key}, "gateway_service")
                self.assert_client_dropped(packet, "bad_udp_length")
                self.assert_needs(entry, CLIENT_SIDE, into(CLIENT_SIDE, packet), "no_ipv4_route")


class BucketsOfASet(ValuesTest):
    VARIES = ("to_set.*", "bucket.*")

    def runTest(self):
        for v in self.rounds():
            client, hashed = v.hashed_ipv4()
            set_index, router = v.bits(32), v.bits(32)
            self.write("router", {"router": router}, "tunnel", dst=g.ROUTER, dst_port=g.ROUTER_PORT)
            packet = g.from_client(src=client)

            for mask in MASKS:
                self.write("demux", DEMUX_KEY, "to_set", set=set_index, mask=mask)
                bucket = self.write("bucket", {"set": set_index, "bucket": hashed & mask}, "to_router", router=router)
                self.assert_tunnels(packet, g.to_router(client=client))
                if mask == ones(16):
                    self.assert_needs(bucket, CLIENT_SIDE, into(CLIENT_SIDE, packet), "no_bucket")
                self.delete_entry(bucket)


class DrainingValuesTest(ValuesTest):
    LEAVING_PORT, SUCCESSOR_PORT = 4001, 4002

    def add_routers(self):
        self.leaving, self.successor = self.values.bits(32), self.values.bits(32)
        self.write("demux", DEMUX_KEY, "to_set", set=1, mask=0)
        self.write("router", {"router": self.leaving}, "tunnel", dst=g.ROUTER, dst_port=self.LEAVING_PORT)
        self.write("router", {"router": self.successor}, "tunnel", dst=g.ROUTER, dst_port=self.SUCCESSOR_PORT)

    def drain(self, learning, idle):
        routers = {"leaving": self.leaving, "router": self.successor}
        self.write("bucket", {"set": 1, "bucket": 0}, "to_draining", **routers, idle=idle, learning=learning)

    def assert_goes_to(self, client, dst_port):
        self.assert_tunnels(g.from_client(src=client), g.to_router(client=client, dst_port=dst_port))


class RoutersOfADrainingBucket(DrainingValuesTest):
    VARIES = ("to_draining.leaving", "to_draining.router", "to_draining.learning")

    def runTest(self):
        for v in self.rounds():
            self.add_routers()
            client = v.ipv4()
            for learning in v.near(LEARNING, 8):
                self.drain(learning, idle=0)
                self.assert_goes_to(client, self.SUCCESSOR_PORT)
            self.drain(LEARNING, idle=0)
            self.assert_goes_to(client, self.LEAVING_PORT)


class IdleTimeOfADrainingBucket(DrainingValuesTest):
    """A client stays for exactly `idle` ticks. The test makes the client older in the register client_seen."""

    VARIES = ("to_draining.idle",)

    def now(self, client):
        """The switch's clock, which it records for a client in the learning phase."""
        self.drain(LEARNING, self.idle)
        self.assert_goes_to(client, self.LEAVING_PORT)
        return self.register("client_seen", self.cell_of(client))

    def cell_of(self, client):
        return zlib.crc32(p.ipv4_address(client) + self.leaving.to_bytes(4, "big")) % CLIENT_SEEN_CELLS

    def stays(self, client, age):
        # A try counts only if the clock has not ticked during it.
        for _ in range(TRIES):
            before = self.now(client)
            self.set_register("client_seen", self.cell_of(client), (before - age) & ones(32))
            self.drain(0, self.idle)
            sent = self.exchange(CLIENT_SIDE, into(CLIENT_SIDE, g.from_client(src=client))).sent[ROUTER_SIDE]
            if self.now(client) == before:
                return sent == [out_of(ROUTER_SIDE, g.to_router(client=client, dst_port=self.LEAVING_PORT))]
        self.fail("each try took longer than a tick")

    def runTest(self):
        self.require_registers()
        for v in self.rounds():
            self.add_routers()
            client = v.ipv4()
            self.idle = v.bits(32)
            self.assertTrue(self.stays(client, age=self.idle))
            self.assertFalse(self.stays(client, age=self.idle + 1))


@needs_table("protocol_filter")
class FilteredClientsOfAProtocol(ValuesTest):
    VARIES = ("protocol_filter.*",)

    def runTest(self):
        for v in self.rounds():
            client, protocol = v.ipv4(), v.bits(16)
            entry = self.write("protocol_filter", {"protocol": protocol, "client": (client, 32)}, "deny_client")
            frame = into(CLIENT_SIDE, g.from_client(src=client, protocol=protocol))
            self.assert_drops(CLIENT_SIDE, frame, "filtered")
            self.assert_needs(entry, CLIENT_SIDE, frame, "no_route")


@needs_table("protocol_filter")
class AFaultComesBeforeTheFilter(g.GatewayTest):
    def runTest(self):
        self.insert("protocol_filter", {"protocol": g.PROTOCOL}, "deny_client")
        self.assert_client_dropped(g.from_client(DATA, p.FORWARD), "bad_shim_kind")
        self.assert_client_dropped(g.from_client(DATA, length=len(DATA) + 100), "bad_udp_length")
