"""Values of the access, metalink and meter stages. test_values.py describes these tests."""

import zlib
from dataclasses import dataclass

from ptf.testutils import group
from test_values import ValuesTest

from dmuxtest import access as a
from dmuxtest import gateway as g
from dmuxtest import packets as p
from dmuxtest.base_test import ROLE_ACCESS, port_mac
from dmuxtest.gateway import CLIENT_SIDE, ROUTER_SIDE, into, out_of
from dmuxtest.p4info import number

DATA = bytes(range(50))
FLAG_METALINK = 1
FLAG_SHIM = 1
POLICE = 1
# A rate in bytes per second and a burst in bytes, which no frame meets.
NO_FRAME = (1, 10)
# The same, which all frames of a test meet.
EVERY_FRAME = (1_000_000, 1_000_000)
# An EtherType that the program does not parse.
ETHER_OTHER = 0x9000


@dataclass
class Link:
    """An access link with one endpoint's metalink."""

    port: int
    link: int
    flood_group: int
    gateway: int
    gateway_addr: str
    vid: int
    mac: str
    endpoint: int
    mli: int

    def upward(self, metaframe=DATA, flags=0):
        return a.upward(metaframe, self.mli, src=self.mac, port=self.port, vid=self.vid, flags=flags)

    def rx_key(self):
        return {"endpoint": self.endpoint, "mli": self.mli}


class LinkTest(ValuesTest):
    def add_link(self, port):
        """Makes the port that of a new access link. `self.entries` has the link's entries by table."""
        v = self.values
        link = Link(
            port=port,
            link=v.bits(16),
            flood_group=v.bits(15),
            gateway=v.bits(16),
            gateway_addr=v.ipv4(),
            vid=v.bits(12),
            mac=v.mac(),
            endpoint=v.bits(32),
            mli=v.bits(24),
        )
        self.write("port_role", {"port": port}, "set_role", role=ROLE_ACCESS, mac=port_mac(port))
        gateway = {"gateway": link.gateway, "gateway_addr": link.gateway_addr}
        self.entries = {
            "access_port": self.write(
                "access_port",
                {"port": port},
                "set_access_link",
                link=link.link,
                flood_group=link.flood_group,
                **gateway,
            ),
            "access_vlan": self.write("access_vlan", {"link": link.link, "vid": link.vid}, "provisioned"),
            "endpoint": self.write("endpoint", {"port": port, "src": link.mac}, "set_endpoint", endpoint=link.endpoint),
        }
        return link

    def receive(self, link, cell=0, police=POLICE):
        metanet = {"protocol": g.PROTOCOL, "provider": g.ANY_PROVIDER}
        self.write("metalink_rx", link.rx_key(), "metalink", **metanet, cell=cell, police=police)

    @staticmethod
    def tunnelled(link, protocol=g.PROTOCOL, provider=g.ANY_PROVIDER):
        origin = p.origin(a.mli_address(link.mli), link.gateway, 0)
        body = p.shim(p.FORWARD, protocol, provider, flags=FLAG_METALINK) + origin + DATA
        ends = (link.gateway_addr, g.ROUTER, p.DMUX_PORT, g.ROUTER_PORT)
        return out_of(ROUTER_SIDE, p.datagram(*ends, body, ttl=63, identification=0, udp_checksum=0))


@group("test_metalink")
class FromAnEndpoint(LinkTest):
    VARIES = (
        "access_port.*",
        "set_access_link.link",
        "set_access_link.gateway*",
        "access_vlan.*",
        "endpoint.*",
        "set_endpoint.*",
        "metalink_rx.*",
        "metalink.protocol",
        "metalink.provider",
    )

    def runTest(self):
        for v in self.rounds():
            link = self.add_link(self.ports()[0])
            metanet = {"protocol": v.bits(16), "provider": v.bits(32)}
            rx = self.write("metalink_rx", link.rx_key(), "metalink", **metanet, cell=v.bits(15), police=POLICE)
            self.write("demux", metanet, "to_router", router=g.ROUTER_INDEX)

            # Flags other than S mean nothing.
            frame = link.upward(flags=v.bits(4) & ~FLAG_SHIM)
            self.assert_sends(link.port, frame, ROUTER_SIDE, self.tunnelled(link, **metanet))

            self.assert_needs(self.entries["access_port"], link.port, frame, "no_port_role")
            self.assert_needs(self.entries["access_vlan"], link.port, frame, "wrong_vlan")
            self.assert_needs(self.entries["endpoint"], link.port, frame, "unknown_endpoint")
            self.assert_needs(rx, link.port, frame, "unknown_metalink")


@group("test_metalink")
class NextHopOfAnEndpoint(LinkTest):
    """The hash that selects a next hop covers all bits of the MLI and of the gateway's address."""

    def runTest(self):
        for _ in self.rounds():
            link = self.add_link(self.ports()[0])
            self.receive(link)
            addresses = link.mli.to_bytes(4, "big") + p.ipv4_address(link.gateway_addr)
            no_ports = bytes(4)
            member = zlib.crc32(addresses + bytes([p.UDP]) + no_ports) & g.WORD
            self.write("ipv4_route", {"dst": (g.ROUTER, 32)}, "via_group", first=0, mask=g.WORD)
            self.insert_all([self.nexthop(member, ROUTER_SIDE)])
            self.assert_sends(link.port, link.upward(), ROUTER_SIDE, self.tunnelled(link))


class DownwardTest(ValuesTest):
    def add_metalink(self):
        """Adds a metalink with new values: `self.key` and `self.hop`. Returns its entry."""
        v = self.values
        self.key = {"gateway": v.bits(16), "mli": v.bits(24), "protocol": v.bits(16)}
        self.hop = {
            "port": self.ports()[0],
            "src_mac": v.mac(),
            "dst_mac": v.mac(),
            "vid": v.bits(12),
            "pcp": v.bits(3),
            "queue": v.bits(3),
            "cell": v.bits(14),
        }
        returner = {"src": g.ROUTER, "src_port": g.ROUTER_PORT, "protocol": self.key["protocol"]}
        self.write("return_source", returner, "accept_return")
        return self.set_mtu(g.MTU)

    def set_mtu(self, mtu):
        return self.write("metalink_tx", self.key, "send_metalink", **self.hop, mtu=mtu)

    def returned(self, metaframe=DATA):
        origin = {"client": a.mli_address(self.key["mli"]), "client_port": self.key["gateway"]}
        return into(ROUTER_SIDE, g.from_router(metaframe, protocol=self.key["protocol"], flags=FLAG_METALINK, **origin))

    def downward(self, metaframe=DATA, flags=0):
        hop = self.hop
        substrate = p.substrate(self.key["mli"], metaframe, flags=flags)
        return a.tagged_frame(hop["dst_mac"], hop["src_mac"], hop["vid"], p.ETHER_SUBSTRATE, substrate, hop["pcp"])


@group("test_metalink")
class BackToAnEndpoint(DownwardTest):
    VARIES = ("metalink_tx.*", *(f"send_metalink.{name}" for name in ("port", "*_mac", "vid", "pcp", "mtu")))

    def runTest(self):
        for _ in self.rounds():
            tx = self.add_metalink()
            self.assert_sends(ROUTER_SIDE, self.returned(), self.hop["port"], self.downward())
            self.assert_needs(tx, ROUTER_SIDE, self.returned(), "unknown_metalink")
            self.assert_obeys_mtus(self.set_mtu, ROUTER_SIDE, lambda size: self.returned(bytes(size)), self.hop["port"])


@group("test_metalink")
class ToARouterOnAMetalink(DownwardTest):
    VARIES = ("to_metalink.*",)

    def runTest(self):
        for v in self.rounds():
            self.add_metalink()
            metanet = {"protocol": self.key["protocol"], "provider": v.bits(32)}
            router = v.bits(32)
            self.write("demux", metanet, "to_router", router=router)
            self.write("router", {"router": router}, "to_metalink", mli=self.key["mli"], gateway=self.key["gateway"])

            metaframe = p.shim(p.FORWARD, **metanet) + p.origin(g.CLIENT, g.CLIENT_PORT, g.SERVICE_INDEX) + DATA
            frame = into(CLIENT_SIDE, g.from_client(DATA, **metanet))
            self.assert_sends(CLIENT_SIDE, frame, self.hop["port"], self.downward(metaframe, FLAG_SHIM))


@group("test_metalink")
class MeterOfADownwardMetalink(DownwardTest):
    """Only red frames are dropped, and they count in the metalink's cell."""

    VARIES = ("send_metalink.cell",)

    def runTest(self):
        for _ in self.rounds():
            self.add_metalink()
            frame = self.returned()

            self.set_direct_meter("metalink_tx", self.key, *NO_FRAME, peak=EVERY_FRAME)
            self.assert_sends(ROUTER_SIDE, frame, self.hop["port"], self.downward())

            self.set_direct_meter("metalink_tx", self.key, *NO_FRAME)
            # Earlier frames may have left a credit in this cell, which these use up.
            for _ in range(100):
                if not self.exchange(ROUTER_SIDE, frame).sent.get(self.hop["port"]):
                    break
            packets, size = self.cell("metalink_tx_red", self.hop["cell"])
            self.assert_drops(ROUTER_SIDE, frame, "metalink_rate")
            self.assertEqual(self.cell("metalink_tx_red", self.hop["cell"]), (packets + 1, size + len(frame)))


@group("test_metalink")
class MeterOfAnUpwardMetalink(LinkTest):
    """Only red frames are counted and reported, and only the value POLICE drops them."""

    VARIES = ("metalink.cell", "metalink.police")

    def runTest(self):
        for v in self.rounds():
            link = self.add_link(self.ports()[0])
            cell = v.bits(15)
            frame = link.upward()
            packets, size = self.cell("metalink_rx_red", cell)
            self.ask_for_digests("violation_t")

            self.receive(link, cell)
            self.set_direct_meter("metalink_rx", link.rx_key(), *NO_FRAME, peak=EVERY_FRAME)
            self.assert_sends(link.port, frame, ROUTER_SIDE, self.tunnelled(link))

            self.set_direct_meter("metalink_rx", link.rx_key(), *NO_FRAME)
            self.assert_drops(link.port, frame, "metalink_rate")
            self.assertEqual(self.cell("metalink_rx_red", cell), (packets + 1, size + len(frame)))
            self.digests_until("violation_t", (cell, link.mli, link.port))

            for police in v.near(POLICE, 8):
                self.receive(link, cell, police)
                # A modified entry has no meter (P4Runtime, 9.1.7).
                self.set_direct_meter("metalink_rx", link.rx_key(), *NO_FRAME)
                self.assert_sends(link.port, frame, ROUTER_SIDE, self.tunnelled(link))


@group("test_metalink")
class MeterOfAControlMli(LinkTest):
    VARIES = ("metalink_control.*",)

    def runTest(self):
        for v in self.rounds():
            link = self.add_link(self.ports()[0])
            cell = v.bits(15)
            frame = link.upward()
            packets, size = self.cell("metalink_rx_red", cell)
            self.write("metalink_rx", link.rx_key(), "metalink_control", cell=cell)
            self.assert_punts(link.port, frame, "metalink_control")

            self.set_direct_meter("metalink_rx", link.rx_key(), *NO_FRAME)
            self.assert_drops(link.port, frame, "metalink_rate")
            self.assertEqual(self.cell("metalink_rx_red", cell), (packets + 1, size + len(frame)))


class PortsWithDiscovery(LinkTest):
    VARIES = ("discovery_port.*",)

    def runTest(self):
        for _ in self.rounds():
            link = self.add_link(self.ports()[0])
            key = {"port": link.port}
            entry = self.write("discovery_port", key, "discover")
            frame = a.upward(DATA, mli=0, port=link.port)
            self.assert_needs(entry, link.port, frame, "no_port_role")

            # After the first frame, this meter of packets is yellow.
            self.set_direct_meter("discovery_port", key, rate=1, burst=1, peak=EVERY_FRAME)
            for _ in range(2):
                self.assert_punts(link.port, frame, "discovery")


class SharedMetalinksAreBridged(LinkTest):
    VARIES = ("shared_mli.*", "lan_forward.*", "to_port.*", "set_access_link.flood_group")

    def runTest(self):
        for v in self.rounds():
            port, station_port, flood_port, _ = self.ports()
            link = self.add_link(port)
            station = v.mac()
            self.add_group(link.flood_group, flood_port)
            self.write("access_vlan", {"link": link.link, "vid": link.vid}, "multipoint")
            shared = self.write("shared_mli", {"link": link.link, "mli": link.mli}, "shared")
            key = {"link": link.link, "vid": link.vid, "dst": station}
            forward = self.write("lan_forward", key, "to_port", port=station_port)

            frame = a.upward(DATA, link.mli, src=link.mac, dst=station, vid=link.vid)
            self.assert_sends(port, frame, station_port, frame)
            self.assert_needs(shared, port, frame, "unknown_metalink")
            with self.near_misses(forward):
                self.assert_sends(port, frame, flood_port, frame)

            self.write("lan_forward", key, "to_port", port=port)
            self.assert_drops(port, frame, "lan_hairpin")


class OnlyNewStationsAreReported(LinkTest):
    VARIES = ("lan_source.*",)

    def report(self, link, vid, station):
        """Sends a frame of the station, and returns the digest that reports it."""
        self.exchange(link.port, a.tagged_frame(a.BROADCAST, station, vid, ETHER_OTHER, DATA))
        return link.link, vid, number(station), link.port

    def runTest(self):
        for v in self.rounds():
            port, flood_port, *_ = self.ports()
            link = self.add_link(port)
            vid, known, new = v.bits(12), v.unicast_mac(), v.unicast_mac()
            self.add_group(link.flood_group, flood_port)
            self.ask_for_digests("lan_source_t")
            entry = self.write("lan_source", {"port": port, "vid": vid, "src": known}, "known_source")

            unwanted = self.report(link, vid, known)
            self.assertNotIn(unwanted, self.digests_until("lan_source_t", self.report(link, vid, new)))
            with self.near_misses(entry):
                self.digests_until("lan_source_t", self.report(link, vid, known))
