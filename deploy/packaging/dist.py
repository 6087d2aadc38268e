#!/usr/bin/env python3
"""Builds the files of a release in target/dist: `make dist`.

Each architecture gets a Debian package and an archive, whose binary needs only glibc 2.17. SHA256SUMS lists them all.
"""

import argparse
import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from dataclasses import dataclass
from pathlib import Path

import licenses

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
DIST = TARGET / "dist"
# with-old-glibc and the package's variant in dmux/Cargo.toml have the same version.
OLDEST_GLIBC = (2, 17)
# The programs that with-old-glibc does not check, each with the command that installs it.
PROGRAMS = {
    "cargo-deb": "cargo install cargo-deb",
    "dpkg-deb": "apt install dpkg",
    "readelf": "apt install binutils",
}


class DistError(Exception):
    """The files cannot be built, or are not fit for a release."""


@dataclass(frozen=True)
class Architecture:
    debian_name: str
    cpu: str

    @property
    def rust_target(self) -> str:
        return f"{self.cpu}-unknown-linux-gnu"

    @property
    def build_directory(self) -> Path:
        return TARGET / self.rust_target / "release"

    @property
    def binary(self) -> Path:
        return self.build_directory / "dmux"


ARCHITECTURES = [Architecture("amd64", "x86_64"), Architecture("arm64", "aarch64")]


def run(*command: str | Path) -> None:
    subprocess.run(command, cwd=ROOT, check=True)


def output_of(*command: str | Path) -> str:
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def run_for(architecture: Architecture, *command: str) -> None:
    run(HERE / "with-old-glibc", architecture.debian_name, *command)


def check_tools(architectures: list[Architecture]) -> None:
    """Fails at once for a tool that would otherwise be missed after minutes of compiling."""
    for program, installation in PROGRAMS.items():
        if not shutil.which(program):
            raise DistError(f"{program} is not on PATH; run `{installation}`")

    for architecture in architectures:
        run_for(architecture, "true")


def newest_glibc(version_information: str) -> tuple[int, ...]:
    """The newest version of glibc that the output of `readelf --version-info` names."""
    versions = re.findall(r"Name: GLIBC_([\d.]+)", version_information)
    if not versions:
        raise DistError("readelf names no version of glibc for the binary")
    return max(tuple(map(int, version.split("."))) for version in versions)


def build_binary(architecture: Architecture) -> None:
    run_for(architecture, "cargo", "build", "--release", "--locked", "--bin", "dmux")

    # The linker silently takes this machine's glibc if the flags of a user or a crate put it first.
    needed = newest_glibc(output_of("readelf", "--version-info", architecture.binary))
    if needed > OLDEST_GLIBC:
        version = ".".join(map(str, needed))
        raise DistError(f"{architecture.binary} needs glibc {version}; build without your own flags for the linker")


def native_dmux(built: list[Architecture]) -> list[str | Path]:
    """A command that runs dmux on this machine."""
    for architecture in built:
        if architecture.cpu == platform.machine():
            return [architecture.binary]
    return ["cargo", "run", "--quiet", "--locked", "--bin", "dmux", "--"]


def write_documents(architecture: Architecture, dmux: list[str | Path], book: Path) -> None:
    """Puts the generated files of the package where dmux/Cargo.toml expects them."""
    directory = architecture.build_directory
    for generated in ("book", "manual"):
        shutil.rmtree(directory / generated, ignore_errors=True)

    shutil.copytree(book, directory / "book")
    output_of(*dmux, "manual", "--out", directory / "manual")
    (directory / "LICENSE.crates").write_text(licenses.of_linked_crates(ROOT, architecture.rust_target))


def build_package(architecture: Architecture, directory: Path) -> Path:
    # The release profile has stripped the binary.
    options = ["--no-build", "--no-strip", "--variant", "dist", "--target", architecture.rust_target]
    output_of("cargo", "deb", "--package", "dmux", *options, "--output", f"{directory}/")
    return next(directory.glob(f"*_{architecture.debian_name}.deb"))


def owned_by_root(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = "root"
    return member


def build_archive(package: Path) -> None:
    """Packs what the package installs below /usr, so that the two cannot differ."""
    with tempfile.TemporaryDirectory(prefix="dmux-archive-") as unpacked:
        run("dpkg-deb", "--extract", package, unpacked)
        with tarfile.open(package.with_suffix(".tar.gz"), "w:gz") as archive:
            archive.add(Path(unpacked, "usr"), arcname=package.stem, filter=owned_by_root)


def write_checksums(directory: Path) -> None:
    """The format is that of `sha256sum`."""
    lines = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in sorted(directory.iterdir())]
    (directory / "SHA256SUMS").write_text("".join(lines))


def build(architectures: list[Architecture]) -> None:
    # A failed build must not leave files of an earlier commit that look like its result.
    shutil.rmtree(DIST, ignore_errors=True)
    check_tools(architectures)

    book = TARGET / "book"
    run(sys.executable, ROOT / "deploy" / "book", "--out", book)

    for architecture in architectures:
        build_binary(architecture)

    DIST.mkdir()
    for architecture in architectures:
        write_documents(architecture, native_dmux(architectures), book)
        build_archive(build_package(architecture, DIST))
    write_checksums(DIST)


def main() -> int:
    parser = argparse.ArgumentParser(prog="make dist", description=__doc__)
    names = [architecture.debian_name for architecture in ARCHITECTURES]
    parser.add_argument("--only", choices=names, help="build for one architecture")
    only = parser.parse_args().only

    try:
        build([architecture for architecture in ARCHITECTURES if only in (None, architecture.debian_name)])
    except (DistError, OSError, subprocess.CalledProcessError) as error:
        print(f"dist: {error}", file=sys.stderr)
        return 1

    for file in sorted(DIST.iterdir()):
        print(file)
    return 0


if __name__ == "__main__":
    sys.exit(main())
