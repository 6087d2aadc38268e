"""A guest in QEMU, under software emulation. Its only ways out are TAP devices in the current network namespace."""

import shlex
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from image import CARDS, GUEST_ADDRESS, HOST_ADDRESS, mac
from shell import Failure, run, sh, until

BOOT_TIMEOUT = 600
KERNEL_OPTIONS = "root=/dev/vda ro console=ttyS0 quiet mitigations=off no_timer_check cryptomgr.notests norandmaps"
SSH_OPTIONS = [
    *("BatchMode=yes", "IdentitiesOnly=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null"),
    *("LogLevel=error", "ConnectTimeout=20", "KexAlgorithms=curve25519-sha256"),
    *("ControlMaster=auto", "ControlPersist=yes", "ControlPath=ssh.socket"),
]


class Guest:
    """Its disk and console are in the current folder."""

    def __init__(self, image: Path, kernel: str) -> None:
        self.image = image
        self.kernel = kernel
        self.ssh = ["ssh", "-F/dev/null", f"-i{image}/key", *(f"-o{o}" for o in SSH_OPTIONS), f"root@{GUEST_ADDRESS}"]

        run(["qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", image / "disk", "disk"])
        for card in CARDS:
            sh(f"ip tuntap add {card} mode tap vnet_hdr; ip link set {card} up")
        sh(f"ip address add {HOST_ADDRESS}/30 dev control")

    def boot(self, memory: str = "3G") -> None:
        command = ["qemu-system-x86_64", "-nodefaults", "-no-reboot", "-display", "none", "-serial", "file:console.log"]
        command += ["-accel", "tcg", "-machine", "q35", "-cpu", "Westmere", "-m", memory, "-device", "virtio-rng-pci"]
        # The guest's clock counts instructions, so that slow emulation causes no timeouts in it.
        command += ["-icount", "shift=0"]
        files = self.image / self.kernel
        command += ["-kernel", f"{files}.vmlinuz", "-initrd", f"{files}.initrd.img", "-append", KERNEL_OPTIONS]
        command += ["-drive", "file=disk,if=virtio"]
        for card, device in CARDS.items():
            command += ["-netdev", f"tap,id={card},ifname={card},script=no,downscript=no"]
            command += ["-device", f"{device},netdev={card},mac={mac(card)},romfile="]
        self.qemu = subprocess.Popen(command, stdin=subprocess.DEVNULL)

        until("the guest boots", lambda: self.has_ended() or self.sh("echo up"), BOOT_TIMEOUT)
        if self.has_ended():
            raise Failure("QEMU has ended; the card igb needs version 8.0")
        self.set_clock()

    def has_ended(self) -> bool:
        return self.qemu.poll() is not None

    def set_clock(self) -> None:
        """Does the work of NTP. The clock falls behind while the guest computes."""
        self.sh(f"date --set @{time.time()}")

    def sh(self, script: str, data: bytes = b"") -> str:
        return run([*self.ssh, f"set -e; {script}"], data)

    def write(self, file: str, text: str) -> None:
        self.sh(f"install -D --mode 644 /dev/stdin {file}", text.encode())

    def copy(self, *files: str) -> None:
        """Copies files of the current folder to /root."""
        sh(f"tar c {shlex.join(files)} | {shlex.join(self.ssh)} tar xm")

    def stop(self, verb: str) -> None:
        """Runs `systemctl reboot` or `poweroff`. QEMU ends at both."""
        self.sh(f"systemctl --no-block {verb}")
        until("the guest stops", self.has_ended)
        self.disconnect()

    def cut_power(self) -> None:
        self.qemu.kill()
        self.qemu.wait()
        self.disconnect()

    def disconnect(self) -> None:
        # The guest may have closed the connection.
        with suppress(Failure):
            run([*self.ssh, "-O", "exit"])
