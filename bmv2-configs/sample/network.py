#!/usr/bin/python3
"""Starts a Mininet network around one BMv2 without a program, and opens Mininet's command line.

    bob, a client ──────────── 1 ┐
    r1, a protocol router ──── 2 ┤ s1 ── P4Runtime at 127.0.0.1:9559
    alice, an endpoint ─────── 3 ┘

The addresses are those of controller.toml. docs/guide/mininet.md shows what to do with the network. The first line
names the system's Python, because that is where distributions install Mininet.
"""

import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from mininet.cli import CLI
from mininet.log import output, setLogLevel
from mininet.net import Mininet
from mininet.node import Switch

BMV2 = "simple_switch_grpc"
SWITCH = "s1"
SWITCH_LOG = Path("s1.log")
GATEWAY_ADDRESS = "192.0.2.1"
P4RUNTIME_HOST = "127.0.0.1"
P4RUNTIME_PORT = 9559
# The P4 program takes frames from this port for packet-outs.
CPU_PORT = 510
# Metalinks use queue 7, and BMv2 drops frames for a queue that it does not have.
QUEUES = 8
START_SECONDS = 30


@dataclass(frozen=True)
class Host:
    name: str
    switch_port: int
    mac: str
    # An endpoint needs no address, because a metalink runs directly over Ethernet.
    address: str | None


HOSTS = [
    Host("bob", 1, "02:00:00:00:01:01", "10.0.1.1/24"),
    Host("r1", 2, "02:00:00:00:02:01", "10.0.2.1/24"),
    Host("alice", 3, "02:00:00:00:03:01", None),
]


def build(network: Mininet) -> None:
    switch = network.addSwitch(SWITCH, cls=Switch)
    for host in HOSTS:
        node = network.addHost(host.name, ip=host.address, mac=host.mac)
        network.addLink(node, switch, port2=host.switch_port)
    network.build()

    for host in HOSTS:
        node = network[host.name]
        # The kernel's own IPv6 packets would appear in the switch's counters of drops.
        switch.cmd(f"sysctl -w net.ipv6.conf.{SWITCH}-eth{host.switch_port}.disable_ipv6=1")
        node.cmd(f"sysctl -w net.ipv6.conf.{host.name}-eth0.disable_ipv6=1")
        # BMv2 does not complete offloaded checksums.
        node.cmd(f"ethtool -K {host.name}-eth0 tx off")
        if host.address:
            node.cmd(f"ip route add default via {GATEWAY_ADDRESS} dev {host.name}-eth0 onlink")


def is_p4runtime_open() -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((P4RUNTIME_HOST, P4RUNTIME_PORT)) == 0


@contextmanager
def running_bmv2() -> Iterator[None]:
    """Runs BMv2 on the switch's interfaces. The block begins when BMv2 accepts P4Runtime clients."""
    command = [BMV2, "--no-p4", "--device-id", "1"]
    for host in HOSTS:
        command += ["-i", f"{host.switch_port}@{SWITCH}-eth{host.switch_port}"]
    command += ["--", "--cpu-port", str(CPU_PORT), "--priority-queues", str(QUEUES)]
    command += ["--grpc-server-addr", f"{P4RUNTIME_HOST}:{P4RUNTIME_PORT}"]

    # In a session of its own, BMv2 does not get the Ctrl-C that interrupts a host's command.
    with SWITCH_LOG.open("w") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    try:
        deadline = time.monotonic() + START_SECONDS
        while not is_p4runtime_open():
            if process.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"{BMV2} did not start; see {SWITCH_LOG}")
            time.sleep(0.1)
        yield
    finally:
        process.kill()
        process.wait()


def main() -> None:
    if os.geteuid() != 0:
        sys.exit("Mininet needs root")
    for needed in (BMV2, "ethtool"):
        if not shutil.which(needed):
            sys.exit(f"{needed} is not on PATH")
    if is_p4runtime_open():
        sys.exit(f"port {P4RUNTIME_PORT} is in use; stop the other switch first")

    setLogLevel("output")
    # Otherwise Mininet raises limits of the whole machine, which three hosts do not need.
    Mininet.inited = True
    network = Mininet(controller=None, build=False)
    try:
        build(network)
        with running_bmv2():
            output(f"{SWITCH} has no program yet, and serves P4Runtime at {P4RUNTIME_HOST}:{P4RUNTIME_PORT}\n")
            CLI(network)
    finally:
        network.stop()
        # Mininet's command line leaves the terminal without line editing.
        if sys.stdin.isatty():
            subprocess.run(["stty", "icanon"], check=False)


if __name__ == "__main__":
    main()
