"""The network around the guest, with the addresses of the guides.

guest 10.0.1.10, gateway 10.0.1.1 ── bridge "site" ── edge 10.0.1.254, with BIRD ─┬─ laptop 10.1.0.2
  └── card "access" ── bridge "lan" ── desktop                                    └─ server 203.0.113.7 and .100
"""

import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

from shell import ROOT, run, sh

# BIRD measures the timers of BGP, and a busy guest's clock can be twenty times slower than BIRD's.
# The guest sends a keepalive after a third of the hold time, so that third must outlast its longest busy period.
HOLD_S = 3600
# Twenty times the default.
RESTART_S = 200


@dataclass(frozen=True)
class Host:
    """A network namespace."""

    name: str

    def sh(self, script: str) -> str:
        return run(["ip", "netns", "exec", self.name, "bash", "-ec", script])

    def start(self, name: str, command: str) -> "subprocess.Popen[bytes]":
        """Starts a daemon, which ends with the run at the latest."""
        with Path(f"{self.name}-{name}.log").open("a") as log:
            line = ["ip", "netns", "exec", self.name, "bash", "-c", f"exec {command}"]
            return subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


EDGE = Host("edge")
LAPTOP = Host("laptop")
SERVER = Host("server")
DESKTOP = Host("desktop")


def blocks(page: str, mark: str) -> list[str]:
    """The blocks of code of a page that have this text after their fence."""
    parts = (ROOT / "docs" / page).read_text().split(f"```{mark}\n")
    return [part.partition("```")[0] for part in parts[1:]]


def line(page: str, start: str) -> str:
    """The first command of a page that starts with this text, without its prompt and `sudo`."""
    joined = re.sub(r"\\\n *", "", (ROOT / "docs" / page).read_text())
    lines = (re.sub(r"^(\w*\$|\w+#) ", "", text.strip()).removeprefix("sudo ") for text in joined.splitlines())
    return next(text for text in lines if text.startswith(start))


def build() -> None:
    """Needs a network namespace and a mount namespace of its own, and the guest's TAP devices."""
    sh("mkdir -p /run/netns; mount -t tmpfs tmpfs /run/netns")
    for host in (EDGE, LAPTOP, SERVER, DESKTOP):
        sh(f"ip netns add {host.name}; ip -n {host.name} link set lo up")

    for bridge, host, cards in [("site", EDGE, ["virtio", "e1000e", "igb", "fixed"]), ("lan", DESKTOP, ["access"])]:
        sh(f"ip link add {bridge} up type bridge")
        sh(f"ip link add {host.name} up master {bridge} type veth peer name eth0 netns {host.name}")
        host.sh("ip link set eth0 up")
        for card in cards:
            sh(f"ip link set {card} master {bridge}")
    EDGE.sh("ip address add 10.0.1.254/24 dev eth0; sysctl -w net.ipv4.ip_forward=1")
    EDGE.sh("sysctl -w net.ipv4.conf.{all,eth0}.send_redirects=0")

    for host, net, own in [(LAPTOP, "10.1.0", 2), (SERVER, "203.0.113", 7)]:
        EDGE.sh(f"ip link add {host.name} up type veth peer name eth0 netns {host.name}")
        EDGE.sh(f"ip address add {net}.254/24 dev {host.name}")
        host.sh(f"ip link set eth0 up; ip address add {net}.{own}/24 dev eth0; ip route add default via {net}.254")
    SERVER.sh("ip address add 203.0.113.100/24 dev eth0")

    # Without BFD, because an emulated guest stalls for longer than its intervals.
    options = f"hold time {HOLD_S}; debug {{ states, routes, events }};"
    bird = blocks("guide/routing.md", "bird")[0].replace("bfd on;", options)
    Path("bird.conf").write_text(f'log "bird.log" all;\n{bird}')
    EDGE.start("bird", "bird -f -c bird.conf -s bird.socket")
