"""Runs the tiers of tests: `make test`, `make check` and `make test-long`. CONTRIBUTING.md describes them.

A failed step does not stop the others. The last line has the counts of all tests, and the exit status is 0 only if
none failed. The output of each step is in target/test-logs.
"""

import argparse
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path

import catalogue
import rust
import tools
from marks import Tier
from plan import Plan, run
from steps import Report
from tools import ROOT

TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
# Seconds without any output after which a step counts as hanging.
MAX_SILENCE = 10 * 60
MAX_SILENCE_OF_LONG_TIER = 90 * 60


def dmux_of(tiers: Sequence[Tier]) -> Path:
    return TARGET / ("long" if Tier.LONG in tiers else "debug") / "dmux"


def plan_of(tiers: Sequence[Tier], binaries: Sequence[rust.Binary], skip_long: str | None = None) -> Plan:
    plan = Plan()
    dmux = dmux_of(tiers)

    for binary in binaries:
        plan.add_tests(binary, tiers, skip_long)

    if Tier.EVERYDAY in tiers:
        plan.scripts += catalogue.everyday(dmux)
    if Tier.CHECK in tiers:
        plan.scripts += catalogue.lints()
        plan.exclusive += catalogue.with_root_or_programs(dmux)
    if Tier.LONG in tiers:
        plan.exclusive += catalogue.on_bmv2(dmux, binaries)
        plan.exclusive += catalogue.long_steps(dmux)
    return plan


def build(report: Report, tiers: Sequence[Tier], only: str) -> list[rust.Binary] | None:
    """Builds what the selected steps need. Returns the test binaries; None if the build fails."""
    options = ["--workspace", "--profile", "long"] if Tier.LONG in tiers else []

    # The steps of test binaries are known only after the build, but their names begin with these words.
    for word in ("Rust", "BMv2", "Tofino model"):
        if word.startswith(only) or only.startswith(word):
            return rust.build(report, ["test", "--no-run", *options])

    plan = plan_of(tiers, [])
    plan.keep_only(only)
    if any(step.mentions(dmux_of(tiers)) for step in plan.steps()):
        return rust.build(report, ["build", "--bin", "dmux", *options])
    return []


def test_environment(tiers: Sequence[Tier]) -> dict[str, str]:
    """The environment with the variables of .cargo/config.toml, which cargo would give to the tests."""
    section = (ROOT / ".cargo" / "config.toml").read_text().partition("[env]\n")[2]
    environment = {**dict(re.findall(r'^(\w+) = "(.*)"$', section, re.MULTILINE)), **os.environ}
    if Tier.LONG in tiers:
        # testing/tiers gives the tests their full sizes.
        environment["DMUX_TEST_LONG"] = "1"
    return environment


def main() -> int:
    parser = argparse.ArgumentParser(prog="testing/runner", description=__doc__)
    parser.add_argument("tiers", nargs="+", choices=[tier.value for tier in Tier])
    parser.add_argument("--only", default="", metavar="TEXT", help="run only the steps whose name begins with this")
    parser.add_argument("--skip-long", metavar="TEXT", help="leave out the long Rust tests whose name begins with this")
    parser.add_argument("--require", metavar="PROGRAM", help="fail at once unless this program is on PATH")
    options = parser.parse_args()
    if options.require and tools.missing([options.require]):
        parser.error(f"{options.require} is not on PATH; CONTRIBUTING.md says which step needs which program")

    tiers = [Tier(name) for name in options.tiers]
    max_silence = MAX_SILENCE_OF_LONG_TIER if Tier.LONG in tiers else MAX_SILENCE
    report = Report(ROOT, TARGET / "test-logs", test_environment(tiers), max_silence)

    binaries = build(report, tiers, options.only)
    if binaries is not None:
        plan = plan_of(tiers, binaries, options.skip_long)
        plan.keep_only(options.only)
        if not plan.steps():
            reasons = sorted({test.reason for test in plan.left_out})
            why = "; ".join(reasons) or "no step of this tier begins so; CONTRIBUTING.md lists the steps"
            parser.error(f"--only {options.only!r} selects nothing that can run: {why}")
        run(report, plan)
    return report.close()


if __name__ == "__main__":
    sys.exit(main())
