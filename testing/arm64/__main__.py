"""`make test-arm64`: the release's binary for arm64 under QEMU, with the first lab, the pipeline's tests and PTF.

The console of each case's guest is in target/arm64/CASE. Needs root, and what `make dist` needs to compile for arm64.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from guest import CASE_TIMEOUT, Guest, GuestError, download_debian

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
CACHE = TARGET / "arm64"
DEBIAN = CACHE / "debian"
DMUX = {Path("/usr/bin/dmux"): TARGET / "aarch64-unknown-linux-gnu/release/dmux"}
PIPELINE_TESTS = CACHE / "pipeline-tests"
# The Debian package of each program.
PROGRAMS = {
    "qemu-system-aarch64": "qemu-system-arm",
    "mmdebstrap": "mmdebstrap",
    "cpio": "cpio",
    "depmod": "kmod",
    "ip": "iproute2",
}

# PTF runs on this machine. The guest's eth0 carries P4Runtime, and eth1 to eth4 are the switch's ports.
HOST_ADDRESS = "192.0.2.253"
GUEST_ADDRESS = "192.0.2.254"
# The ports and the MTU of ptf-tests/run.py.
PORTS = (1, 2, 170, 341)
PORT_MTU = 4000
# Without IPv6, the guest's kernel sends no frames of its own, which PTF would take for those of the switch.
SWITCH = f"""
echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6
ip address add {GUEST_ADDRESS}/30 dev eth0
ip link set eth0 up
for port in eth1 eth2 eth3 eth4; do ip link set $port mtu {PORT_MTU} up; done
dmux switch --p4runtime {GUEST_ADDRESS}:9559 --device-id 1 --cpu-port 510 --priority-queues 8 --compile-at-load \\
    {" ".join(f"--port {port}@eth{number}" for number, port in enumerate(PORTS, 1))} &
until netstat -tln | grep -q :9559; do kill -0 $!; sleep 1; done
echo the switch listens
wait
"""


def build() -> None:
    """Builds the binary as `make dist` does, and the tests of the switch from the same libraries."""
    cargo: list[str | Path] = [ROOT / "deploy/packaging/with-old-glibc", "arm64", "cargo"]
    subprocess.run([*cargo, "build", "--release", "--locked", "--bin", "dmux"], cwd=ROOT, check=True)

    command = [*cargo, "test", "--release", "--locked", "--package", "dmux-softswitch", "--test", "it", "--no-run"]
    messages = subprocess.check_output([*command, "--message-format=json-render-diagnostics"], cwd=ROOT)
    for message in map(json.loads, messages.splitlines()):
        if message.get("executable") and message["target"]["name"] == "it":
            shutil.copy(message["executable"], PIPELINE_TESTS)


def expect(summary: str, output: str) -> str:
    """Returns the line that counts the passed tests. An exit status alone would also be 0 if none had run."""
    found = re.search(summary, output)
    if not found:
        raise GuestError(f"the output lacks `{summary}`")
    return found[0]


def lab() -> str:
    guest = Guest(DEBIAN, CACHE / "lab", "dmux lab", DMUX)
    return expect(r"([1-9]\d*) of \1 steps passed", guest.run())


def pipeline() -> str:
    """These tests give the same packets to the machine code and to the interpreter, and compare the results."""
    # The tests read the gateway's program at softswitch/../bmv2-configs, so both directories must exist in the guest.
    program, manifest = ROOT / "bmv2-configs/gateway.json", ROOT / "softswitch/Cargo.toml"
    files = {Path("/usr/bin/tests"): PIPELINE_TESTS, program: program, manifest: manifest}

    guest = Guest(DEBIAN, CACHE / "pipeline", "tests --color never pipeline_", files)
    return expect(r"[1-9]\d* passed; 0 failed", guest.run())


def create_links() -> list[str]:
    """Returns the TAP devices for the guest's eth0 to eth4."""
    Path("/proc/sys/net/ipv6/conf/default/disable_ipv6").write_text("1")
    taps = ["control", *(f"port{port}" for port in PORTS)]
    commands = [f"tuntap add {tap} mode tap\nlink set {tap} up" for tap in taps]
    commands += [f"link set port{port} mtu {PORT_MTU}" for port in PORTS]
    commands += [f"address add {HOST_ADDRESS}/30 dev control"]
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
    return taps


def ptf() -> str:
    guest = Guest(DEBIAN, CACHE / "ptf", SWITCH, DMUX, create_links())
    command: list[str | Path] = [ROOT / ".venv/bin/python", ROOT / "ptf-tests/run.py"]
    command += ["--address", f"{GUEST_ADDRESS}:9559", *(f"--port={port}@port{port}" for port in PORTS)]

    log = guest.directory / "ptf.log"
    with guest.running_until(re.compile("the switch listens")), log.open("w") as output:
        subprocess.run(command, stdout=output, stderr=subprocess.STDOUT, timeout=CASE_TIMEOUT, check=True)
    # The embedded switch has all that the tests need, so none may be skipped.
    return expect(r"(?m)^[1-9]\d* passed, 0 failed$", log.read_text())


CASES = {"lab": lab, "pipeline": pipeline, "ptf": ptf}


def run_cases(names: list[str]) -> int:
    failed = 0
    for name in names:
        try:
            print(f"ok      {name}: {CASES[name]()}", flush=True)
        except (GuestError, subprocess.SubprocessError) as error:
            failed += 1
            print(f"FAILED  {name}: {error}; the logs are in {CACHE / name}", flush=True)
    print(f"{len(names) - failed} passed, {failed} failed")
    return 1 if failed else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="testing/arm64", description=__doc__)
    parser.add_argument("--only", choices=CASES, help="run only this case")
    parser.add_argument("--no-build", action="store_true", help="use the binaries of the last run")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        return run_cases([options.only] if options.only else list(CASES))

    if os.geteuid() != 0:
        parser.error("run this as root, which the guest's TAP devices need")
    if missing := [package for program, package in PROGRAMS.items() if not shutil.which(program)]:
        parser.error(f"programs are missing: apt install {' '.join(missing)}")
    if not (ROOT / ".venv").exists():
        parser.error("PTF is not installed; `make test` installs it")

    CACHE.mkdir(parents=True, exist_ok=True)
    if not options.no_build:
        build()
    download_debian(DEBIAN)

    # The network has no way out, and all processes end with these namespaces.
    alone = ["unshare", "--net", "--pid", "--fork", "--kill-child"]
    return subprocess.call([*alone, sys.executable, str(ROOT / "testing/arm64"), "--inside", *sys.argv[1:]])


if __name__ == "__main__":
    sys.exit(main())
