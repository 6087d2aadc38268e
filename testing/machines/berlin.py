"""The site of the guides in the guest, and its users outside."""

import os
import re
import sys
from pathlib import Path

from guest import Guest
from network import DESKTOP, EDGE, HOLD_S, LAPTOP, RESTART_S, SERVER, Host, blocks, line
from shell import sh, until

DATAGRAMS = f"{sys.executable} {Path(__file__).with_name('datagrams.py')}"
WEB = "198.51.100.20"
ECHO = f"{WEB}:7000/udp"
# The IPv6 router's own address, with the web server's port.
WEB6 = "[2001:db8:7::1]:8080"
FILE_BYTES = 500_000

UPLINK = "[Match]\nName=virtio\n[Network]\nAddress=10.0.1.10/24\nGateway=10.0.1.254\n"
NO_ADDRESS = "[Match]\nName=access\n[Link]\nRequiredForOnline=no\n[Network]\nLinkLocalAddressing=no\n"


def install(guest: Guest) -> None:
    """Installs the package, and starts the daemons of the other machines."""
    guest.write("/etc/systemd/network/20-uplink.network", UPLINK)
    guest.write("/etc/systemd/network/20-access.network", NO_ADDRESS)
    guest.sh("networkctl reload")
    guest.copy("dmux.deb")
    guest.sh("apt install ./dmux.deb")

    sh("".join(blocks("guide/sites.md", "sh anywhere")))
    Path("authority").symlink_to("dmux/authority")
    sh(line("guide/protocols.md", "dmux ca provider").replace("253", "41"))
    sh(line("guide/protocols.md", "dmux ca router"))
    sh(line("guide/groups.md", "dmux ca member") + f" --group {ECHO}")
    guest.copy("berlin", "dmux/authority/ca.crt")
    guest.set_clock()

    Path("www").mkdir()
    Path("www/file").write_bytes(os.urandom(FILE_BYTES))
    SERVER.start("web", f"{sys.executable} -m http.server --directory www --bind :: 8080")
    SERVER.start("echo", f"{DATAGRAMS} serve 203.0.113.7 7000")
    # The web server is on the router's own machine, which the guide's command keeps from clients.
    SERVER.start("router", line("guide/hosts.md", "dmux router --registration") + " --allow-prefix 2001:db8:7::1/128")
    LAPTOP.start("client", line("guide/hosts.md", "dmux client --service").removesuffix(" --inbound no"))
    # The desktop has no IPv4 address, so only a metalink can carry its packets.
    DESKTOP.start("client", line("guide/hosts.md", "dmux client --service 198.51.100.1 --interface"))


def configure(guest: Guest, options: str = "") -> None:
    """Follows "As a package", with further options of `dmux site new`, and adds an access LAN."""
    commands = blocks("guide/sites.md", "sh package")[0].replace("eth0", f"virtio {options}").splitlines()
    *preparation, check, start = commands
    guest.sh("\n".join(preparation))

    sections = blocks("reference/configuration.md", "toml")[0].split("\n\n")
    lan = [section for section in sections if re.search(r'role = "access"|site\.access_links', section)]
    timers = f"[announce]\nhold_s = {HOLD_S}\nrestart_s = {RESTART_S}\n"
    announce = blocks("guide/sites.md", "toml")[0].replace("bfd_ms = 100", "").replace("[announce]\n", timers)
    guest.sh("cat >>/etc/dmux/controller.toml", "\n".join([*lan, announce]).encode())
    # A virtio card reports no speed.
    guest.sh(f"""sed -i '/^role = "wan"/a {line("guide/access.md", "rate = ")}' /etc/dmux/controller.toml""")
    guest.sh("""sed -i '/^OPTIONS/ { /3@/! s/"$/ --port 3@access"/ }' /etc/default/dmux-switch""")
    guest.sh(f"{check}\n{start}")


def create_services(guest: Guest) -> None:
    # No wait, because the units are ready when `systemctl` returns.
    guest.sh(line("guide/groups.md", "dmux group create"))
    guest.sh(f"dmux group create {ECHO} --name echo")
    guest.sh(line("guide/access.md", "dmux metanet create"))
    guest.sh(line("guide/access.md", "dmux access-link create").replace(" lan ", " floor-1 "))
    SERVER.start("member", line("guide/groups.md", "dmux member"))
    SERVER.start("echo-member", f"dmux member --group {ECHO} --server 203.0.113.7:7000 --credentials s1")


def is_announced() -> bool:
    return "via 10.0.1.1 " in EDGE.sh("ip route show 198.51.100.0/24")


def wait_for_announcement(guest: Guest) -> None:
    """Asks the gateway, because BIRD still has the route of an earlier session."""
    until("the session is back", lambda: "announced" in guest.sh("dmux get announcements"))


def download(host: Host, server: str) -> None:
    command = f"curl -fsS --noproxy '*' --connect-timeout 3 --max-time 30 http://{server}/file | cmp - www/file"
    until(f"{host.name} downloads from {server}", lambda: host.sh(command) == "")


def check_uplink() -> None:
    """Checks a group and an IPv6 client."""
    until("the prefix is announced", is_announced)
    download(LAPTOP, WEB)
    download(LAPTOP, WEB6)


def check_services() -> None:
    """Checks a metalink, too."""
    check_uplink()
    download(DESKTOP, WEB6)


def check_order() -> None:
    until("the echo group answers", lambda: LAPTOP.sh(f"echo hello | socat - udp:{WEB}:7000"))
    LAPTOP.sh(f"{DATAGRAMS} check {WEB} 7000")


def status(guest: Guest) -> str:
    return guest.sh("dmux status || true")


def journal(guest: Guest, unit: str) -> str:
    """The log of a unit since its last start."""
    return guest.sh(f"journalctl -o cat _SYSTEMD_INVOCATION_ID=$(systemctl show -P InvocationID {unit})")
