"""Seeded values for the keys and action parameters of entries, over their whole width.

Rounds come in pairs, and the second round of a pair inverts every value of the first. So two rounds show each bit as
0 and as 1, if both draw the same kinds of values in the same order.
"""

import random
import zlib
from collections.abc import Callable, Collection
from ipaddress import IPv4Address, IPv6Address
from typing import TypeVar

Choice = TypeVar("Choice")

# One pair, because each takes several seconds of the suite.
ROUNDS = 2
# First bytes of addresses that are ordinary for the program, also when inverted. 0.0.0.0/8 represents metalinks,
# 240.0.0.0/5 IPv6 clients, and fe80::/10 and ff00::/8 are not routed.
ORDINARY_FIRST_BYTES = range(0x10, 0xF0)
MAX_DRAWS = 100_000
GROUP_BIT = 1 << 40


def ones(width: int) -> int:
    return (1 << width) - 1


def is_ordinary(address: int, width: int) -> bool:
    return address >> (width - 8) in ORDINARY_FIRST_BYTES


def address_with_hash(wanted: int, suffix: bytes) -> int:
    """The IPv4 address whose CRC-32, with `suffix` behind it, is `wanted`. A CRC is affine, so elimination finds it."""
    hash_of_zero = zlib.crc32(bytes(4) + suffix)

    # Each row has a change of the hash in its upper half, and the address bits that cause it in its lower half.
    rows: dict[int, int] = {}
    for bit in range(32):
        address = 1 << bit
        change = zlib.crc32(address.to_bytes(4, "big") + suffix) ^ hash_of_zero
        row = change << 32 | address
        while row.bit_length() in rows:
            row ^= rows[row.bit_length()]
        rows[row.bit_length()] = row

    rest = (wanted ^ hash_of_zero) << 32
    while rest >> 32:
        rest ^= rows[rest.bit_length()]
    return rest


class Values:
    """The values of one round. Those of the same width differ from each other."""

    def __init__(self, seed: str, number: int) -> None:
        self.number = number
        self.is_inverted = number % 2 == 1
        self._random = random.Random(f"{seed} {number // 2}")
        self._drawn: set[tuple[int, int]] = set()

    def _draw(self, width: int, is_usable: Callable[[int], bool]) -> int:
        for _ in range(MAX_DRAWS):
            value = self._random.getrandbits(width)
            inverse = value ^ ones(width)
            if (width, value) not in self._drawn and is_usable(value) and is_usable(inverse):
                self._drawn.add((width, value))
                return inverse if self.is_inverted else value
        raise ValueError(f"no usable value of {width} bits is left")

    def bits(self, width: int, but: Collection[int] = ()) -> int:
        """A number that is not 0, which is what a field holds if the program forgets it."""
        return self._draw(width, lambda value: value != 0 and value not in but)

    def near(self, constant: int, width: int) -> list[int]:
        """This round's share of the numbers that differ from a constant in one bit."""
        return [constant ^ 1 << bit for bit in range(self.number, width, ROUNDS)]

    def either(self, first: Choice, second: Choice) -> Choice:
        return second if self.is_inverted else first

    def mac(self) -> str:
        return self.bits(48).to_bytes(6, "big").hex(":")

    def unicast_mac(self) -> str:
        return (self.bits(48) & ~GROUP_BIT).to_bytes(6, "big").hex(":")

    def ipv4(self) -> str:
        return str(IPv4Address(self._draw(32, lambda value: is_ordinary(value, 32))))

    def ipv6(self) -> str:
        return str(IPv6Address(self._draw(128, lambda value: is_ordinary(value, 128))))

    def hashed_ipv4(self, suffix: bytes = b"") -> tuple[str, int]:
        """An address and its CRC-32 with `suffix`. Rounds invert the hash, so all must give the same `suffix`."""
        hashed = self._draw(32, lambda value: is_ordinary(address_with_hash(value, suffix), 32))
        return str(IPv4Address(address_with_hash(hashed, suffix))), hashed
