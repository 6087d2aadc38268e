"""Tests of the runner, with real processes: no failure and no missing test may count as passed."""

import contextlib
import io
import os
import sys
import tempfile
import unittest
from pathlib import Path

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

    def test_a_long_test_is_in_the_long_tier_whatever_it_needs(self):
        for reason in ("long", "long, alone", "long, needs nft"):
            self.assertEqual(Mark.parse(reason).tier(), Tier.LONG, reason)

    def test_any_other_reason_is_refused(self):
        for reason in ("", "flaky", "alone", "long, broken"):
            self.assertIsNone(Mark.parse(reason), reason)


if __name__ == "__main__":
    result = unittest.main(exit=False).result
    failed = len(result.failures) + len(result.errors)
    print(f"{result.testsRun - failed} passed, {failed} failed")
    sys.exit(1 if failed else 0)
