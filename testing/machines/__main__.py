"""`make test-machines`: the package in Debian guests, one for each kernel, at the same time.

The logs of each guest and of the machines around it are in target/machines/KERNEL.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import berlin
import image
import network
import test_guest
from guest import Guest
from shell import ROOT, Failure, run, sh

TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
CACHE = TARGET / "machines"
# The Debian package of each program.
PROGRAMS = {
    "qemu-system-x86_64": "qemu-system-x86",
    "qemu-img": "qemu-utils",
    "mke2fs": "e2fsprogs",
    "ssh": "openssh-client",
    "bird": "bird2",
    "ping": "iputils-ping",
    **{program: program for program in ("debootstrap", "curl", "iperf3", "socat")},
}


def cases(only: str) -> list[Callable[[Guest], None]]:
    return [case for name, case in vars(test_guest).items() if name.startswith("test_") and re.search(only, name)]


def build() -> None:
    """Builds the files that guests get: the package, the same as a later version, and the tests of the switch."""
    subprocess.run(
        ["make", "deb", f"DEB_OPTIONS=--fast --compress-system --output '{CACHE}/built.deb'"], cwd=ROOT, check=True
    )
    # Uncompressed, because a guest takes a minute to unpack xz.
    sh("""rm -rf package; dpkg-deb --raw-extract built.deb package; dpkg-deb -Znone --build package dmux.deb
        sed -i '/^Version/ s/$/+later/' package/DEBIAN/control; dpkg-deb -Znone --build package later.deb""")

    # Optimised, because emulation is slow. With the whole workspace, the libraries are those of the package.
    command = ["cargo", "test", "--release", "--workspace", "--test", "in_guests", "--no-run"]
    messages = subprocess.check_output([*command, "--message-format=json-render-diagnostics"], cwd=ROOT)
    for message in map(json.loads, messages.splitlines()):
        if message.get("executable") and message["target"]["name"] == "in_guests":
            run(["strip", "-o", "port-tests", message["executable"]])


def run_case(guest: Guest, case: Callable[[Guest], None]) -> bool:
    began = time.monotonic()
    name = case.__name__.removeprefix("test_")
    try:
        guest.set_clock()
        case(guest)
    except (Failure, AssertionError):
        print(f"FAILED  {guest.kernel}: {name}\n{traceback.format_exc()}", flush=True)
        with suppress(Failure):
            Path(f"{name}.log").write_text(guest.sh("journalctl --lines 400; ss -tuanp") + berlin.status(guest))
        return False
    print(f"ok      {guest.kernel}: {name} ({time.monotonic() - began:.0f} s)", flush=True)
    return True


def the_guide(guest: Guest) -> None:
    berlin.install(guest)
    berlin.configure(guest)
    berlin.create_services(guest)


def run_guest(kernel: str, only: str) -> None:
    """Runs the cases inside the namespaces, and writes the number of those that pass to a file."""
    os.environ["PATH"] = f"{CACHE}/package/usr/bin:{os.environ['PATH']}"
    guest = Guest(CACHE / "image", kernel)
    network.build()
    guest.boot()
    print(f"        {kernel}: Linux {guest.sh('uname -r').strip()}", flush=True)
    if run_case(guest, the_guide):
        Path("passed").write_text(str(sum(run_case(guest, case) for case in cases(only))))


def start_guest(kernel: str, only: str) -> "subprocess.Popen[bytes]":
    folder = CACHE / kernel
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for file in ("dmux.deb", "later.deb", "port-tests"):
        os.link(CACHE / file, folder / file)
    (folder / "passed").write_text("0")

    # The network has no way out, and all processes end with these namespaces.
    alone = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    script = str(ROOT / "testing/machines")
    return subprocess.Popen(
        [*alone, sys.executable, script, "--inside", "--kernel", kernel, "--only", only], cwd=folder
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="testing/machines", description=__doc__)
    parser.add_argument("--kernel", choices=image.KERNELS, help="run only this guest")
    parser.add_argument("--only", default="", metavar="PATTERN", help="run only the cases whose name matches")
    parser.add_argument("--no-build", action="store_true", help="use the package and the tests of the last run")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        run_guest(options.kernel, options.only)
        return 0

    if os.geteuid() != 0:
        parser.error("run this as root, which debootstrap needs")
    if missing := [package for program, package in PROGRAMS.items() if not shutil.which(program)]:
        parser.error(f"programs are missing: apt install {' '.join(missing)}")
    if not cases(options.only):
        parser.error(f"no case of test_guest.py matches {options.only!r}")

    CACHE.mkdir(parents=True, exist_ok=True)
    os.chdir(CACHE)
    if not options.no_build:
        build()
    image.ensure(CACHE)

    kernels = [options.kernel] if options.kernel else list(image.KERNELS)
    for guest in [start_guest(kernel, options.only) for kernel in kernels]:
        guest.wait()
    passed = sum(int((CACHE / kernel / "passed").read_text()) for kernel in kernels)
    failed = len(kernels) * len(cases(options.only)) - passed
    print(f"{passed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
