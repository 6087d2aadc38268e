"""Tests of the runner, with real processes: no failure and no missing test may count as passed."""

import contextlib
import io
import os
import sys
import tempfile
import unittest
from dataclasses import dataclass, replace
from pathlib import Path

import catalogue
import plan
import rust
from marks import Mark, Tier
from steps import Report, Step, libtest, one_check, plain, tap


def run(output, status=0, read=plain, command=None, max_silence=600):
    """Runs one step that prints `output`. Returns the runner's exit status and output."""
    command = command or [sys.executable, "-c", f"print({output!r}); raise SystemExit({status})"]
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()) as printed:
        report = Report(Path(folder), Path(folder), os.environ, max_silence)
        report.run(Step("step", command, read))
        return report.close(), printed.getvalue()


class Steps(unittest.TestCase):
    def assert_ends(self, result, status, last_line):
        self.assertEqual((result[0], result[1].splitlines()[-1]), (status, last_line))

    def test_the_output_of_a_passed_step_is_not_shown(self):
        result = run("chatter\n3 passed, 0 failed")
        self.assert_ends(result, 0, "3 passed, 0 failed")
        self.assertNotIn("chatter", result[1])

    def test_the_output_of_a_failed_step_is_shown_from_the_failure_on(self):
        result = run("chatter\nfailures:\nthe cause\ntest result: FAILED. 2 passed; 1 failed; 0 ignored", 101, libtest)
        self.assert_ends(result, 1, "2 passed, 1 failed")
        self.assertEqual(result[1].count("the cause"), 2, "at once, and in the summary")
        self.assertNotIn("chatter", result[1])

    def test_a_bad_exit_status_fails_a_step(self):
        self.assert_ends(run("3 passed, 0 failed", 1), 1, "3 passed, 1 failed")
        self.assert_ends(run("", 1, one_check), 1, "0 passed, 1 failed")

    def test_a_step_without_tests_fails(self):
        for read in (plain, libtest, tap):
            self.assert_ends(run("", 0, read), 1, "0 passed, 1 failed")
        self.assert_ends(run("0 passed, 0 failed"), 1, "0 passed, 1 failed")

    def test_a_missing_program_fails_a_step(self):
        self.assert_ends(run("", read=one_check, command=["/no/such/program"]), 1, "0 passed, 1 failed")

    def test_a_test_that_runs_itself_again_counts_once(self):
        inner = "test result: FAILED. 0 passed; 1 failed; 0 ignored"
        outer = "test result: FAILED. 4 passed; 1 failed; 0 ignored"
        self.assert_ends(run(f"{inner}\n{outer}", 101, libtest), 1, "4 passed, 1 failed")

    def test_a_process_that_is_left_behind_fails_its_step(self):
        result = run("", command=["sh", "-c", "setsid sleep 600 & echo 1 passed, 0 failed"])
        self.assert_ends(result, 1, "1 passed, 1 failed")
        self.assertIn("left behind: sleep 600", result[1])

    def test_skipped_tests_are_counted_by_their_reason(self):
        result = run("no container\n0 passed, 0 failed, 12 skipped")
        self.assert_ends(result, 0, "0 passed, 0 failed, 12 skipped")
        self.assertIn("12 not run: no container", result[1])
        result = run("    ok 2 - charts # SKIP no prometheus\n# pass 5\n# fail 0\n# cancelled 0", read=tap)
        self.assert_ends(result, 0, "5 passed, 0 failed, 1 skipped")
        self.assertIn("1 not run: no prometheus", result[1])

    def test_a_step_that_hangs_is_killed_and_its_test_is_named(self):
        slow = "test {} has been running for over 60 seconds"
        output = "\n".join([slow.format("late"), slow.format("stuck"), "test late ... ok"])
        result = run("", read=libtest, command=["sh", "-c", f"echo '{output}'; exec sleep 600"], max_silence=3)
        self.assert_ends(result, 1, "0 passed, 1 failed")
        self.assertIn("it hangs in stuck\n", result[1])


class Marks(unittest.TestCase):
    def test_needs_alone_put_a_test_into_the_checks(self):
        mark = Mark.parse("needs root and nft")
        self.assertEqual((mark.tier(), mark.needs), (Tier.CHECK, ("root", "nft")))

    def test_the_mark_check_puts_a_test_without_needs_into_the_checks(self):
        mark = Mark.parse("check")
        self.assertEqual((mark.tier(), mark.needs), (Tier.CHECK, ()))

    def test_a_long_test_is_in_the_long_tier_whatever_it_needs(self):
        for reason in ("long", "long, alone", "long, needs nft"):
            self.assertEqual(Mark.parse(reason).tier(), Tier.LONG, reason)

    def test_any_other_reason_is_refused(self):
        for reason in ("", "flaky", "alone", "long, broken", "check, alone", "long, check"):
            self.assertIsNone(Mark.parse(reason), reason)


@dataclass(frozen=True)
class BinaryWithEachMark(rust.Binary):
    def unmarked_tests(self):
        return ["unmarked"]

    def marks(self):
        return {"checked": Mark.parse("check"), "needy": Mark.parse("needs sh"), "slow": Mark.parse("long")}


BINARY = BinaryWithEachMark("it", Path("it"), Path(), is_computing=False, is_busy=False)


def selected_tests(*tiers):
    """The names of the tests in each step of these tiers."""
    planned = plan.Plan()
    planned.add_tests(BINARY, tiers)
    return [step.command[step.command.index("--exact") + 1 :] for step in planned.steps()]


def threads_of(step):
    return int(step.command[step.command.index("--test-threads") + 1])


class Tiers(unittest.TestCase):
    def test_the_everyday_tier_has_only_unmarked_tests(self):
        self.assertEqual(selected_tests(Tier.EVERYDAY), [["unmarked"]])

    def test_the_checks_have_no_unmarked_tests(self):
        self.assertEqual(selected_tests(Tier.CHECK), [["checked"], ["needy"]])

    def test_the_mark_check_adds_no_step_to_a_run_of_both_tiers(self):
        self.assertEqual(selected_tests(Tier.EVERYDAY, Tier.CHECK), [["unmarked", "checked"], ["needy"]])

    def test_the_long_tier_has_all_tests(self):
        self.assertEqual(selected_tests(Tier.LONG), [["unmarked", "checked"], ["needy", "slow"]])

    def test_a_skipped_long_test_counts_as_not_run(self):
        planned = plan.Plan()
        planned.add_tests(BINARY, [Tier.LONG], skip="slo")
        self.assertEqual([test.name for test in planned.left_out], ["it: slow"])
        self.assertEqual(planned.exclusive[0].command[-2:], ["--exact", "needy"])

    def test_system_tests_run_beside_the_lints_and_fewer_at_once(self):
        system_tests = replace(BINARY, is_busy=True)
        alone = plan.Plan()
        alone.add_tests(system_tests, [Tier.EVERYDAY])
        in_ci = plan.Plan()
        in_ci.add_tests(system_tests, [Tier.EVERYDAY, Tier.CHECK])

        self.assertEqual([step.name for step in in_ci.binaries], ["it", "it, marked tests"])
        self.assertEqual(in_ci.exclusive, [])
        self.assertEqual([threads_of(step) for step in in_ci.binaries], [rust.CPUS, rust.CPUS])
        self.assertGreater(threads_of(alone.binaries[0]), rust.CPUS)

    def test_other_marked_tests_have_the_machine_to_themselves(self):
        planned = plan.Plan()
        planned.add_tests(BINARY, [Tier.EVERYDAY, Tier.CHECK])
        self.assertEqual([step.name for step in planned.exclusive], ["it, marked tests"])

    def test_bmv2_repeats_marked_tests_unless_they_have_needs(self):
        with tempfile.NamedTemporaryFile() as selection:
            command = catalogue.system_tests_on_bmv2(BINARY, Path(selection.name)).command
        self.assertEqual(command[command.index("--include-ignored") + 1 :], ["--skip=needy"])


def run_plan(planned):
    """Runs steps in a new folder. Returns the runner's last line."""
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()) as printed:
        report = Report(Path(folder), Path(folder), os.environ, 60)
        plan.run(report, planned)
        report.close()
    return printed.getvalue().splitlines()[-1]


def meeting(own, other):
    """A step that ends only if the step `other` runs at the same time. It then leaves the file `OWN.ended`."""
    return Step(own, ["sh", "-c", f"touch {own}; until [ -e {other} ]; do sleep 0.1; done; touch {own}.ended"])


class Order(unittest.TestCase):
    def test_two_binaries_that_wait_run_side_by_side(self):
        planned = plan.Plan(binaries=[meeting("first", "second"), meeting("second", "first")])
        self.assertEqual(run_plan(planned), "2 passed, 0 failed")

    def test_a_busy_binary_begins_after_the_steps_that_wait(self):
        busy = Step("busy", ["ls", "binary.ended", "script.ended"], is_busy=True)
        planned = plan.Plan(binaries=[busy, meeting("binary", "script")], scripts=[meeting("script", "binary")])
        self.assertEqual(run_plan(planned), "3 passed, 0 failed")


if __name__ == "__main__":
    result = unittest.main(exit=False).result
    failed = len(result.failures) + len(result.errors)
    print(f"{result.testsRun - failed} passed, {failed} failed")
    sys.exit(1 if failed else 0)
