#!/usr/bin/env python3
"""`make test`: all checks that need no special machine; the fastest ones run first.

Creates a Python venv in .venv, and again when ptf-tests/requirements.txt changes. A failed step does not stop the
later ones. The last line has the counts of all tests. The exit status is 0 only if all passed.
"""

import argparse
import hashlib
import os
import re
import shutil
import subprocess
import sys
import time
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
DASHBOARD = ROOT / "dmux" / "dashboard"
VENV = ROOT / ".venv"
REQUIREMENTS = ROOT / "ptf-tests" / "requirements.txt"
# The published stubs of P4Runtime, for comparison with the messages in this repository. They are not imported, because they do
# not work with current protobuf versions.
PUBLISHED = VENV / "published"
PUBLISHED_PACKAGE = "p4runtime==1.6.0"
# Summary lines of cargo test and of the PTF runner.
CARGO_RESULT = re.compile(r"^test result: \w+\. (\d+) passed; (\d+) failed; (\d+) ignored")
PLAIN_RESULT = re.compile(r"^(?:\w+: )?(\d+) passed, (\d+) failed(?:, (\d+) skipped)?$")

# Summary lines of the test runner of Node.js, and the field of Counts that each adds to.
NODE_RESULT = re.compile(r"^# (pass|fail|cancelled|skipped) (\d+)$")
NODE_FIELDS = {"pass": "passed", "fail": "failed", "cancelled": "failed", "skipped": "skipped"}


class Counts:
    """Numbers of passed, failed and skipped tests, and the names of failed steps."""

    def __init__(self):
        self.passed = self.failed = self.skipped = 0
        self.broken = []

    def read(self, line):
        """Adds the counts of a test runner's summary line. Returns whether the line was one."""
        if found := NODE_RESULT.match(line):
            field = NODE_FIELDS[found[1]]
            setattr(self, field, getattr(self, field) + int(found[2]))
            return True
        found = CARGO_RESULT.match(line) or PLAIN_RESULT.match(line)
        if not found:
            return False
        passed, failed, skipped = (int(n or 0) for n in found.groups())
        self.passed += passed
        self.failed += failed
        self.skipped += skipped
        return True


def python():
    """The venv's interpreter. Creates the venv if it does not match requirements.txt."""
    stamp = VENV / "requirements.sha256"
    want = hashlib.sha256(REQUIREMENTS.read_bytes()).hexdigest()
    interpreter = VENV / "bin" / "python"
    if not (interpreter.exists() and stamp.exists() and stamp.read_text() == want):
        print("setting up .venv", flush=True)
        venv.create(VENV, with_pip=True, clear=True)
        pip = [str(interpreter), "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, "-r", str(REQUIREMENTS)], check=True)
        subprocess.run([*pip, "--no-deps", "--target", str(PUBLISHED), PUBLISHED_PACKAGE], check=True)
        stamp.write_text(want)
    return str(interpreter)


def npm(*arguments: str) -> list[str]:
    """A command of npm in dmux/dashboard/. Installs the packages if they do not match package-lock.json."""
    command = ["npm", "--prefix", "dmux/dashboard", "--silent"]
    stamp = DASHBOARD / "node_modules" / "package-lock.sha256"
    want = hashlib.sha256((DASHBOARD / "package-lock.json").read_bytes()).hexdigest()
    if not (stamp.exists() and stamp.read_text() == want):
        subprocess.run([*command, "ci", "--ignore-scripts"], cwd=ROOT, check=True)
        stamp.write_text(want)
    return [*command, *arguments]


def step(name, command, counts, needs_counts=False):
    """Runs one step, prints its output, and adds its counts."""
    print(f"\n== {name}: {' '.join(map(str, command))}", flush=True)
    began = time.monotonic()
    before = counts.failed
    counted = False
    process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    for line in process.stdout:
        print(line, end="", flush=True)
        counted |= counts.read(line.rstrip())
    status = process.wait()
    seconds = time.monotonic() - began
    if status != 0 or (needs_counts and not counted):
        why = f"exit status {status}" if status else "it ran no test"
        print(f"== {name}: FAILED ({why}) after {seconds:.0f} s", flush=True)
        counts.broken.append(name)
        # A step that fails without a failed test counts as one.
        if counts.failed == before:
            counts.failed += 1
    else:
        print(f"== {name}: ok, {seconds:.0f} s", flush=True)
        if not needs_counts:
            counts.passed += 1


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", help="run only the steps whose name contains this")
    options = parser.parse_args()
    target = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
    if not target.is_absolute():
        target = ROOT / target
    dmux = target / "debug" / "dmux"

    # Tests that are ignored by default require BMv2, or what their names contain: one of these programs, or root.
    needs = {program: bool(shutil.which(program)) for program in ("nginx", "dnsmasq")} | {"as_root": os.geteuid() == 0}
    met = [need for need, is_met in needs.items() if is_met]
    ignored = ["--", "--include-ignored"] if shutil.which("simple_switch_grpc") else []
    if ignored:
        ignored += [word for need in needs if need not in met for word in ("--skip", need)]
    # Without examples, because clippy has already compiled them.
    kinds = ["--lib", "--bins", "--tests"]
    rust_tests = ["cargo", "test", "--workspace", *kinds, "--locked", "--no-fail-fast", *ignored]
    documented = ["cargo", "test", "--workspace", "--doc", "--locked"]
    steps = [
        ("format", lambda: ["cargo", "fmt", "--all", "--check"], False),
        ("P4 lock", lambda: [sys.executable, "p4src/check_lock.py"], False),
        ("clippy", lambda: ["cargo", "clippy", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"], False),
        ("Rust tests", lambda: rust_tests, True),
        ("documentation", lambda: documented, True),
        # Only builds if the Rust tests were skipped (--only).
        ("build", lambda: ["cargo", "build", "--locked", "--bin", "dmux"], False),
        ("PTF", lambda: [python(), "ptf-tests/run.py", "--dmux", str(dmux)], True),
        ("PTF, program for many flows",
         lambda: [python(), "ptf-tests/run.py", "--dmux", str(dmux), "--flow-addresses", "16", "test_group"], True),
        # Uses the stubs that the PTF run has generated.
        ("P4Runtime messages", lambda: [python(), "proto/check_descriptors.py", "ptf-tests/build/stubs", str(PUBLISHED)], True),
    ]
    if met and not ignored:
        steps.append((", ".join(met), lambda: [*rust_tests, "--", "--ignored", *met], True))
    if shutil.which("npm"):
        steps.append(("dashboard, lints and types", lambda: npm("run", "check"), False))
    if shutil.which("npm") and shutil.which("chromium"):
        steps.append(("dashboard in a browser", lambda: ["env", f"DMUX={dmux}", *npm("test")], True))
    if shutil.which("promtool"):
        steps.append(("alert rules", lambda: ["promtool", "test", "rules", "deploy/monitoring/alerts_test.yml"], False))
    if os.geteuid() == 0 and all(map(shutil.which, ["cargo-deb", "debootstrap", "systemd-nspawn"])):
        steps.append(("package", lambda: [sys.executable, "deploy/packaging/test.py", "--dmux", str(dmux)], True))
    counts = Counts()
    for name, command, needs_counts in steps:
        if options.only and options.only not in name:
            continue
        try:
            step(name, command(), counts, needs_counts)
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"== {name}: FAILED ({error})", flush=True)
            counts.broken.append(name)
            counts.failed += 1

    print()
    if counts.broken:
        print("failed steps: " + ", ".join(counts.broken))
    skipped = f", {counts.skipped} skipped" if counts.skipped else ""
    print(f"{counts.passed} passed, {counts.failed} failed{skipped}", flush=True)
    return 1 if counts.failed or counts.broken else 0


if __name__ == "__main__":
    sys.exit(main())
