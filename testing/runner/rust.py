"""Builds the Rust tests, and makes a step of each test binary."""

import json
import os
import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from sample import SAMPLED
from steps import LIBTEST_IGNORED, Counts, Report, Skipped, Step, libtest

# Test binaries that mostly compute, and have no short timeouts of a real clock. They run beside the others, at the
# lowest priority.
COMPUTING = (
    "Rust controller/core (lib)",
    "Rust controller/routing (lib)",
    "Rust protocols/frm (it)",
    "Rust softswitch/pipeline (lib)",
    "Rust testing/conformance (lib)",
    "Rust testing/simtest (it)",
)
# The tests that `make check` runs by themselves. An unoptimised switch that shares the processors with other tests
# returns its test frames too late under their load, and its gateway withdraws.
ALONE = {"Rust dmux (it)": ["connections::thousands_of_groups_have_members"]}
# Tests at once, for each processor, in the other binaries. Their tests mostly wait.
WAITING_TESTS_PER_PROCESSOR = 3
# The system tests that `make check` repeats on BMv2, without those that read registers or need exact meters.
ON_BMV2 = {
    "Rust dmux (it)": [
        *("attachment::", "endpoints::", "explain::", "gateway::", "groups::", "lan::", "metalinks::", "next_hops::"),
        *("outages::", "path_checks::", "ping::", "protocols::", "registry::", "watch::", "multicast::", "i3::"),
        *("peering::", "real_lan::", "ipv6::"),
        "--skip=explain::both_directions_of_a_metalink",
        "--skip=explain::the_router_of_a_client_during_draining",
        "--skip=groups::programs_share_an_address",
        "--skip=metalinks::metalink_traffic_and_excess_frames",
    ]
}
# The reason in `#[ignore = "needs root and nginx"]`.
NEEDS = re.compile(r"^needs (.+)$")
CLIPPY_ARGUMENTS = ("-D", "warnings")


@dataclass(frozen=True)
class Binary:
    """A compiled test binary."""

    name: str
    path: Path
    # The folder of its crate, relative to the repository's root.
    folder: Path

    def is_computing(self) -> bool:
        return self.name in COMPUTING

    def step(self, root: Path, name: str, arguments: Sequence[str]) -> Step:
        """Runs the binary as `cargo test` does."""
        priority = ["nice", "-n", "19"] if self.is_computing() else []
        environment = {"CARGO_MANIFEST_DIR": str(root / self.folder)}
        return Step(name, [*priority, self.path, *arguments], libtest, self.folder, environment)

    def ordinary_tests(self, root: Path, is_whole: bool) -> Step:
        threads = len(os.sched_getaffinity(0)) * (1 if self.is_computing() else WAITING_TESTS_PER_PROCESSOR)
        alone = [f"--skip={test}" for test in ALONE.get(self.name, [])]
        step = self.step(root, self.name, ["--test-threads", str(threads), "--exact", *alone])
        if is_whole or self.name not in SAMPLED:
            return step
        command = [*step.command, *(f"--skip={test}" for test in SAMPLED[self.name])]
        environment = {**step.environment, "DMUX_TEST_SAMPLE": "1"}
        return replace(step, name=f"{self.name}, a sample", command=command, environment=environment)

    def names(self, *options: str) -> list[str]:
        listed = subprocess.check_output([self.path, "--list", "--format", "terse", *options], text=True)
        return [line.removesuffix(": test") for line in listed.splitlines()]

    def ignored_tests(self) -> list[Skipped]:
        names = self.names("--ignored")
        if not names:
            return []
        # Only a run prints the reasons. It runs nothing, because all these tests are ignored.
        output = subprocess.check_output([self.path, "--exact", *names], text=True)
        return [Skipped(name, reason) for name, reason in LIBTEST_IGNORED.findall(output)]


def needs(ignored: Skipped) -> list[str] | None:
    """The needs that the reason of an ignored test names. None if it has another form."""
    found = NEEDS.match(ignored.reason)
    return found[1].split(" and ") if found else None


def clippy_environment() -> dict[str, str]:
    """The variables that `cargo clippy` sets. With them, `cargo doc` does not check every crate a second time."""
    sysroot = subprocess.check_output(["rustc", "--print", "sysroot"], text=True).strip()
    return {
        "RUSTC_WORKSPACE_WRAPPER": str(Path(sysroot, "bin", "clippy-driver")),
        "CLIPPY_ARGS": "".join(f"{argument}__CLIPPY_HACKERY__" for argument in CLIPPY_ARGUMENTS),
    }


def build(report: Report, arguments: Sequence[str]) -> list[Binary] | None:
    """Runs cargo. Returns the test binaries that it has built; None if it fails."""
    command = ["cargo", *arguments, "--locked", "--quiet", "--message-format", "json-render-diagnostics"]
    binaries = []
    report.say("...", "building: cargo " + " ".join(arguments))
    with (
        report.running("building") as progress,
        subprocess.Popen(command, cwd=report.root, env=report.environment, stdout=subprocess.PIPE, text=True) as cargo,
    ):
        messages = map(json.loads, cargo.stdout or [])
        artifacts = (message for message in messages if message["reason"] == "compiler-artifact")
        for count, artifact in enumerate(artifacts, 1):
            target = artifact["target"]
            progress(f"building: {count} crates, the last one {target['name']}")
            if artifact["profile"]["test"]:
                folder = Path(artifact["manifest_path"]).parent.relative_to(report.root)
                kind = target["name"] if target["kind"] == ["test"] else target["kind"][0]
                binaries.append(Binary(f"Rust {folder} ({kind})", Path(artifact["executable"]), folder))
    if cargo.returncode:
        report.add("build", Counts(failed=1))
        return None
    report.say("ok", "build")
    return sorted(binaries, key=lambda binary: binary.name)
