"""Values of the tables for IPv6. test_values.py describes these tests."""

import itertools
from functools import partial
from ipaddress import ip_address

import test_group as g
import test_ipv6 as t
from scapy.layers import inet6 as v6
from scapy.layers.inet import IP, TCP, UDP
from scapy.layers.inet6 import IPv6
from test_values import ValuesTest
from test_values_group import GroupValuesTest

from dmuxtest import packets as p
from dmuxtest.features import needs_table
from dmuxtest.gateway import CLIENT_SIDE, GATEWAY, MTU, ROUTER_SIDE

ETHER_IPV6 = 0x86DD
IPV6_AND_UDP_BYTES = 48
# Longer than IPv6's minimum MTU, and where its second fragment starts.
LONG, SECOND_PIECE = 1400, 1232


def host(address):
    return t.number(address), 128


def share_of(address):
    return t.number(t.stand_in(address)) >> 24 & 7


def datagram(src, dst, length=100, **header):
    return IPv6(src=src, dst=dst, **header) / UDP(sport=7, dport=9) / bytes(length - IPV6_AND_UDP_BYTES)


@needs_table("ipv6_address")
class GuardsAndRoutesOfAnswers(ValuesTest):
    VARIES = ("ipv6_guard.*", "deny_ipv6.*", "ipv6_route.*", "via_ipv6.*")

    def set_route(self, dst, hop, mtu):
        return self.write("ipv6_route", {"share": share_of(dst), "dst": host(dst)}, "via_ipv6", **hop, mtu=mtu)

    @staticmethod
    def frame(src, dst, length=100):
        return t.into(CLIENT_SIDE, datagram(src, dst, length))

    def runTest(self):
        for v in self.rounds():
            src, any_dst, share = v.ipv6(), v.ipv6(), v.bits(3)
            addresses = (str(ip_address(t.CLIENT) + offset) for offset in itertools.count())
            dst_in_share = next(address for address in addresses if share_of(address) == share)
            hop = {"port": self.ports()[0], "src_mac": v.mac(), "dst_mac": v.mac()}
            guard = self.write("ipv6_guard", {"src": host(src)}, "deny_ipv6", answers=1)

            for dst in (dst_in_share, any_dst):
                route = self.set_route(dst, hop, MTU)
                expected = p.ethernet(hop["dst_mac"], hop["src_mac"], ETHER_IPV6, bytes(datagram(src, dst, hlim=63)))
                self.assert_sends(CLIENT_SIDE, self.frame(src, dst), hop["port"], expected)

            frame = self.frame(src, any_dst)
            self.assert_needs(guard, CLIENT_SIDE, frame, "unsupported_ethertype")
            self.assert_needs(route, CLIENT_SIDE, frame, "no_ipv6_route")
            set_mtu = partial(self.set_route, any_dst, hop)
            self.assert_obeys_mtus(set_mtu, CLIENT_SIDE, partial(self.frame, src, any_dst), hop["port"])

            self.write("ipv6_guard", {"src": host(src)}, "deny_ipv6", answers=0)
            self.assert_drops(CLIENT_SIDE, frame, "spoofed_source")


class OnlyAdvertisedAddressesAreAnswered(ValuesTest, t.Ipv6Test):
    VARIES = ("*.advertised",)

    def runTest(self):
        for v in self.rounds():
            address, advertised = v.ipv6(), v.either(0, 1)
            solicitation = t.into(CLIENT_SIDE, IPv6(src=t.HOP, dst=address, hlim=255) / v6.ICMPv6ND_NS(tgt=address))
            for action, parameters in (("own_address", {}), ("to_twin", {"twin": g.GROUP})):
                self.write("ipv6_address", {"dst": host(address)}, action, **parameters, advertised=advertised)
                self.assertEqual(len(self.exchange(CLIENT_SIDE, solicitation).sent[CLIENT_SIDE]), advertised)


class TunnelsOfPeers(ValuesTest, t.Ipv6Test):
    """A tunnel that ends here carries no packets in transit. Another tunnel is routed."""

    VARIES = ("ipv6_peer.*",)

    def runTest(self):
        for v in self.rounds():
            ends = {"src": v.ipv4(), "dst": v.ipv4()}
            peer = self.write("ipv6_peer", ends, "from_gateway")
            frame = t.into(CLIENT_SIDE, t.tunnel(**ends, packet=datagram(t.CLIENT, t.HOP)))
            self.assert_drops(CLIENT_SIDE, frame, "no_service")
            self.assert_needs(peer, CLIENT_SIDE, frame, "no_ipv4_route")


class FilteredIpv6ClientsOfAProtocol(ValuesTest, t.Ipv6Test):
    VARIES = ("ipv6_protocol_filter.*",)

    def runTest(self):
        for v in self.rounds():
            client, protocol = v.ipv6(), v.bits(16)
            denial = self.write("ipv6_protocol_filter", {"protocol": protocol, "client": host(client)}, "deny_client")
            packet = IPv6(src=client, dst=t.SERVICE) / UDP(sport=7, dport=p.DMUX_PORT) / p.shim(p.DATA, protocol)
            self.drops(packet, "filtered")
            self.assert_needs(denial, CLIENT_SIDE, t.into(CLIENT_SIDE, packet), "no_route")


class TwinTest(GroupValuesTest, t.Ipv6Test):
    def add_twin(self, protocol=None):
        """Adds a group with an IPv6 address, whose entry it returns. `self.asked` is a client's frame."""
        self.add_anycast_group(protocol=protocol)
        address = self.values.ipv6()
        self.asker = self.new_client(self.values.ipv6())
        layer = UDP if self.protocol == p.UDP else TCP
        question = IPv6(src=self.asker[0], dst=address) / layer(sport=self.asker[1], dport=self.group[1])
        self.asked = t.into(CLIENT_SIDE, question)
        return self.write("ipv6_address", {"dst": host(address)}, "to_twin", twin=self.group[0], advertised=0)


class ToATwinAndBack(TwinTest):
    VARIES = ("ipv6_address.*", "to_twin.twin", "ipv6_source.*", "from_twin.*")

    def runTest(self):
        for v in self.rounds():
            address = self.add_twin(p.UDP)
            src, pieces = v.ipv6(), v.bits(15)
            source = self.write("ipv6_source", {"twin": self.group[0]}, "from_twin", src=t.number(src), pieces=pieces)
            self.add_group(pieces, 1, 2)
            self.fill_bucket()
            self.assert_needs(address, CLIENT_SIDE, self.asked, "not_for_us")
            flow_port = IP(self.forwarded(self.asked)[14:]).sport

            # The answer may be fragmented, which takes the multicast group `pieces`.
            answer = g.udp(g.MEMBER, (GATEWAY, flow_port), bytes(LONG), fragment_flags=0, identification=1)
            at_client = IPv6(src=src, dst=self.asker[0], hlim=63) / UDP(sport=self.group[1], dport=self.asker[1])
            self.outward(answer, *t.pieces(at_client / bytes(LONG), 1, SECOND_PIECE))
            self.assert_needs(source, ROUTER_SIDE, t.into(ROUTER_SIDE, answer), "no_ipv4_route")


class FiltersAndScopesOfIpv6Clients(TwinTest):
    VARIES = ("ipv6_group_filter.*", "ipv6_scope.*")

    def runTest(self):
        for _ in self.rounds():
            self.add_twin()
            key = {**self.key, "client": host(self.asker[0])}
            denial = self.write("ipv6_group_filter", key, "deny_client")
            self.assert_drops(CLIENT_SIDE, self.asked, "filtered")
            self.assert_needs(denial, CLIENT_SIDE, self.asked, "no_bucket")
            self.delete_entry(denial)

            buckets = {"mask": 0, "affinity": 1, "first_proxied": 0, "proxied_mask": 0}
            scope = self.write("ipv6_scope", key, "to_scope", dst=g.GROUP, dst_port=g.PORT, **buckets)
            self.assert_needs(scope, CLIENT_SIDE, self.asked, "no_bucket")
            self.assertEqual(IP(self.forwarded(self.asked)[14:]).dst, g.MEMBER[0])
