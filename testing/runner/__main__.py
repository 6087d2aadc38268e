"""Runs the tiers of tests: `make test`, `make check` and `make test-long`. CONTRIBUTING.md describes them.

A failed step does not stop the others. The last line has the counts of all tests, and the exit status is 0 only if
none failed. The output of each step is in target/test-logs.
"""

import argparse
import os
import re
import sys
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

import catalogue
import marks
import rust
import tools
from marks import Tier
from steps import Counts, Report, Skipped, Step
from tools import BMV2, ROOT, TOFINO_MODEL

TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
# Seconds without any output after which a step counts as hanging.
MAX_SILENCE = 10 * 60
MAX_SILENCE_OF_LONG_TIER = 90 * 60
# The summary's reason for a test of a tier that this run does not include.
LEFT_TO = {
    Tier.CHECK: "in `make check`, which needs root and other programs",
    Tier.LONG: "in `make test-long`",
}


@dataclass
class Plan:
    """The steps of a run."""

    # The steps that wait run one after the other, and those that compute fill the idle CPUs.
    shared: list[Step] = field(default_factory=list)
    # These follow, each with the machine to itself, because they check rates and delays.
    exclusive: list[Step] = field(default_factory=list)
    left_out: list[Skipped] = field(default_factory=list)
    # Ignored tests whose reason is no mark.
    in_no_tier: list[str] = field(default_factory=list)

    def add_marked_tests(self, binary: rust.Binary, tiers: Sequence[Tier]) -> None:
        """Sorts the ignored tests of a binary into steps, and notes those that will not run."""
        together = []
        alone = []
        on_bmv2 = []
        on_tofino = []
        for test, mark in binary.marks().items():
            title = f"{binary.name}: {test}"
            if mark is None:
                self.in_no_tier.append(title)
            elif mark.tier() not in tiers and Tier.LONG not in tiers:
                self.left_out.append(Skipped(title, LEFT_TO[mark.tier()]))
            elif missing := tools.missing(mark.needs):
                self.left_out.append(Skipped(title, reason_for(missing)))
            elif BMV2 in mark.needs:
                on_bmv2.append(test)
            elif TOFINO_MODEL in mark.needs:
                on_tofino.append(test)
            elif mark.is_alone:
                alone.append(test)
            else:
                together.append(test)

        if together:
            self.exclusive.append(binary.marked_tests(f"{binary.name}, marked tests", together, rust.CPUS))
        if alone:
            self.exclusive.append(binary.marked_tests(f"{binary.name}, marked tests, alone", alone, 1))
        if on_bmv2:
            self.exclusive.append(binary.marked_tests(f"BMv2: {binary.name}, marked tests", on_bmv2, rust.CPUS))
        if on_tofino:
            # One at a time, because a model keeps the CPUs busy. One of these tests runs PTF.
            step = binary.marked_tests(f"Tofino model: {binary.name}, marked tests", on_tofino, 1)
            self.exclusive.append(replace(step, prepare=tools.install_ptf))

    def keep_only(self, prefix: str) -> None:
        self.shared = [step for step in self.shared if step.name.startswith(prefix)]
        self.exclusive = [step for step in self.exclusive if step.name.startswith(prefix)]
        self.left_out = [test for test in self.left_out if test.name.startswith(prefix)]


def reason_for(missing: Sequence[str]) -> str:
    return "this machine lacks " + " and ".join(missing)


def dmux_of(tiers: Sequence[Tier]) -> Path:
    return TARGET / ("long" if Tier.LONG in tiers else "debug") / "dmux"


def plan_of(tiers: Sequence[Tier], binaries: Sequence[rust.Binary]) -> Plan:
    plan = Plan()
    dmux = dmux_of(tiers)

    for binary in binaries:
        if (Tier.EVERYDAY in tiers or Tier.LONG in tiers) and binary.has_unmarked_tests():
            plan.shared.append(binary.unmarked_tests())
        plan.add_marked_tests(binary, tiers)

    if Tier.EVERYDAY in tiers:
        plan.shared += catalogue.everyday(dmux)
    if Tier.CHECK in tiers:
        plan.shared += catalogue.lints()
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
    if any(step.mentions(dmux_of(tiers)) for step in plan.shared + plan.exclusive):
        return rust.build(report, ["build", "--bin", "dmux", *options])
    return []


def run_all(report: Report, steps: Iterable[Step]) -> None:
    for step in steps:
        if missing := tools.missing(step.needs):
            report.add(step.name, Counts(skipped=[Skipped("the whole step", reason_for(missing))]))
        else:
            report.run(step)


def run(report: Report, plan: Plan) -> None:
    for test in plan.in_no_tier:
        report.say("FAILED", f"{test} is in no tier: give #[ignore] the reason {marks.FORMS}")
        report.add(test, Counts(failed=1))
    report.total.skipped += plan.left_out

    computing = iter([step for step in plan.shared if step.is_computing])
    with ThreadPoolExecutor(1) as background:
        beside = background.submit(run_all, report, computing)
        run_all(report, [step for step in plan.shared if not step.is_computing])
        # Both threads now take from the same steps, because the last test of a binary leaves a CPU idle.
        run_all(report, computing)
        beside.result()

    run_all(report, plan.exclusive)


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
    parser.add_argument("--require", metavar="PROGRAM", help="fail at once unless this program is on PATH")
    options = parser.parse_args()
    if options.require and tools.missing([options.require]):
        parser.error(f"{options.require} is not on PATH; CONTRIBUTING.md says which step needs which program")

    tiers = [Tier(name) for name in options.tiers]
    max_silence = MAX_SILENCE_OF_LONG_TIER if Tier.LONG in tiers else MAX_SILENCE
    report = Report(ROOT, TARGET / "test-logs", test_environment(tiers), max_silence)

    binaries = build(report, tiers, options.only)
    if binaries is not None:
        plan = plan_of(tiers, binaries)
        plan.keep_only(options.only)
        if not plan.shared and not plan.exclusive:
            reasons = sorted({test.reason for test in plan.left_out})
            why = "; ".join(reasons) or "no step of this tier begins so; CONTRIBUTING.md lists the steps"
            parser.error(f"--only {options.only!r} selects nothing that can run: {why}")
        run(report, plan)
    return report.close()


if __name__ == "__main__":
    sys.exit(main())
