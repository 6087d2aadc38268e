"""A small arm64 guest in QEMU, with Debian's kernel. It has no disk: it boots from memory, and runs one script.

The whole machine is emulated, so that the switch's ports use a kernel for arm64, too.
"""

import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

SUITE = "bookworm"
PACKAGES = "busybox-static,libgcc-s1,linux-image-cloud-arm64"
LIBRARIES = ["ld-linux-aarch64.so.1", "libc.so.6", "libdl.so.2", "libgcc_s.so.1", "libm.so.6", "libpthread.so.0"]
MODULES = ["virtio_pci", "virtio_net"]
# In seconds. A case takes about a minute on an idle machine.
CASE_TIMEOUT = 1800

INIT = """#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/bin:/usr/bin HOME=/tmp
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
for module in /modules/*; do insmod "$module"; done
ip link set lo up
sh -e /script
echo "the script exits with $?"
poweroff -f
"""
EXIT_LINE = re.compile(r"the script exits with (\d+)")


class GuestError(Exception):
    """The guest has not done what its script says."""


def download_debian(directory: Path) -> None:
    """Only unpacks the packages, so no program for arm64 has to run here."""
    if directory.exists():
        return
    incomplete = directory.with_suffix(".incomplete")
    shutil.rmtree(incomplete, ignore_errors=True)
    options = ["--quiet", "--variant=extract", "--architectures=arm64", f"--include={PACKAGES}"]
    subprocess.run(["mmdebstrap", *options, SUITE, incomplete], check=True)
    incomplete.rename(directory)


def copy(source: Path, destination: Path) -> None:
    destination.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, destination)


def modules_in_order(debian: Path) -> list[Path]:
    """The files of MODULES, each after those that it depends on."""
    version = next((debian / "lib/modules").iterdir()).name
    subprocess.run(["depmod", "--basedir", debian, version], check=True)
    command: list[str | Path] = ["modprobe", "--dirname", debian, "--set-version", version, "--show-depends", "--all"]
    listing = subprocess.check_output([*command, *MODULES], text=True)
    return [Path(file) for file in dict.fromkeys(re.findall(r"^insmod (\S+)", listing, re.MULTILINE))]


@dataclass
class Guest:
    # Unpacked by `download_debian`.
    debian: Path
    # For the guest's root and its console's log.
    directory: Path
    script: str
    # Files of this machine, by their paths in the guest.
    files: dict[Path, Path]
    # TAP devices of the current network namespace. They become eth0, eth1 and so on.
    taps: list[str] = field(default_factory=list)

    @property
    def console(self) -> Path:
        return self.directory / "console.log"

    def output(self) -> str:
        return self.console.read_text(errors="replace")

    def write_root(self, root: Path) -> None:
        for mount_point in ("dev", "proc", "sys", "tmp"):
            (root / mount_point).mkdir(parents=True)

        libraries = self.debian / "lib/aarch64-linux-gnu"
        for library in LIBRARIES:
            copy(libraries / library, root / "lib" / library)
        copy(self.debian / "bin/busybox", root / "bin/busybox")

        # The numbers keep the order in which INIT must load the modules.
        for number, module in enumerate(modules_in_order(self.debian)):
            copy(module, root / "modules" / f"{number:02}-{module.name}")

        for in_guest, source in self.files.items():
            copy(source, root / in_guest.relative_to("/"))
        (root / "script").write_text(self.script)
        (root / "init").write_text(INIT)
        (root / "init").chmod(0o755)

    def write_initramfs(self) -> Path:
        shutil.rmtree(self.directory, ignore_errors=True)
        root = self.directory / "root"
        self.write_root(root)

        subprocess.run("find . | cpio --quiet --create --format newc > ../initramfs", shell=True, cwd=root, check=True)
        shutil.rmtree(root)
        return self.directory / "initramfs"

    def command(self) -> list[str | Path]:
        command: list[str | Path] = ["qemu-system-aarch64", "-nodefaults", "-no-reboot", "-display", "none"]
        # The CPU of the Raspberry Pi 4 and of the first Graviton, which has no instruction beyond ARMv8.0 and AES.
        command += ["-accel", "tcg", "-machine", "virt", "-cpu", "cortex-a72", "-m", "3G"]
        command += ["-kernel", next((self.debian / "boot").glob("vmlinuz-*")), "-initrd", self.write_initramfs()]
        command += ["-append", "console=ttyAMA0 quiet panic=-1 mitigations=off cryptomgr.notests"]
        command += ["-serial", f"file:{self.console}"]

        for tap in self.taps:
            command += ["-netdev", f"tap,id={tap},ifname={tap},script=no,downscript=no"]
            command += ["-device", f"virtio-net-pci,netdev={tap},romfile="]
        if not self.taps:
            # The clock counts instructions, so that slow emulation causes no timeouts. A guest with links must keep the
            # time of the machine at their other ends.
            command += ["-icount", "shift=0"]
        return command

    @contextmanager
    def running_until(self, line: re.Pattern[str]) -> Iterator[re.Match[str]]:
        """Boots the guest, and waits until it prints the line. The guest runs until the context ends."""
        command = self.command()
        self.console.touch()
        with subprocess.Popen(command, stdin=subprocess.DEVNULL) as qemu:
            try:
                yield self.wait_for(line, qemu)
            finally:
                qemu.kill()

    def wait_for(self, line: re.Pattern[str], qemu: "subprocess.Popen[bytes]") -> re.Match[str]:
        deadline = time.monotonic() + CASE_TIMEOUT
        while time.monotonic() < deadline:
            # Before the output is read, so that the last line of a guest that has just stopped is not missed.
            has_stopped = qemu.poll() is not None
            if found := line.search(self.output()):
                return found
            if has_stopped:
                raise GuestError(f"the guest has stopped without printing `{line.pattern}`")
            time.sleep(0.5)
        raise GuestError(f"the guest has not printed `{line.pattern}` within {CASE_TIMEOUT} s")

    def run(self) -> str:
        """Runs the script, which must succeed. Returns its output."""
        with self.running_until(EXIT_LINE) as exit_line:
            if exit_line[1] != "0":
                raise GuestError(exit_line[0])
        return self.output()
