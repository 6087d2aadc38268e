"""The library for the programs of a new protocol. docs/guide/protocols.md is the manual.

A router's program uses `Router`, behind `dmux router --socket ADDRESS --events`. A host's program uses `Host`, behind
`dmux client --socket ADDRESS --events`. Both can be iterated over, and passed to `select`.
"""

import enum
import json
import socket
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, fields
from typing import Any, NewType

ReturnPath = NewType("ReturnPath", bytes)
"""The return path to a host. Any router of the protocol can send on it."""

_PATH_LEN = 22
_NO_PATH = bytes(_PATH_LEN)
_MAX_COPIES = 255
_MAX_DATAGRAM = 65_535
# First bytes of the client's datagrams.
_PACKET = b"\0"
_EVENT = b"\1"
# Interval of the empty datagrams from which a restarted client learns the program's address, in seconds.
_ANNOUNCE_INTERVAL = 1.0


@dataclass(frozen=True)
class Packet:
    """A packet from a host."""

    path: ReturnPath
    data: bytes


@dataclass(frozen=True)
class Alive:
    """The host at this path is still there."""

    path: ReturnPath


@dataclass(frozen=True)
class Moved:
    """The host that had the path `old` has the path `new`."""

    old: ReturnPath
    new: ReturnPath


@dataclass(frozen=True)
class Peer:
    """Another registered router of the protocol."""

    address: str
    port: int
    provider: int
    gateway: int
    distance_us: int | None
    reachable: bool
    draining: bool
    public_key: str


@dataclass(frozen=True)
class Peers:
    """All other routers of the protocol, after a change."""

    protocol: int
    peers: tuple[Peer, ...]


RouterMessage = Packet | Alive | Moved | Peers


class HostEvent(enum.Enum):
    """A change of the path to the router. After the first two, the router may not know this host."""

    CONNECTED = "connected"
    PATH_CHANGED = "path_changed"
    NO_ROUTER = "no_router"
    NO_CLIENT = "no_client"


def _socket(address: tuple[str, int]) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET, socket.SOCK_DGRAM)


class Router:
    """A program's connection to `dmux router`, which is registered while this is open."""

    def __init__(self, address: tuple[str, int] = ("127.0.0.1", 6000)) -> None:
        self._socket = _socket(address)
        self._socket.bind(address)
        self._adaptor: tuple[str, int] | None = None
        self._whole: dict[int, Peers] = {}
        self._partial: list[Peer] = []

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def send(self, path: ReturnPath, data: bytes) -> None:
        """Sends a packet to a host. It is lost if `dmux router` has sent nothing yet."""
        if self._adaptor:
            self._socket.sendto(path + data, self._adaptor)

    def send_to_all(self, paths: Iterable[ReturnPath], data: bytes) -> None:
        """Sends a packet to many hosts, in less time than `send` takes for each."""
        rest = sorted(paths)
        while rest and self._adaptor:
            some, rest = rest[:_MAX_COPIES], rest[_MAX_COPIES:]
            self._socket.sendto(_NO_PATH + bytes([len(some)]) + b"".join(some) + data, self._adaptor)

    def report(self, problem: str, *, affects_clients: bool = False) -> None:
        """Reports a problem for `dmux status`. Repeat this every second while it lasts."""
        if self._adaptor:
            self._socket.sendto(_NO_PATH + bytes([0, 1 + affects_clients]) + problem.encode(), self._adaptor)

    def receive(self, timeout: float | None = None) -> RouterMessage | None:
        """Waits for a packet or an event. Returns None after the timeout, in seconds."""
        end = None if timeout is None else time.monotonic() + timeout
        while True:
            self._socket.settimeout(None if end is None else max(0, end - time.monotonic()))
            try:
                datagram, source = self._socket.recvfrom(_MAX_DATAGRAM)
            except (TimeoutError, BlockingIOError):
                return None
            if len(datagram) < _PATH_LEN:
                continue
            self._adaptor = source
            path, rest = datagram[:_PATH_LEN], datagram[_PATH_LEN:]
            if path != _NO_PATH:
                return Packet(ReturnPath(path), rest)
            # Probes of `dmux router` are no JSON.
            with suppress(ValueError, KeyError, TypeError):
                if event := self._event(json.loads(rest)):
                    return event

    def __iter__(self) -> Iterator[RouterMessage]:
        while message := self.receive():
            yield message

    def _event(self, event: dict[str, Any]) -> RouterMessage | None:
        def path(key: str) -> ReturnPath:
            return ReturnPath(bytes.fromhex(event[key]))

        match event["event"]:
            case "alive":
                return Alive(path("path"))
            case "moved":
                return Moved(path("old"), path("new"))
            case "peers":
                return self._join(event)
        return None

    def _join(self, page: dict[str, Any]) -> Peers | None:
        """Takes a page of peers. Returns the list if it is whole, and has changed."""
        if page["offset"] != len(self._partial):
            self._partial = []
            # A page was lost. The list is repeated.
            if page["offset"] != 0:
                return None
        self._partial += [Peer(**{field.name: peer[field.name] for field in fields(Peer)}) for peer in page["peers"]]
        if len(self._partial) < page["total"]:
            return None
        whole = Peers(page["protocol"], tuple(self._partial))
        self._partial = []
        before = self._whole.get(whole.protocol)
        self._whole[whole.protocol] = whole
        return None if whole == before else whole


class Host:
    """A program's connection to `dmux client`, which may start later. Call `receive` at least once a second."""

    def __init__(self, address: tuple[str, int] = ("127.0.0.1", 6001)) -> None:
        self._socket = _socket(address)
        self._socket.connect(address)
        self._next_announcement = time.monotonic()
        self._is_client_missing = False

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def send(self, data: bytes) -> None:
        """Sends a packet to the nearest router. It is lost if the client does not run."""
        with suppress(ConnectionRefusedError):
            self._socket.send(data)

    def receive(self, timeout: float | None = None) -> bytes | HostEvent | None:
        """Waits for a packet or an event. Returns None after the timeout, in seconds."""
        end = float("inf") if timeout is None else time.monotonic() + timeout
        while True:
            now = time.monotonic()
            if now >= self._next_announcement:
                self._next_announcement = now + _ANNOUNCE_INTERVAL
                self.send(b"")
            self._socket.settimeout(max(0, min(end, self._next_announcement) - now))
            message = self._next()
            if message is not None or time.monotonic() >= end:
                return message

    def __iter__(self) -> Iterator[bytes | HostEvent]:
        while (message := self.receive()) is not None:
            yield message

    def _next(self) -> bytes | HostEvent | None:
        try:
            datagram = self._socket.recv(_MAX_DATAGRAM)
        except (TimeoutError, BlockingIOError):
            return None
        except ConnectionRefusedError:
            is_known = self._is_client_missing
            self._is_client_missing = True
            return None if is_known else HostEvent.NO_CLIENT
        self._is_client_missing = False
        if datagram.startswith(_PACKET):
            return datagram[1:]
        # Later releases may have other events.
        with suppress(ValueError, KeyError, TypeError):
            if datagram.startswith(_EVENT):
                return HostEvent(json.loads(datagram[1:])["event"])
        return None
