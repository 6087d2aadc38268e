"""Sorts the tests of the chosen tiers into steps, and runs as many of them side by side as their timeouts allow.

first thread    test binaries that wait  ──────────────┬─ busy binaries ── computing steps ─┬─ exclusive steps
second thread   scripts ── test binaries that wait  ───┘                                    │
third thread    computing steps, at the lowest priority  ───────────────────────────────────┘
"""

from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from itertools import chain

import marks
import rust
import tools
from marks import Tier
from steps import Counts, Report, Skipped, Step
from tools import BMV2, TOFINO_MODEL

# The summary's reason for a test of a tier that this run does not include.
LEFT_TO = {
    Tier.CHECK: "in `make check`",
    Tier.LONG: "in `make test-long`",
}


@dataclass
class Plan:
    """The steps of a run."""

    # Test binaries that may run beside other steps.
    binaries: list[Step] = field(default_factory=list)
    # Scripts and lints. Those that wait run in their order, because the runs of PTF share files.
    scripts: list[Step] = field(default_factory=list)
    # These follow, each with the machine to itself, because they check rates and delays.
    exclusive: list[Step] = field(default_factory=list)
    left_out: list[Skipped] = field(default_factory=list)
    # Ignored tests whose reason is no mark.
    in_no_tier: list[str] = field(default_factory=list)

    def add_tests(self, binary: rust.Binary, tiers: Sequence[Tier], skip: str | None = None) -> None:
        """Sorts the tests of a binary into steps, and notes those that will not run.

        Long tests whose name begins with `skip` are among the latter.
        """
        has_unmarked_tests = Tier.EVERYDAY in tiers or Tier.LONG in tiers
        side_by_side = binary.unmarked_tests() if has_unmarked_tests else []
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
            elif skip and mark.tier() is Tier.LONG and test.startswith(skip):
                self.left_out.append(Skipped(title, "left out by --skip-long"))
            elif mark.is_plain_check():
                side_by_side.append(test)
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

        if side_by_side:
            self.binaries.append(binary.side_by_side(side_by_side, is_beside_lints=Tier.CHECK in tiers))
        if together:
            # One for each CPU, because many of them start several gateways, and long tests compute.
            step = binary.marked_tests(f"{binary.name}, marked tests", together, rust.CPUS)
            # The lints take the CPU time that the system tests leave.
            if binary.is_busy and Tier.CHECK in tiers:
                self.binaries.append(step)
            else:
                self.exclusive.append(step)
        if alone:
            self.exclusive.append(binary.marked_tests(f"{binary.name}, marked tests, alone", alone, 1))
        if on_bmv2:
            self.exclusive.append(binary.marked_tests(f"BMv2: {binary.name}, marked tests", on_bmv2, rust.CPUS))
        if on_tofino:
            # One at a time, because a model keeps the CPUs busy. One of these tests runs PTF.
            step = binary.marked_tests(f"Tofino model: {binary.name}, marked tests", on_tofino, 1)
            self.exclusive.append(replace(step, prepare=tools.install_ptf))

    def steps(self) -> list[Step]:
        return self.binaries + self.scripts + self.exclusive

    def keep_only(self, prefix: str) -> None:
        self.binaries = [step for step in self.binaries if step.name.startswith(prefix)]
        self.scripts = [step for step in self.scripts if step.name.startswith(prefix)]
        self.exclusive = [step for step in self.exclusive if step.name.startswith(prefix)]
        self.left_out = [test for test in self.left_out if test.name.startswith(prefix)]


def reason_for(missing: Sequence[str]) -> str:
    return "this machine lacks " + " and ".join(missing)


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

    # Several threads take their steps from these two iterators, so each step runs once.
    computing = iter([step for step in plan.binaries + plan.scripts if step.is_computing])
    waiting = iter([step for step in plan.binaries if not step.is_computing and not step.is_busy])
    scripts = [step for step in plan.scripts if not step.is_computing]
    busy = [step for step in plan.binaries if step.is_busy and not step.is_computing]

    with ThreadPoolExecutor(2) as background:
        third_thread = background.submit(run_all, report, computing)
        second_thread = background.submit(run_all, report, chain(scripts, waiting))
        run_all(report, waiting)
        second_thread.result()

        run_all(report, busy)
        # This thread helps with the computing steps, because the last test of a binary leaves a CPU idle.
        run_all(report, computing)
        third_thread.result()

    run_all(report, plan.exclusive)
