"""The cases of `make test-machines`, in order. Each finds the site of the guides running, and leaves it so."""

import re
from contextlib import ExitStack, contextmanager
from pathlib import Path

import berlin
import power_cut
from network import DESKTOP, EDGE, LAPTOP, SERVER, blocks, line
from shell import PATIENCE, sh, until

UNITS = "dmux-switch dmux-controller"


def expect(part, text):
    assert part in text, f"{part!r} is not in:\n{text}"


@contextmanager
def undone_by(guest, commands):
    try:
        yield
    finally:
        guest.sh(commands)


def use_port(guest, device):
    """Restarts the gateway with this as port 1. A new controller has no hold-down from earlier restarts."""
    guest.set_clock()
    guest.sh(f"sed -i 's/1@[^ ]*/1@{device}/' /etc/default/dmux-switch; systemctl restart {UNITS}")


@contextmanager
def other_ports(guest, undo="true"):
    guest.write("/etc/systemd/system/dmux-switch.service.d/xdp.conf", blocks("reference/switch.md", "ini")[0])
    # The cards share a LAN, on which each would answer for the kernel's address.
    guest.sh("systemctl daemon-reload; sysctl -w net.ipv4.conf.all.arp_ignore=1")
    # QEMU's igb sends a batch of datagrams as a single one, from any program.
    guest.sh("ethtool -K igb tx-udp-segmentation off")
    try:
        yield
    finally:
        guest.sh(f"{undo}; for card in e1000e igb fixed; do ip link set $card down; done")
        guest.sh("systemctl revert dmux-switch")
        use_port(guest, "virtio")


def check_port(guest, device, logged="switch started"):
    use_port(guest, device)
    berlin.wait_for_announcement(guest)
    berlin.check_uplink()
    berlin.check_order()
    log = berlin.journal(guest, "dmux-switch")
    expect(logged, log)
    assert "reopening" not in log and "unusable" not in log, log


def test_the_site_serves_ipv6_a_group_and_a_metalink(guest):
    berlin.check_services()
    berlin.check_order()
    expect("20 Mbit/s", guest.sh("dmux get metalinks"))
    expect(sh("dmux --version").removeprefix("dmux ").strip(), guest.sh("dmux get nodes"))
    until("all is well", lambda: "all is well" in guest.sh("dmux status"))
    assert guest.sh(f"systemctl show -P NRestarts {UNITS}").split() == ["0", "0"]


def test_cards_with_their_default_offloads(guest):
    with other_ports(guest):
        for card in ("e1000e", "igb"):
            guest.sh(f"ip link set {card} up")
            check_port(guest, card)
            check_port(guest, f"xdp:{card}", "AF_XDP")
            guest.sh(f"ip link set {card} down")
        check_port(guest, "xdp:virtio", 'mode="copy"')
        guest.sh("ip link set fixed up")
        check_port(guest, "xdp:fixed", "its driver refuses XDP")


def test_a_metalink_has_priority_under_each_qdisc(guest):
    guest.sh("ip link set igb up; sed -i s/950M/450k/ /etc/dmux/controller.toml")
    with other_ports(guest, "sed -i s/450k/950M/ /etc/dmux/controller.toml; tc qdisc del dev igb root"):
        use_port(guest, "igb")
        until("the metalink serves", lambda: DESKTOP.sh("ping -c 1 -W 3 2001:db8:7::1"))
        # The flood is twice the line's rate, and returns by the port that it came from.
        sh("tc qdisc add dev edge root tbf rate 500kbit burst 16k limit 16k")
        EDGE.sh("ip route add 192.0.2.9 via 10.0.1.1")
        flood = LAPTOP.start("flood", "ping -q -s 1200 -i 0.01 -t 3 192.0.2.9")
        try:
            for qdisc in ("pfifo_fast", "fq_codel", "mq"):
                guest.sh(f"tc qdisc replace dev igb root {qdisc}")
                expect(" 0% packet loss", DESKTOP.sh("ping -q -c 50 -i 0.1 -s 1200 -W 10 2001:db8:7::1"))
            guest.sh("systemctl stop dmux-switch")
            log = guest.sh("journalctl -o cat -n 9 -u dmux-switch")
            assert re.search(r"port=1 .*queue_drops=\d{3}", log), f"the flood has not filled the port:\n{log}"
        finally:
            flood.terminate()
            sh("tc qdisc del dev edge root; ip -n edge route del 192.0.2.9")


def test_a_bond_and_its_failover(guest):
    guest.sh("ip link add bond1 up type bond mode active-backup miimon 100")
    with other_ports(guest, "ip link del bond1"):
        guest.sh("ip link set igb master bond1; ip link set e1000e master bond1")
        check_port(guest, "xdp:bond1", "bond1 is a bond")
        guest.sh("ip link set $(cat /sys/class/net/bond1/bonding/active_slave) down")
        berlin.check_uplink()


def test_a_vlan(guest):
    # The host's kernel may lack VLANs, so the guest is the Ethernet switch at the other end of the trunk, too.
    sh("ip link add trunk up type bridge; ip link set igb master trunk; ip link set fixed master trunk")
    guest.sh("""for card in igb fixed; do ip link set $card up; ip link add $card.7 up link $card type vlan id 7; done
        ip link add untag up type bridge; ip link set fixed.7 master untag; ip link set e1000e up master untag""")
    try:
        with other_ports(guest, "ip link del untag; ip link del igb.7; ip link del fixed.7"):
            check_port(guest, "xdp:igb.7", "igb.7 is a vlan")
    finally:
        sh("ip link set igb master site; ip link set fixed master site; ip link del trunk")


def test_a_port_outlives_a_batch_of_datagrams(guest):
    guest.sh("""ip link add br0 up type bridge; ip link set fixed up master br0; ip address add 10.0.1.11 dev br0
        ip route add 10.0.1.1 dev br0; ip link add cable up master br0 type veth peer name port; ip link set port up""")
    with other_ports(guest, "ip link del br0; ip link del port"):
        check_port(guest, "port")
        # SOL_UDP, UDP_SEGMENT, and the length of a datagram.
        guest.sh("head -c 3000 /dev/zero | socat -u - udp:10.0.1.1:51700,setsockopt-int=17:103:1000")
        expect(" 0% packet loss", LAPTOP.sh("ping -c 5 -i 0.2 -W 10 10.0.1.1"))
        if guest.kernel == "stable":
            until("the status has the lost packet", lambda: "port 1 has dropped 1 packet" in berlin.status(guest))


def test_a_port_outlives_datagrams_that_its_card_coalesces(guest):
    berlin.check_uplink()
    guest.sh("ethtool -K virtio rx-udp-gro-forwarding on; echo 5000000 >/sys/class/net/virtio/gro_flush_timeout")
    with other_ports(guest):
        with undone_by(
            guest, "ethtool -K virtio rx-udp-gro-forwarding off; echo 0 >/sys/class/net/virtio/gro_flush_timeout"
        ):
            if guest.kernel == "stable":
                burst = "head -c 30000 /dev/zero | socat -u -b 1000 - udp-sendto:10.0.1.1:51700"
                until("the status names the port", lambda: "[port]" in LAPTOP.sh(burst) + berlin.status(guest))
            else:
                berlin.check_order()
        berlin.check_uplink()


def transfer(guest, host, address):
    """Sends TCP in both directions. A wrong checksum only slows that down, so their count is checked."""
    for direction in ("", "--reverse"):
        command = f"timeout 60 iperf3 --client {address} --port 80 --bytes 2M --connect-timeout 3000 {direction}"
        until(f"{host.name} reaches {address}", lambda command=command: host.sh(command))
    for machine in (guest, host):
        assert machine.sh("nstat -asz TcpInCsumErrors").split()[2] == "0"


def test_daemons_behind_gro_and_against_the_sysctls_of_udev(guest):
    direct = "198.51.100.21"
    sh(f"""dmux ca provider --ca authority --id 8 --protocol 41 --name second --out provider8
        dmux ca router --ca provider8 --address 10.0.1.10 --name r2 --out r2
        dmux ca member --ca authority --group {direct}:80/tcp --address 10.0.1.10 --name s2 --out s2""")
    guest.copy("r2", "s2")
    guest.set_clock()
    guest.write("/etc/sysctl.d/strict.conf", "net.ipv4.conf.*.rp_filter=1\nnet.ipv6.conf.*.disable_ipv6=1\n")
    guest.sh(f"""ip route add 10.0.1.1 via 10.0.1.254; echo 200000 >/sys/class/net/virtio/gro_flush_timeout
        systemd-run --unit iperf iperf3 --server --port 80; dmux group create {direct}:80/tcp --name direct""")
    undo = f"""systemctl stop iperf dmux-client dmux-router member || true; rm /etc/sysctl.d/strict.conf
        dmux group remove {direct}:80/tcp; echo 0 >/sys/class/net/virtio/gro_flush_timeout"""

    with undone_by(guest, undo):
        member = f"dmux member --group {direct}:80/tcp --server 10.0.1.10:80 --credentials /root/s2 --direct"
        guest.sh(f"systemd-run --unit member --service-type notify {member}; udevadm settle")
        transfer(guest, LAPTOP, direct)
        assert "SNAT" not in berlin.journal(guest, "member")

        guest.write("/etc/default/dmux-client", 'OPTIONS="--provider 7 --inbound no --open 80/tcp"\n')
        guest.sh("systemctl start dmux-client; udevadm settle")
        until("the client reaches its router", lambda: guest.sh("ping -c 1 -W 2 2001:db8:7::1"))
        transfer(guest, SERVER, guest.sh("ip -6 -br address show dmux0 scope global").split()[2].partition("/")[0])

        router = "--protocol 41 --provider 8 --address 10.0.1.10 --tun v6 --prefix 2001:db8:8::/48"
        guest.write("/etc/default/dmux-router", f'OPTIONS="{router}"\n')
        guest.sh("sysctl -w net.ipv6.conf.all.forwarding=1")
        guest.sh("cp -r r2 /etc/dmux/router; systemctl start dmux-router; udevadm settle")
        client = EDGE.start("client", "dmux client --provider 8")
        transfer(guest, EDGE, "2001:db8:8::1")

        guest.sh("systemctl restart systemd-networkd; ip route replace 10.0.1.1 via 10.0.1.254")
        until("the router answers", lambda: EDGE.sh("ping -c 1 -W 2 2001:db8:8::1"))
        until("the client reaches its router", lambda: guest.sh("ping -c 1 -W 2 2001:db8:7::1"))
        client.terminate()

        guest.sh("sysctl -w net.ipv6.conf.all.forwarding=0")
        until("the router warns", lambda: "does not forward" in berlin.journal(guest, "dmux-router"))


def test_the_endpoint_runs_or_ends_for_good(guest):
    guest.write("/etc/default/dmux-endpoint", 'OPTIONS="--tunnel 198.51.100.1"\n')
    with undone_by(guest, "systemctl stop dmux-endpoint; systemctl reset-failed"):
        state = guest.sh("systemctl start dmux-endpoint || true; systemctl show -p SubState dmux-endpoint")
        if guest.kernel == "stable":
            expect("SubState=failed", state)
            expect("Linux 6.6", guest.sh("journalctl --sync; journalctl -u dmux-endpoint"))
        else:
            expect("SubState=running", state)


def route_events(since):
    lines = Path("bird.log").read_text()[since:].splitlines()
    return [text for text in lines if "removed" in text or "session closed" in text]


def test_an_upgrade_and_a_restart_of_the_controller_keep_the_route(guest):
    berlin.check_uplink()
    since = len(Path("bird.log").read_text())
    before = guest.sh(f"cat /etc/default/dmux-switch; systemctl show -P MainPID {UNITS}")
    guest.copy("later.deb")
    expect("1 upgraded", guest.sh(line("guide/upgrades.md", "apt install").replace("dmux_*", "later")))
    assert guest.sh(f"cat /etc/default/dmux-switch; systemctl show -P MainPID {UNITS}") == before

    guest.sh(line("guide/upgrades.md", "systemctl restart dmux-controller"))
    berlin.wait_for_announcement(guest)
    berlin.check_services()
    events = route_events(since)
    assert events and not any("removed" in event for event in events), events

    guest.sh(line("guide/upgrades.md", "dmux gateway drain"))
    until("the prefix is withdrawn", lambda: not berlin.is_announced())
    guest.sh(line("guide/upgrades.md", "systemctl restart dmux-switch"))
    guest.sh(line("guide/upgrades.md", "dmux gateway undrain"))
    until("the switch has its flows", lambda: "saved registers are restored" in berlin.journal(guest, "dmux-switch"))
    berlin.check_services()
    until("all is well", lambda: "all is well" in guest.sh(line("guide/upgrades.md", "dmux status")))


def test_a_backup_that_root_restores(guest):
    guest.sh("dmux backup dmux.backup; systemctl stop dmux-controller; rm -r /var/lib/dmux/*")
    guest.sh("dmux restore dmux.backup --config /etc/dmux/controller.toml")
    foreign = guest.sh("find /var/lib/dmux -not -user dmux")
    guest.sh("systemctl start dmux-controller")
    assert not foreign, foreign
    guest.sh("dmux group create web --margin-ms 5")
    berlin.check_services()


def test_a_power_cut(guest):
    guest.sh("sync; dmux metanet create 42 --name last --admit-up-to 1M")
    guest.cut_power()
    guest.boot()
    berlin.wait_for_announcement(guest)
    berlin.check_services()
    expect("last", guest.sh("dmux get metanets"))


def test_the_files_of_commands_outlast_a_power_cut(guest):
    lost = power_cut.losses(guest)
    berlin.wait_for_announcement(guest)
    assert list(lost) == ["unsynced"], lost


def check_withdrawal(guest, verb):
    until("the prefix is announced", berlin.is_announced)
    since = len(Path("bird.log").read_text())
    guest.stop(verb)
    events = route_events(since)
    guest.boot()
    assert events and "removed" in events[0], events


def check_single_answers():
    berlin.check_uplink()
    for address in ("10.0.1.1", "198.51.100.1"):
        pings = LAPTOP.sh(f"ping -c 4 -i 0.5 -W 10 {address}")
        assert "DUP" not in pings and "exceeded" not in pings, pings


def test_a_shared_mac_across_networkd_and_a_reboot(guest):
    guest.write("/etc/sysctl.d/forward.conf", "net.ipv4.ip_forward=1\n")
    guest.sh(f"sysctl -p /etc/sysctl.d/forward.conf; systemctl stop {UNITS}; rm /etc/dmux/controller.toml")
    berlin.configure(guest, "--shared-mac")
    check_single_answers()
    guest.sh("systemctl restart systemd-networkd")
    check_single_answers()
    check_withdrawal(guest, "reboot")
    check_single_answers()
    berlin.check_services()


def test_a_shutdown_without_dbus_withdraws_the_prefix(guest):
    guest.sh("systemctl stop dbus.socket dbus.service")
    check_withdrawal(guest, "poweroff")
    berlin.check_services()


def test_the_units_of_multicast_and_i3_across_their_restart(guest):
    sh("dmux ca provider --ca authority --id 8 --protocol 256 --protocol 257 --name p8 --out p8")
    sh("dmux ca router --ca p8 --address 203.0.113.100 --name r8 --out r8")
    routers = {
        "frm": line("guide/multicast.md", "dmux multicast-router --registration"),
        "i3": line("guide/i3.md", "dmux i3 server"),
    }
    processes = [
        SERVER.start(name, command.replace("7 --credentials r1", "8 --credentials r8"))
        for name, command in routers.items()
    ]
    processes.append(LAPTOP.start("multicast", "dmux client --multicast --key multicast.key"))

    units = "dmux-multicast dmux-i3@ssh"
    guest.write("/etc/default/dmux-multicast", 'OPTIONS="--service 198.51.100.1"\n')
    guest.write(
        "/etc/default/dmux-i3-ssh", f'OPTIONS="listen --to 22 --allow {sh("dmux i3 name --dir desk").strip()}"\n'
    )

    def check(word):
        send = f"echo {word} | socat -u - UDP4-DATAGRAM:239.1.2.3:5000,ip-multicast-ttl=32"
        until("a datagram arrives", lambda: LAPTOP.sh(send) == "" and word in guest.sh("cat /run/received"))
        name = guest.sh("dmux i3 name --dir /var/lib/dmux-i3").strip()
        until("sshd greets", lambda: "SSH-2.0" in LAPTOP.sh(f"timeout 60 dmux i3 connect {name} --dir desk"))

    with undone_by(guest, f"systemctl stop {units} receiver"):
        guest.sh(f"systemctl start {units}")
        guest.sh("systemd-run -u receiver socat -u UDP4-RECV:5000,ip-add-membership=239.1.2.3:0.0.0.0 /run/received")
        check("before")
        guest.sh(f"systemctl restart {units}")
        check("after")
    for process in processes:
        process.terminate()


@contextmanager
def without_the_site(guest):
    guest.sh(f"systemctl stop {UNITS}")
    with undone_by(guest, f"systemctl start {UNITS}"):
        yield


@contextmanager
def as_a_new_machine_with_ufw(guest):
    """The guest has only the package, and a firewall that passes ssh."""
    kept = "/etc/dmux /var/lib/dmux /etc/default/dmux-*"
    guest.sh(f"systemctl disable --now {UNITS}; tar cf site.tar {kept}; rm -rf /etc/dmux/* /var/lib/dmux/*")
    guest.write("/etc/default/dmux-switch", Path("../package/etc/default/dmux-switch").read_text())
    guest.sh("ufw allow 22/tcp; ufw --force enable")
    undo = f"dmux down || true; ufw --force reset; rm -r {kept}; tar xf site.tar -C /; systemctl enable --now {UNITS}"
    with undone_by(guest, undo):
        yield


def join_the_guest(guest, daemons, host, invitation, directory):
    """Runs `dmux join` on a host until `daemons` is closed."""
    token = guest.sh(f"{invitation} 2>/dev/null").strip()
    # A machine refuses a gateway whose clock is far from its own, and the guest's falls behind while it computes.
    guest.set_clock()
    # The controller looks for a step of the clock once a second, by the guest's clock.
    guest.sh("sleep 2")
    daemon = host.start(directory, f"dmux join --foreground --dir {directory} {token}")
    daemons.callback(daemon.wait)
    daemons.callback(daemon.terminate)
    until(f"{host.name} has joined", lambda: "has joined" in Path(f"{host.name}-{directory}.log").read_text())


def check_visit_outlasts(guest, command):
    """A visitor of the gateway's port 8080 sends a long header, byte by byte, while the gateway runs a command."""
    sh("rm -f has-begun may-end")
    Path("slow-visit.sh").write_text(
        r"""exec 3<>/dev/tcp/10.0.1.10/8080
printf 'HEAD /file HTTP/1.0\r\nSlow: ' >&3
for _ in $(seq 30); do printf x >&3; sleep 0.1; done
touch has-begun
while [ ! -e may-end ]; do printf x >&3; sleep 0.1; done
printf '\r\n\r\n' >&3
head -1 <&3 | grep 200
"""
    )
    visit = LAPTOP.start("slow-visit", "bash -e slow-visit.sh")
    try:
        until("the visit has begun", Path("has-begun").exists)
        guest.sh(command)
        until("all is well", lambda: "all is well" in guest.sh("dmux status"))
        sh("touch may-end")
        assert visit.wait(PATIENCE) == 0, f"{command} ends the visit"
    finally:
        visit.kill()


def test_one_command_for_each_machine_across_a_reboot_and_later_changes(guest):
    def command(start):
        return line("guide/start.md", start).replace("203.0.113.1", "10.0.1.10")

    def check(address="10.0.1.10"):
        guest.set_clock()
        until("the client has IPv6", lambda: EDGE.sh("ping -c 1 -W 3 2001:db8:9::2"))
        until(
            "the server answers",
            lambda: LAPTOP.sh(f"curl -sS -m 30 --noproxy '*' {address}:8080/file | cmp - www/file") == "",
        )
        until("all is well", lambda: "all is well" in guest.sh("dmux status"))
        expect("dmux", guest.sh("tc filter show dev dmux-cable ingress"))

    guest.write("/etc/systemd/network/20-uplink.network.d/6.conf", "[Network]\nAddress=2001:db8:9::1/64\n")
    guest.sh("networkctl reload")
    sh("ip address add 2001:db8:9::2/64 dev site")
    with as_a_new_machine_with_ufw(guest), ExitStack() as daemons:
        expect("has no IPv6 address with a default route", guest.sh(f"! {command('dmux up')}"))
        # The IPv6 server is in the gateway's own network.
        up = command("dmux up") + " --allow-prefix 2001:db8:9::2/128"
        said = guest.sh(up)
        expect("is up", said)
        guest.sh("; ".join([*re.findall(r"ufw allow .*", said), "ufw allow 8080/tcp"]))

        for host, kind in ((EDGE, "client"), (SERVER, "member")):
            join_the_guest(guest, daemons, host, command(f"dmux invite {kind}").replace("80", "8080"), f"joined-{kind}")
        check()
        before = guest.sh(f"systemctl show -P MainPID dmux-agent {UNITS}")
        guest.sh(up)
        assert guest.sh(f"systemctl show -P MainPID dmux-agent {UNITS}") == before

        check_visit_outlasts(guest, "systemctl restart dmux-switch dmux-controller dmux-agent")
        check_visit_outlasts(guest, "systemctl kill --signal KILL dmux-agent")
        check()

        guest.stop("reboot")
        guest.boot()
        check()

        guest.sh("dmux backup --with-keys berlin.backup")
        expect("would end for 2 other machines", guest.sh("! dmux leave"))
        assert guest.sh("dmux leave --force >/dev/null; find /etc/dmux /var/lib/dmux -mindepth 1") == ""
        assert "dmux" not in guest.sh("iptables -S; ip6tables -S")
        guest.set_clock()
        expect("is up", guest.sh("dmux up --restore berlin.backup"))
        check()

        with undone_by(guest, "ip address delete 10.0.1.11/24 dev virtio"):
            guest.sh("ip address add 10.0.1.11/24 dev virtio")
            expect("10.0.1.11", guest.sh("dmux up --address 10.0.1.11"))
            check("10.0.1.11")


def test_a_container_behind_ufw_joins_and_leaves(guest):
    def on_gateway(words):
        return EDGE.sh(f"DMUX_DIR=joined-gateway dmux {words}")

    def join():
        token = on_gateway("invite member --group 80/tcp 2>/dev/null").strip()
        guest.set_clock()
        return f"dmux join {token}"

    # The edge has several addresses, and this one does not face the guest.
    gateway = EDGE.start("up", "dmux up --foreground --dir joined-gateway --name paris --address 10.1.0.254")
    with ExitStack() as cleanup:
        cleanup.callback(gateway.wait)
        cleanup.callback(gateway.terminate)
        until("the gateway is up", lambda: on_gateway("status"))
        cleanup.enter_context(as_a_new_machine_with_ufw(guest))
        cleanup.enter_context(undone_by(guest, "podman rm --force --time 0 web"))
        expect("nothing listens on port 80", guest.sh(f"! {join()}"))

        guest.sh("install -D /bin/busybox box/busybox; echo hello >box/index.html")
        guest.sh("podman run --detach --name web --publish 80:8080 --rootfs /root/box /busybox httpd -f -p 8080")
        until(
            "the container is served",
            lambda: "visitors reach the server at 10.1.0.254:80/tcp" in guest.sh("dmux status"),
        )
        assert LAPTOP.sh("curl -fsS -m 60 --noproxy '*' 10.1.0.254") == "hello\n"

        on_gateway("machine remove berlin")
        expect("visitors reach the server", guest.sh(join()))
        guest.sh("dmux leave")
        assert "berlin" not in on_gateway("get machines")


@contextmanager
def with_memory(guest, size):
    guest.stop("reboot")
    guest.boot(size)
    try:
        yield
    finally:
        guest.stop("reboot")
        guest.boot()


def test_a_gateway_with_one_core_and_512_mb_serves_heavy_traffic(guest):
    def is_served():
        return LAPTOP.sh("curl -sS -m 60 --noproxy '*' 10.0.1.10:8080/file | cmp - www/file") == ""

    def connect_until_compiled():
        # New connections pass the switch's workers, which compile the program after some thousand packets.
        LAPTOP.sh("curl -fsS -m 60 --noproxy '*' -H 'Connection: close' '10.0.1.10:8080/?[1-200]' >/dev/null")
        return "now runs as machine code" in berlin.journal(guest, "dmux-switch")

    with as_a_new_machine_with_ufw(guest), with_memory(guest, "512M"), ExitStack() as daemons:
        assert guest.sh("nproc; swapon --show") == "1\n"
        said = guest.sh("dmux up --address 10.0.1.10")
        guest.sh("; ".join([*re.findall(r"ufw allow .*", said), "ufw allow 8080/tcp"]))
        join_the_guest(guest, daemons, SERVER, "dmux invite member --group 8080/tcp", "joined-small")

        until("the server answers", is_served)
        until("the switch has compiled its program", connect_until_compiled, 900)
        assert is_served()
        assert guest.sh("grep oom_kill /proc/vmstat") == "oom_kill 0\n"
        assert guest.sh(f"systemctl show -P NRestarts dmux-agent {UNITS}").split() == ["0", "0", "0"]


def test_the_tests_of_ports(guest):
    guest.copy("port-tests")
    with without_the_site(guest):
        # The tests of failed openings try some hundred ports, which does not depend on the kernel.
        results = guest.sh("./port-tests --include-ignored --test-threads 2 --skip opening")
        assert " 0 passed" not in results, results


def test_the_plain_lab(guest):
    with without_the_site(guest):
        guest.sh("dmux lab")


def test_the_lab_of_hosts(guest):
    with without_the_site(guest):
        guest.sh("dmux lab hosts")
