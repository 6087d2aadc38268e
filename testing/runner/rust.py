"""Builds the Rust tests, and makes steps of each test binary.

The runner starts the binaries itself, in place of `cargo test`, so that two of them can run side by side.
"""

import json
import os
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from marks import Mark
from steps import LIBTEST_IGNORED, Counts, Report, Step, libtest

CPUS = len(os.sched_getaffinity(0))
# Tests at once, for each CPU, in a binary whose tests mostly wait.
WAITING_TESTS_PER_CPU = 3
# The same for system tests, many of which start several gateways. With more, a slow machine spends its CPUs on the
# timers of idle daemons: the tests end no sooner, and commands miss their deadlines.
SYSTEM_TESTS_PER_CPU = 2
# The same while the lints run. These take the CPU time that the tests leave, so fewer tests at once cost little.
SYSTEM_TESTS_PER_CPU_BESIDE_LINTS = 1


@dataclass(frozen=True)
class Binary:
    """A compiled test binary."""

    name: str
    path: Path
    # The directory of its crate.
    folder: Path
    # Its tests compute, and have no timeouts of a real clock. So they can run beside others, at the lowest priority.
    is_computing: bool
    # Its tests keep the CPUs busy and have such timeouts. So only steps of the lowest priority run beside it.
    is_busy: bool

    def step(self, name: str, arguments: Sequence[str]) -> Step:
        """Runs the binary as `cargo test` does."""
        environment = {"CARGO_MANIFEST_DIR": str(self.folder)}
        command: list[str | Path] = [self.path, *arguments]
        return Step(
            name, command, libtest, self.folder, environment, is_computing=self.is_computing, is_busy=self.is_busy
        )

    def side_by_side(self, tests: Sequence[str], is_beside_lints: bool) -> Step:
        """Runs tests that may share the machine with other steps: unmarked ones, and those with the mark "check"."""
        threads = CPUS * self._tests_per_cpu(is_beside_lints)
        return self.step(self.name, ["--test-threads", str(threads), "--include-ignored", "--exact", *tests])

    def marked_tests(self, name: str, tests: Sequence[str], threads: int) -> Step:
        return self.step(name, ["--test-threads", str(threads), "--ignored", "--exact", *tests])

    def unmarked_tests(self) -> list[str]:
        ignored = set(self._names("--ignored"))
        return [name for name in self._names() if name not in ignored]

    def marks(self) -> dict[str, Mark | None]:
        """The mark of each ignored test, by the test's name. None stands for a reason that is no mark."""
        names = self._names("--ignored")
        if not names:
            return {}
        # Only a run prints the reasons. It runs nothing, because all these tests are ignored.
        output = subprocess.check_output([self.path, "--exact", *names], text=True)
        return {name: Mark.parse(reason) for name, reason in LIBTEST_IGNORED.findall(output)}

    def _tests_per_cpu(self, is_beside_lints: bool) -> int:
        if self.is_computing:
            return 1
        if not self.is_busy:
            return WAITING_TESTS_PER_CPU
        return SYSTEM_TESTS_PER_CPU_BESIDE_LINTS if is_beside_lints else SYSTEM_TESTS_PER_CPU

    def _names(self, *options: str) -> list[str]:
        listed = subprocess.check_output([self.path, "--list", "--format", "terse", *options], text=True)
        return [line.removesuffix(": test") for line in listed.splitlines()]


def test_settings(root: Path) -> dict[str, dict[str, list[str]]]:
    """The table `[package.metadata.tests]` of each manifest, by the manifest's path. Its lists name test binaries."""
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version", "1"], cwd=root)
    found = {}
    for package in json.loads(metadata)["packages"]:
        found[package["manifest_path"]] = (package["metadata"] or {}).get("tests", {})
    return found


def build(report: Report, arguments: Sequence[str]) -> list[Binary] | None:
    """Runs cargo. Returns the test binaries that it has built; None if it fails."""
    command = ["cargo", *arguments, "--locked", "--quiet", "--message-format", "json-render-diagnostics"]
    settings = test_settings(report.root)
    binaries = []

    report.say("...", "building: cargo " + " ".join(arguments))
    with (
        report.running("building") as progress,
        subprocess.Popen(command, cwd=report.root, stdout=subprocess.PIPE, text=True) as cargo,
    ):
        messages = map(json.loads, cargo.stdout or [])
        artifacts = (message for message in messages if message["reason"] == "compiler-artifact")
        for count, artifact in enumerate(artifacts, 1):
            target = artifact["target"]
            progress(f"building: {count} crates, the last one {target['name']}")
            if artifact["profile"]["test"]:
                manifest = artifact["manifest_path"]
                folder = Path(manifest).parent
                kind = target["name"] if target["kind"] == ["test"] else target["kind"][0]
                name = f"Rust {folder.relative_to(report.root)} ({kind})"
                is_computing = kind in settings[manifest].get("computing", [])
                is_busy = kind in settings[manifest].get("busy", [])
                binaries.append(Binary(name, Path(artifact["executable"]), folder, is_computing, is_busy))

    if cargo.returncode:
        report.add("build", Counts(failed=1))
        return None
    report.say("ok", "build")
    return sorted(binaries, key=lambda binary: binary.name)
