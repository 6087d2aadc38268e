"""The disk of a Debian guest without dmux. Building it is the only step that downloads anything."""

import hashlib
import shutil
import sys
from pathlib import Path

from shell import run

SUITE = "bookworm"
# The suite of each kernel, the oldest first.
KERNELS = {"stable": SUITE, "backports": f"{SUITE}-backports"}
PACKAGES = [
    *("systemd-sysv", "udev", "dbus", "kmod", "procps", "e2fsprogs", "openssh-server"),
    *("iproute2", "ethtool", "iputils-ping", "curl", "iperf3", "socat", "strace"),
    *("ufw", "podman", "crun", "netavark", "busybox-static"),
]
# The cards by their names in the guest and of their TAP devices, as devices of QEMU.
CARDS = {
    "control": "virtio-net-pci",
    "virtio": "virtio-net-pci",
    "e1000e": "e1000e",
    "igb": "igb",
    # Its hypervisor does not let it turn offloads off, so its driver refuses XDP.
    "fixed": "virtio-net-pci,ctrl_guest_offloads=off",
    "access": "virtio-net-pci",
}
# The two ends of the card "control", for ssh.
HOST_ADDRESS = "192.0.2.253"
GUEST_ADDRESS = "192.0.2.254"


def mac(card: str) -> str:
    return f"52:54:00:00:01:{list(CARDS).index(card):02x}"


def ensure(cache: Path) -> Path:
    """The folder with disk, kernels and key. It is built again when this file changes."""
    folder = cache / "image"
    stamp = folder / "recipe.sha256"
    digest = hashlib.sha256(Path(__file__).read_bytes()).hexdigest()
    if not (stamp.exists() and stamp.read_text() == digest):
        print("building the guest", flush=True)
        shutil.rmtree(folder, ignore_errors=True)
        run(["unshare", "--mount", "--pid", "--fork", "--kill-child", sys.executable, __file__, folder])
        stamp.write_text(digest)
    return folder


def write(root: Path, name: str, text: str) -> Path:
    file = root / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    return file


def install(root: Path, folder: Path) -> None:
    run(["debootstrap", "--variant=minbase", SUITE, root])
    sources = (root / "etc/apt/sources.list").read_text()
    write(root, "etc/apt/sources.list.d/backports.list", sources.replace(SUITE, KERNELS["backports"]))
    shutil.copy("/etc/hosts", root / "etc")
    no_daemons = write(root, "usr/sbin/policy-rc.d", "#!/bin/sh\nexit 101\n")
    no_daemons.chmod(0o755)

    # A small initramfs, because unpacking it is emulated, too.
    write(root, "etc/initramfs-tools/conf.d/small", "MODULES=list\nRESUME=none\nFSTYPE=ext4\n")
    write(root, "usr/share/initramfs-tools/modules.d/disk", "virtio_pci\nvirtio_blk\next4\ncrc32c_generic\n")

    run(["mount", "-t", "proc", "proc", root / "proc"])
    apt = ["chroot", str(root), "env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-y", "--no-install-recommends"]
    run([*apt, "update"])
    run([*apt, "install", *PACKAGES])
    for kernel, suite in KERNELS.items():
        run([*apt, "install", "--target-release", suite, "linux-image-amd64"])
        for file in ("vmlinuz", "initrd.img"):
            shutil.copy(root / file, folder / f"{kernel}.{file}")
    run([*apt, "clean"])
    run(["umount", root / "proc"])
    no_daemons.unlink()


def configure(root: Path, folder: Path) -> None:
    write(root, "etc/hostname", "berlin\n")
    write(root, "etc/hosts", "127.0.0.1 localhost berlin\n")
    write(root, "etc/resolv.conf", "")
    write(root, "etc/fstab", "/dev/vda / ext4 defaults 0 1\n")
    # Without lists of packages, apt starts quickly.
    for lists in ("etc/apt/sources.list", "etc/apt/sources.list.d/backports.list"):
        (root / lists).unlink()

    network = root / "etc/systemd/network"
    for card in CARDS:
        write(network, f"10-{card}.link", f"[Match]\nPermanentMACAddress={mac(card)}\n[Link]\nName={card}\n")
    write(network, "10-control.network", f"[Match]\nName=control\n[Network]\nAddress={GUEST_ADDRESS}/30\n")
    run(["chroot", root, "systemctl", "enable", "systemd-networkd"])
    shutil.rmtree(root / "etc/systemd/system/timers.target.wants")

    run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", folder / "key"])
    write(root, "root/.ssh/authorized_keys", (folder / "key.pub").read_text())
    write(root, "etc/ssh/sshd_config.d/quick.conf", "UsePAM no\n")


def build(folder: Path) -> None:
    """Needs a mount namespace of its own."""
    root = folder / "root"
    root.mkdir(parents=True)
    # In memory, because dpkg syncs each file.
    run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", root])
    install(root, folder)
    configure(root, folder)
    run(["mke2fs", "-q", "-t", "ext4", "-d", root, folder / "disk", "4G"])


if __name__ == "__main__":
    build(Path(sys.argv[1]))
