"""Allowed and denied clients of protocols and groups; ranges of ports."""

import test_group as g

from dmuxtest import packets as p
from dmuxtest.features import needs_table
from dmuxtest.gateway import CLIENT, CLIENT_SIDE, GATEWAY, PROTOCOL, ROUTER_SIDE, from_client, into, out_of, to_router

WEB = (g.GROUP, g.PORT)


@needs_table("group_filter")
class TheLongestPrefixDecidesForAProtocol(g.GroupTest):
    def runTest(self):
        self.insert("protocol_filter", {"protocol": PROTOCOL + 1}, "deny_client")
        self.assert_tunnels(from_client(), to_router())
        self.insert("protocol_filter", {"protocol": PROTOCOL}, "deny_client")
        self.assert_client_dropped(from_client(), "filtered")
        self.insert("protocol_filter", {"protocol": PROTOCOL, "client": (CLIENT, 32)}, "allow_client")
        self.assert_tunnels(from_client(), to_router())
        self.assertEqual(self.direct_count("protocol_filter", {"protocol": PROTOCOL})[0], 1)


@needs_table("group_filter")
class AFilterAlsoStopsAnOpenFlow(g.GroupTest):
    def runTest(self):
        client = (CLIENT, 5601)
        flow_port = next(g.flow_ports(client, WEB))
        key = {"dst": g.GROUP, "protocol": p.UDP, "dst_port": g.PORT}
        self.assert_reaches(g.udp, client, g.MEMBER, flow_port)
        self.insert("group_filter", key, "deny_client")
        self.assert_client_dropped(g.udp(client, WEB), "filtered")
        self.assert_reaches(g.tcp, client, g.MEMBER, flow_port)
        self.insert("group_filter", {**key, "client": (CLIENT, 32)}, "allow_client")
        self.assert_reaches(g.udp, client, g.MEMBER, flow_port)


@needs_table("group_filter")
class AFurtherPortKeepsItsNumber(g.GroupTest):
    def runTest(self):
        client, further, member = (CLIENT, 5602), (g.GROUP, 83), (g.MEMBER[0], 83)
        flow = (GATEWAY, next(g.flow_ports(client, further)))
        for packet, protocol in ((g.udp, p.UDP), (g.tcp, p.TCP)):
            key = {"dst": g.GROUP, "protocol": protocol}
            self.insert("group_ports", {**key, "dst_port": (g.PORT, 14)}, "to_first_port", first=g.PORT)
            for near, far, sent, received in (
                (CLIENT_SIDE, ROUTER_SIDE, (client, further), (flow, member)),
                (ROUTER_SIDE, CLIENT_SIDE, (member, flow), (further, client)),
            ):
                self.assert_sends(near, into(near, packet(*sent)), far, out_of(far, packet(*received, ttl=63)))
            self.insert("group_filter", {**key, "dst_port": g.PORT}, "deny_client")
            self.assert_client_dropped(packet(client, further), "filtered")
