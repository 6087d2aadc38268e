"""Values of anycast groups. test_values.py describes these tests."""

import itertools
import zlib
from functools import partial
from ipaddress import IPv4Address

from ptf.testutils import group
from test_group import DIRECT, MEMBER, PEER, PROXY, TRANSLATED, flow_ends, flow_ports, of_group, tcp, tunnelled, udp
from test_values import FLOW_ADDRESS_BITS, MASKS, ValuesTest

from dmuxtest import packets as p
from dmuxtest.features import needs_table
from dmuxtest.gateway import CLIENT, CLIENT_SIDE, GATEWAY, ROUTER_SIDE, WORD, into, out_of

SYN = 0x02
# The mark of a segment that the first gateway has returned (arch/v1model/second_chance.p4).
RETURNED = 2


def from_gateway(packet, src=PEER, dst=GATEWAY, mark=0):
    return into(CLIENT_SIDE, tunnelled(src, dst, packet, identification=mark << 8))


def to_gateway(packet, dst, src=GATEWAY, mark=0):
    return out_of(ROUTER_SIDE, tunnelled(src, dst, packet, identification=mark << 8, ttl=63))


@needs_table("group")
class GroupValuesTest(ValuesTest):
    def add_anycast_group(self, address=None, port=None, protocol=None):
        """Adds a group without buckets: `self.group` and `self.key`. `self.packet` builds its packets."""
        v = self.values
        self.group = (address or v.ipv4(), port or v.bits(16))
        self.protocol = protocol or v.either(p.UDP, p.TCP)
        self.packet = udp if self.protocol == p.UDP else partial(tcp, flags=SYN)
        self.key = {"dst": self.group[0], "protocol": self.protocol, "dst_port": self.group[1]}
        self.address_entry = self.write("anycast_address", {"dst": self.group[0]}, "group_address")
        self.group_entry = self.write("group", self.key, "to_members", mask=0, gateway_addr=GATEWAY)
        self.write("proxy_source", {"src": PEER, "dst": GATEWAY}, "accept_proxied")

    def new_client(self, address=CLIENT):
        return address, self.values.bits(16)

    def new_server(self):
        """An address and port behind the routers' port."""
        server = (self.values.ipv4(), self.values.bits(16))
        self.route(server[0], ROUTER_SIDE)
        return server

    def fill_bucket(self, member=MEMBER, bucket=0, key=None):
        match = {**(key or self.key), "bucket": bucket}
        return self.write("group_bucket", match, "to_member", dst=member[0], dst_port=member[1])

    def question(self, client):
        return into(CLIENT_SIDE, self.packet(client, self.group))

    def settled(self, frame):
        """The outcome of a frame that may pass the pipeline again, so that on BMv2 the fences can overtake it."""
        outcomes = [self.exchange(CLIENT_SIDE, frame)]

        def has_ended():
            if outcomes[-1].drops or any(outcomes[-1].sent.values()):
                return True
            outcomes.append(self.exchange(CLIENT_SIDE))
            return False

        self.wait_until(has_ended)
        return outcomes[-1]

    def forwarded(self, frame):
        outcome = self.settled(frame)
        self.assertEqual(len(outcome.sent[ROUTER_SIDE]), 1, outcome)
        return outcome.sent[ROUTER_SIDE][0]

    def assert_translates(self, frame, client, member=MEMBER, flow_addr=GATEWAY):
        """Returns the flow's port at the gateway. It depends on the flows of earlier tests."""
        sent = self.forwarded(frame)
        for port in flow_ports(client, self.group):
            if sent == out_of(ROUTER_SIDE, self.packet((flow_addr, port), member, ttl=63)):
                return port
        self.fail(f"{sent.hex()} is no packet from {flow_addr} to {member}")

    def assert_selects(self, bucket, client, key=None, flow_addr=GATEWAY, is_proxied=False):
        entry = self.fill_bucket(bucket=bucket & WORD, key=key)
        frame = from_gateway(self.packet(client, self.group)) if is_proxied else self.question(client)
        self.assert_translates(frame, client, flow_addr=flow_addr)
        self.delete_entry(entry)

    def assert_selects_by_client_or_flow(self, configure, first_bucket=0, **where):
        """`configure` writes an entry with the parameters `mask` and `affinity`."""
        address, hashed = self.values.hashed_ipv4()
        for mask in MASKS:
            configure(mask=mask, affinity=1)
            self.assert_selects(first_bucket + (hashed & mask), self.new_client(address), **where)

        client = self.new_client(address)
        hash_of_flow = zlib.crc32(p.ipv4_address(address) + client[1].to_bytes(2, "big"))
        configure(mask=WORD, affinity=0)
        self.assert_selects(first_bucket + hash_of_flow, client, **where)

    def assert_selects_for_tunnels(self, configure, **where):
        """`configure` writes an entry with the parameters `first_proxied` and `proxied_mask`."""
        address, hashed = self.values.hashed_ipv4()
        first = self.values.bits(16)
        for mask in MASKS:
            configure(first_proxied=first, proxied_mask=mask)
            self.assert_selects(first + (hashed >> 16 & mask), self.new_client(address), is_proxied=True, **where)

    def assert_tunnels_from(self, gateway_addr, bucket=0):
        self.write("group_bucket", {**self.key, "bucket": bucket}, "to_proxy", dst=PEER, number=1)
        packet = self.packet(self.new_client(), self.group)
        self.assertEqual(self.forwarded(into(CLIENT_SIDE, packet)).hex(), to_gateway(packet, PEER, gateway_addr).hex())


class ToAMember(GroupValuesTest):
    VARIES = ("anycast_address.*", "group.*", "to_members.*", "group_bucket.*", "to_member.*")

    def runTest(self):
        for v in self.rounds():
            self.add_anycast_group()
            gateway_addr, member = v.ipv4(), self.new_server()
            address, hashed = v.hashed_ipv4()
            for mask in MASKS:
                client = self.new_client(address)
                entry = self.write("group", self.key, "to_members", mask=mask, gateway_addr=gateway_addr)
                bucket = self.fill_bucket(member, hashed & mask)
                if mask == WORD:
                    self.assert_needs(self.address_entry, CLIENT_SIDE, self.question(client), "no_ipv4_route")
                    self.assert_needs(entry, CLIENT_SIDE, self.question(client), "no_ipv4_route")
                    self.assert_needs(bucket, CLIENT_SIDE, self.question(client), "no_bucket")
                self.assert_translates(self.question(client), client, member, gateway_addr)
                self.delete_entry(bucket)


class OptionsOfAGroup(GroupValuesTest):
    VARIES = tuple(
        f"to_members_by.{name}" for name in ("*mask", "gateway_addr", "flow_addr", "affinity", "first_proxied")
    )

    def runTest(self):
        for v in self.rounds():
            self.add_anycast_group()
            addresses = {"gateway_addr": v.ipv4(), "flow_addr": v.ipv4(), "last_flow_addr": 0}
            buckets = {"mask": 0, "affinity": 1, "first_proxied": 0, "proxied_mask": 0}
            configure = partial(self.write, "group", self.key, "to_members_by", **addresses, **buckets)

            self.assert_selects_by_client_or_flow(configure, flow_addr=addresses["flow_addr"])
            self.assert_selects_for_tunnels(configure, flow_addr=addresses["flow_addr"])
            self.assert_tunnels_from(addresses["gateway_addr"])


class OptionsOfAGroupWithCopies(GroupValuesTest):
    VARIES = tuple(f"to_copies.{name}" for name in ("mask", "gateway_addr", "flow_addr", "affinity", "copies"))

    def runTest(self):
        for v in self.rounds():
            self.add_anycast_group()
            copies, copy_number = v.bits(15), 1
            self.add_group(copies, copy_number)
            addresses = {"gateway_addr": v.ipv4(), "flow_addr": v.ipv4(), "last_flow_addr": 0}
            configure = partial(self.write, "group", self.key, "to_copies", **addresses, copies=copies)

            self.assert_selects_by_client_or_flow(configure, copy_number, flow_addr=addresses["flow_addr"])
            configure(mask=0, affinity=1)
            self.assert_tunnels_from(addresses["gateway_addr"], copy_number)


@group("test_group")
class NumbersOfFlowAddresses(GroupValuesTest):
    """The numbers vary only if the parameter `flow_addresses` gives the program registers for several addresses."""

    VARIES = ("numbered_flow_address.*", "*.last_flow_addr")
    FIRST = IPv4Address("203.0.113.32")

    def client_with(self, number):
        clients = ((CLIENT, port) for port in itertools.count(self.values.bits(15)))
        return next(client for client in clients if next(flow_ends(client, self.group, FLOW_ADDRESS_BITS))[0] == number)

    def runTest(self):
        for v in self.rounds():
            self.add_anycast_group(protocol=p.UDP)
            wanted = v.bits(4) & FLOW_ADDRESS_BITS
            self.add_group(1, 1)
            self.fill_bucket(bucket=0)
            self.fill_bucket(bucket=1)
            common = {"mask": 0, "gateway_addr": GATEWAY, "flow_addr": str(self.FIRST), "affinity": 1}
            actions = {"to_members_by": {"first_proxied": 0, "proxied_mask": 0}, "to_copies": {"copies": 1}}

            for action, last in itertools.product(actions, (0, FLOW_ADDRESS_BITS)):
                number = wanted & last
                flow_addr = str(self.FIRST + number)
                self.write("group", self.key, action, **common, **actions[action], last_flow_addr=last)
                self.write("anycast_address", {"dst": flow_addr}, "numbered_flow_address", number=number)
                client = self.client_with(wanted)
                port = self.assert_translates(self.question(client), client, flow_addr=flow_addr)
                self.assert_returns(udp(MEMBER, (flow_addr, port)), udp(self.group, client, ttl=63))


class ScopesOfAGroup(GroupValuesTest):
    VARIES = ("group_scope.*", "to_scope.*")

    def runTest(self):
        for v in self.rounds():
            self.add_anycast_group()
            other = {"dst": v.ipv4(), "dst_port": v.bits(16)}
            other_key = {**other, "protocol": self.protocol}
            options = {**other, "mask": 0, "affinity": 1, "first_proxied": 0, "proxied_mask": 0}

            client = self.new_client(v.ipv4())
            scope = self.write("group_scope", {**self.key, "client": (client[0], 32)}, "to_scope", **options)
            bucket = self.fill_bucket(key=other_key)
            self.assert_needs(scope, CLIENT_SIDE, self.question(client), "no_bucket")
            self.assert_translates(self.question(client), client)
            self.delete_entry(bucket)

            configure = partial(self.write, "group_scope", self.key, "to_scope", **options)
            self.assert_selects_by_client_or_flow(configure, key=other_key)
            self.assert_selects_for_tunnels(configure, key=other_key)


class FiltersAndFurtherPorts(GroupValuesTest):
    VARIES = ("group_filter.*", "group_ports.*", "to_first_port.*")

    def runTest(self):
        for v in self.rounds():
            self.add_anycast_group()
            client, further = self.new_client(v.ipv4()), v.bits(16)
            denial = self.write("group_filter", {**self.key, "client": (client[0], 32)}, "deny_client")
            key = {**self.key, "dst_port": (further, 16)}
            ports = self.write("group_ports", key, "to_first_port", first=self.group[1])

            frame = into(CLIENT_SIDE, self.packet(client, (self.group[0], further)))
            self.assert_drops(CLIENT_SIDE, frame, "filtered")
            self.assert_needs(denial, CLIENT_SIDE, frame, "no_bucket")
            self.assert_needs(ports, CLIENT_SIDE, frame, "no_ipv4_route")


class AFlowKeepsAKnownMember(GroupValuesTest):
    VARIES = ("member.*",)
    PORT = 80

    def runTest(self):
        for v in self.rounds():
            # The number of a group is its hash.
            address, _ = v.hashed_ipv4(self.PORT.to_bytes(2, "big") + bytes([p.UDP]))
            self.add_anycast_group(address, self.PORT, p.UDP)
            client, member = self.new_client(), self.new_server()
            entry = self.write("member", of_group(member, p.UDP, self.group), "known_member")
            bucket = self.fill_bucket(member)
            self.assert_translates(self.question(client), client, member)

            self.delete_entry(bucket)
            self.assert_translates(self.question(client), client, member)
            with self.near_misses(entry):
                self.assertEqual(list(self.settled(self.question(client)).drops), ["no_bucket"])


class MembersAndTheirSubstitutes(GroupValuesTest):
    """No server has an entry in the table `member`, whose action would replace the way."""

    VARIES = ("to_member_by.*",)

    def assert_goes(self, way, client, server):
        """A packet from another gateway tells the ways apart, because it must not go to a third one."""
        packet = self.packet(client, self.group)
        if way == TRANSLATED:
            self.assert_translates(from_gateway(packet), client, server)
        elif way == DIRECT:
            self.assert_sends(CLIENT_SIDE, from_gateway(packet), ROUTER_SIDE, to_gateway(packet, server[0]))
        else:
            self.assert_drops(CLIENT_SIDE, from_gateway(packet), "no_service")

    def runTest(self):
        for _ in self.rounds():
            self.add_anycast_group()
            member, other = self.new_server(), self.new_server()
            servers = {"dst": member[0], "dst_port": member[1], "other": other[0], "other_port": other[1]}
            for way, other_way in ((TRANSLATED, PROXY), (PROXY, DIRECT), (DIRECT, TRANSLATED)):
                key = {**self.key, "bucket": 0}
                self.write("group_bucket", key, "to_member_by", **servers, way=way, other_way=other_way)
                self.assert_goes(way, self.new_client(), member)
                self.assert_goes(other_way, self.new_client(member[0]), other)


class OtherGateways(GroupValuesTest):
    """The number of the group at another gateway is in no packet. It selects the entry that counts in `member`."""

    VARIES = ("to_proxy.*", "proxy_source.*", "second_chance.*", "try_gateway.*")

    def add_gateway(self):
        """Returns its address and number as parameters, and the key of its counter."""
        gateway = self.new_server()
        key = of_group(gateway, p.TCP, self.group)
        self.write("member", key, "known_proxy")
        return {"dst": gateway[0], "number": gateway[1]}, key

    def runTest(self):
        for v in self.rounds():
            self.add_anycast_group(protocol=p.TCP)
            tried, own = v.ipv4(), v.ipv4()
            source = self.write("proxy_source", {"src": tried, "dst": own}, "accept_proxied")
            following, counter = self.add_gateway()
            key = {"dst": self.group[0], "dst_port": self.group[1], "after": tried}
            chance = self.write("second_chance", key, "try_gateway", **following)

            segment = tcp(self.new_client(), self.group)
            frame = from_gateway(segment, tried, own, RETURNED)
            self.assert_needs(source, CLIENT_SIDE, frame, "no_ipv4_route")
            self.assert_needs(chance, CLIENT_SIDE, frame, "no_bucket")
            self.assert_sends(CLIENT_SIDE, frame, ROUTER_SIDE, to_gateway(segment, following["dst"], mark=RETURNED + 1))
            self.assertEqual(self.direct_count("member", counter)[0], 1)

            proxy, counter = self.add_gateway()
            self.write("group_bucket", {**self.key, "bucket": 0}, "to_proxy", **proxy)
            syn = self.packet(self.new_client(), self.group)
            self.assert_sends(CLIENT_SIDE, into(CLIENT_SIDE, syn), ROUTER_SIDE, to_gateway(syn, proxy["dst"]))
            self.assertEqual(self.direct_count("member", counter)[0], 1)
