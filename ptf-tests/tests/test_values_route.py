"""Values of ports, routes, punts and traffic classes. test_values.py describes these tests."""

import struct
from functools import partial

import test_group
from test_values import MASKS, ValuesTest
from test_values_tunnel import PARSED_PROTOCOLS

from dmuxtest import access as a
from dmuxtest import gateway as g
from dmuxtest import packets as p
from dmuxtest.base_test import FENCE_TYPE, ROLE_ACCESS, ROLE_CPU, ROLE_WAN
from dmuxtest.gateway import ADDRESS, BYTE, CLIENT_SIDE, ROUTER_SIDE, WORD, into, out_of

DATA = bytes(range(50))
IPV4_AND_UDP_BYTES = 28
PARSED_ETHER_TYPES = (p.ETHER_IPV4, p.ETHER_ARP, p.ETHER_VLAN, p.ETHER_SUBSTRATE, 0x86DD, FENCE_TYPE)
SHIM_KIND_NONE = 0xFF
# Path in include/headers.p4.
TRANSIT, TUNNEL, ORIGINATE, GROUP = 0, 1, 4, 11
# The offset of DSCP and ECN in a frame.
DSCP_ECN = 15


class RolesAndAddressesOfPorts(ValuesTest):
    VARIES = ("port_role.*", "set_role.*")

    def set_role(self, port, role, mac):
        self.port_macs[port] = mac
        return self.write("port_role", {"port": port}, "set_role", role=role, mac=mac)

    def assert_has_no_role(self, port, frame):
        self.check(self.exchange_fenceless(port, frame, "no_port_role"), drops={"no_port_role": 1})

    def runTest(self):
        for v in self.rounds():
            port = self.ports()[0]
            mac = v.mac()
            frame = into(port, g.from_client(), dst=mac)
            entry = self.set_role(port, ROLE_WAN, mac)
            self.assert_sends(port, frame, ROUTER_SIDE, out_of(ROUTER_SIDE, g.to_router()))
            self.assert_drops(port, into(port, g.from_client(), dst=v.mac()), "not_for_us")
            with self.near_misses(entry):
                self.assert_has_no_role(port, frame)

            for role in v.near(ROLE_WAN, 8):
                self.set_role(port, role, mac)
                if role == ROLE_ACCESS:
                    self.assert_sends(port, frame, ROUTER_SIDE, out_of(ROUTER_SIDE, g.to_router()))
                else:
                    self.assert_has_no_role(port, frame)


class GuardedSourcesAndProbingPeers(ValuesTest):
    """Without a route to the address, the drop reason shows whether the entry has matched."""

    VARIES = ("source_guard.*", "probe_peer.*")

    def runTest(self):
        for v in self.rounds():
            guarded, peer = v.ipv4(), v.ipv4()
            guard = self.write("source_guard", {"src": (guarded, 32)}, "deny")
            frame = into(CLIENT_SIDE, g.transit_packet(src=guarded, dst=peer))
            self.assert_drops(CLIENT_SIDE, frame, "spoofed_source")
            self.assert_needs(guard, CLIENT_SIDE, frame, "no_ipv4_route")

            known = self.write("probe_peer", {"src": peer}, "known_peer")
            frame = into(CLIENT_SIDE, g.probe_packet(src=peer))
            self.assert_drops(CLIENT_SIDE, frame, "no_ipv4_route")
            self.assert_needs(known, CLIENT_SIDE, frame, "unknown_prober")


class RoutesAndNextHops(ValuesTest):
    VARIES = ("ipv4_route.*", "via.*", "nexthop.*", "set_nexthop.*")

    def set_hop(self, index, hop, mtu):
        return self.write("nexthop", {"nexthop": index}, "set_nexthop", **hop, mtu=mtu)

    @staticmethod
    def frame_to(dst, length):
        return into(CLIENT_SIDE, g.transit_packet(bytes(length - IPV4_AND_UDP_BYTES), dst=dst))

    def runTest(self):
        for v in self.rounds():
            dst, index = v.ipv4(), v.bits(16)
            hop = {"port": self.ports()[0], "src_mac": v.mac(), "dst_mac": v.mac()}
            route = self.write("ipv4_route", {"dst": (dst, 32)}, "via", nexthop=index)
            nexthop = self.set_hop(index, hop, g.MTU)

            frame = into(CLIENT_SIDE, g.transit_packet(dst=dst))
            expected = p.ethernet(hop["dst_mac"], hop["src_mac"], p.ETHER_IPV4, g.transit_packet(dst=dst, ttl=63))
            self.assert_sends(CLIENT_SIDE, frame, hop["port"], expected)

            self.assert_needs(route, CLIENT_SIDE, frame, "no_ipv4_route")
            self.assert_needs(nexthop, CLIENT_SIDE, frame, "no_nexthop")
            set_mtu = partial(self.set_hop, index, hop)
            self.assert_obeys_mtus(set_mtu, CLIENT_SIDE, partial(self.frame_to, dst), hop["port"])


class GroupsOfNextHops(ValuesTest):
    VARIES = ("via_group.*",)

    def runTest(self):
        ends = {"dst": "198.18.0.1", "src_port": 7, "dst_port": 9}
        rest_of_flow = p.ipv4_address(ends["dst"]) + struct.pack("!BHH", p.UDP, ends["src_port"], ends["dst_port"])
        for v in self.rounds():
            src, hashed = v.hashed_ipv4(rest_of_flow)
            first = v.bits(16)
            for mask in MASKS:
                self.write("ipv4_route", {"dst": (ends["dst"], 32)}, "via_group", first=first, mask=mask)
                member = self.nexthop((first + (hashed & mask)) & WORD, ROUTER_SIDE)
                self.insert_all([member])
                self.assert_tunnels(g.transit_packet(src=src, **ends), g.transit_packet(src=src, **ends, ttl=63))
                self.delete_entry(member)


class PuntRules(ValuesTest):
    VARIES = ("punt.*",)

    def assert_rule_punts(self, match, frame, reason_without):
        reason = self.values.bits(4)
        entry = self.write("punt", match, "punt", priority=1, reason=reason)
        punted = [({"ingress_port": CLIENT_SIDE, "reason": reason}, frame)]
        self.check(self.exchange(CLIENT_SIDE, frame), punted=punted)
        self.assert_needs(entry, CLIENT_SIDE, frame, reason_without)
        self.delete_entry(entry)

    def runTest(self):
        for v in self.rounds():
            ether_type = v.bits(16, but=PARSED_ETHER_TYPES)
            frame = into(CLIENT_SIDE, DATA, ether_type)
            self.assert_rule_punts({"ether_type": (ether_type, WORD)}, frame, "unsupported_ethertype")

            dst, protocol = v.ipv4(), v.bits(8, but=PARSED_PROTOCOLS)
            frame = into(CLIENT_SIDE, p.ipv4(g.CLIENT, dst, protocol, DATA))
            self.assert_rule_punts({"dst": (dst, ADDRESS), "protocol": (protocol, BYTE)}, frame, "no_ipv4_route")

            dst_port = v.bits(16)
            frame = into(CLIENT_SIDE, g.transit_packet(dst=dst, dst_port=dst_port))
            match = {"dst_port": (dst_port, WORD), "shim_kind": (SHIM_KIND_NONE, BYTE)}
            self.assert_rule_punts(match, frame, "no_ipv4_route")

            kind = v.bits(4, but=[p.RETURN, p.PROBE])
            frame = into(CLIENT_SIDE, g.from_client(DATA, kind, dst=dst))
            self.assert_rule_punts({"shim_kind": (kind, BYTE)}, frame, "no_ipv4_route")

            probe_type = v.bits(8)
            frame = into(CLIENT_SIDE, g.probe_packet(probe_type, dst=dst))
            self.assert_rule_punts({"probe_type": (probe_type, BYTE)}, frame, "no_ipv4_route")


class TrafficClassTest(ValuesTest):
    def assert_marks(self, exchange, path, role, conforming, dscp_ecn):
        """`exchange` sends a frame whose packet leaves at the routers' port."""
        dscp = self.values.bits(6)
        match = {
            "path": (path, BYTE),
            "port_role": (role, BYTE),
            "conforming": (conforming, 1),
            "dscp_ecn": (dscp_ecn, BYTE),
        }
        entry = self.write("traffic_class", match, "mark", priority=1, queue=0, dscp=dscp)
        (marked,) = exchange().sent[ROUTER_SIDE]
        self.assertEqual(marked[DSCP_ECN], dscp << 2 | dscp_ecn & 3)

        with self.near_misses(entry):
            (unmarked,) = exchange().sent[ROUTER_SIDE]
        self.assertEqual(unmarked[DSCP_ECN], dscp_ecn)
        self.delete_entry(entry)


class ClassesOfTraffic(TrafficClassTest, a.AccessTest):
    VARIES = ("traffic_class.*", "mark.dscp")

    def runTest(self):
        for v in self.rounds():
            # The table is not asked about a client's packet without a DSCP.
            tos = v.bits(8, but=range(4))
            transit = into(CLIENT_SIDE, g.transit_packet(tos=tos))

            self.assert_marks(partial(self.exchange, CLIENT_SIDE, transit), TRANSIT, ROLE_WAN, 0, tos)
            self.assert_marks(partial(self.exchange_packet_out, transit, submit=1), ORIGINATE, ROLE_CPU, 0, tos)
            self.assert_marks(partial(self.exchange, a.NEAR_PORT, a.upward()), TUNNEL, ROLE_ACCESS, 1, 0)

            # The class of groups is not that of transit, also in a program without groups.
            entry = self.write("traffic_class", {"path": (GROUP, BYTE)}, "mark", priority=1, queue=0, dscp=v.bits(6))
            (unmarked,) = self.exchange(CLIENT_SIDE, transit).sent[ROUTER_SIDE]
            self.assertEqual(unmarked[DSCP_ECN], tos)
            self.delete_entry(entry)


class TheClassOfGroups(TrafficClassTest, test_group.GroupTest):
    def runTest(self):
        for v in self.rounds():
            tos = v.bits(8, but=range(4))
            to_group = test_group.udp((g.CLIENT, v.bits(16)), (test_group.GROUP, test_group.PORT), tos=tos)
            self.assert_marks(partial(self.exchange, CLIENT_SIDE, into(CLIENT_SIDE, to_group)), GROUP, ROLE_WAN, 0, tos)
