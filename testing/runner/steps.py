"""Runs steps, reads the counts of their tests from their output, and reports progress and failures."""

import re
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import leftovers

# Seconds between the lines that name the running steps.
HEARTBEAT = 60
# Seconds between two looks at the log of a running step.
POLL = 0.5
# A step at the lowest priority may be silent this many times as long. It gets no CPU while the system tests keep all
# busy, and a second cargo waits until the first has finished.
LOW_PRIORITY_PATIENCE = 4
# Lines of a failed step's output that are printed. Its log has all.
MAX_FAILURE_LINES = 200
# Lines of each failure that the summary repeats, because CI services keep only the end of a long output.
REPEATED_LINES = 20

LIBTEST_SUMMARY = re.compile(r"^test result: \w+\. (\d+) passed; (\d+) failed;", re.MULTILINE)
LIBTEST_IGNORED = re.compile(r"^test (.+) \.\.\. ignored(?:, (.*))?$", re.MULTILINE)
LIBTEST_SLOW = re.compile(r"^test (.+) has been running for over", re.MULTILINE)
PLAIN_SUMMARY = re.compile(r"^(?:\w+: )?(\d+) passed, (\d+) failed(?:, (\d+) skipped)?$", re.MULTILINE)
TAP_SUMMARY = re.compile(r"^# pass (\d+)\n# fail (\d+)\n# cancelled (\d+)$", re.MULTILINE)
TAP_SKIPPED = re.compile(r"^ *ok \d+ - (.+) # SKIP ?(.*)$", re.MULTILINE)
FIRST_FAILURE = re.compile(r"^(failures:| *not ok |FAIL|ERROR|error)", re.MULTILINE)


@dataclass(frozen=True)
class Skipped:
    """Tests that did not run."""

    name: str
    reason: str
    count: int = 1


@dataclass
class Counts:
    """The results of tests. A check without tests, such as a linter, counts as one."""

    passed: int = 0
    failed: int = 0
    skipped: list[Skipped] = field(default_factory=list)


def one_check(_output: str) -> Counts:
    """A step that has only its exit status."""
    return Counts(passed=1)


def libtest(output: str) -> Counts:
    """One test binary of Rust. Earlier summaries are those of tests that ran themselves again in a namespace."""
    summaries = LIBTEST_SUMMARY.findall(output)
    if not summaries:
        return Counts(failed=1)
    passed, failed = summaries[-1]
    return Counts(int(passed), int(failed))


def doctests(output: str) -> Counts:
    """The examples in the documentation of several crates."""
    summaries = LIBTEST_SUMMARY.findall(output)
    return Counts(
        passed=sum(int(passed) for passed, _ in summaries),
        failed=sum(int(failed) for _, failed in summaries),
        skipped=[Skipped(name, reason or "marked `ignore`") for name, reason in LIBTEST_IGNORED.findall(output)],
    )


def plain(output: str) -> Counts:
    """A script that ends with "N passed, N failed". If it adds "N skipped", the line before has the reason."""
    summaries = list(PLAIN_SUMMARY.finditer(output))
    if not summaries:
        return Counts(failed=1)
    passed, failed, skipped = (int(number or 0) for number in summaries[-1].groups())
    reason = output[: summaries[-1].start()].strip().rpartition("\n")[2]
    return Counts(passed, failed, [Skipped(f"{skipped} tests", reason, skipped)] if skipped else [])


def tap(output: str) -> Counts:
    """The test runner of Node.js."""
    summary = TAP_SUMMARY.search(output)
    if not summary:
        return Counts(failed=1)
    passed, failed, cancelled = map(int, summary.groups())
    return Counts(passed, failed + cancelled, [Skipped(*found) for found in TAP_SKIPPED.findall(output)])


@dataclass(frozen=True)
class Step:
    """A command, and the function that reads its results."""

    name: str
    command: Sequence[str | Path]
    read: Callable[[str], Counts] = one_check
    # Absolute, or relative to the repository's root.
    folder: Path = Path()
    environment: Mapping[str, str] = field(default_factory=dict)
    # Programs on PATH, or "root".
    needs: Sequence[str] = ()
    # Installs tools. It may raise OSError or CalledProcessError.
    prepare: Callable[[], None] | None = None
    # It has no timeouts of a real clock, so it runs at the lowest priority.
    is_computing: bool = False
    # It keeps the CPUs busy and has such timeouts, so only steps of the lowest priority run beside it.
    is_busy: bool = False

    def mentions(self, file: Path) -> bool:
        """Whether the command gets this file, as an argument or in its environment."""
        return str(file) in [*map(str, self.command), *self.environment.values()]


class HangError(Exception):
    """A step has printed nothing for too long."""


def wait_unless_silent(process: "subprocess.Popen[bytes]", log: Path, max_silence: float) -> int:
    """Returns the exit status of a process that writes to `log`. Kills the process if the log stops growing."""
    size = 0
    last_output = time.monotonic()
    while time.monotonic() - last_output < max_silence:
        with suppress(subprocess.TimeoutExpired):
            return process.wait(POLL)
        if log.stat().st_size != size:
            size = log.stat().st_size
            last_output = time.monotonic()

    process.kill()
    process.wait()
    text = log.read_text(errors="replace")
    unfinished = [test for test in LIBTEST_SLOW.findall(text) if f"test {test} ... " not in text]
    raise HangError(
        f"killed after {max_silence:.0f} s without output; it hangs in {', '.join(unfinished) or 'its last command'}"
    )


class Report:
    """Runs steps, from any thread, and sums their results."""

    def __init__(self, root: Path, logs: Path, environment: Mapping[str, str], max_silence: float) -> None:
        """A step that prints nothing for `max_silence` seconds is killed, and fails."""
        self.max_silence = max_silence
        self.root = root
        self.logs = logs
        self.environment = environment
        self.total = Counts()
        self.failed_steps: list[str] = []
        self._failures: list[str] = []
        self._began = time.monotonic()
        self._lock = threading.Lock()
        self._running: dict[str, str] = {}
        logs.mkdir(parents=True, exist_ok=True)
        threading.Thread(target=self._heartbeat, daemon=True).start()

    def say(self, mark: str, text: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self._began), 60)
        with self._lock:
            print(f"{minutes:3}:{seconds:02}  {mark:6}  {text}", flush=True)

    @contextmanager
    def running(self, name: str) -> Iterator[Callable[[str], None]]:
        """Shows a step in the heartbeat. Yields a function that replaces its text there."""
        self._running[name] = name
        try:
            yield lambda text: self._running.update({name: text})
        finally:
            del self._running[name]

    def _heartbeat(self) -> None:
        while True:
            time.sleep(HEARTBEAT)
            self.say("...", "; ".join(self._running.copy().values()))

    def run(self, step: Step) -> None:
        began = time.monotonic()
        log = self.logs / (re.sub(r"\W+", "-", step.name).strip("-") + ".log")
        mark = uuid.uuid4().hex
        with self.running(step.name), log.open("w") as output:
            try:
                if step.prepare:
                    step.prepare()
                priority = ["nice", "-n", "19"] if step.is_computing else []
                process = subprocess.Popen(
                    [*priority, *step.command],
                    cwd=self.root / step.folder,
                    env={**self.environment, **step.environment, leftovers.MARK: mark},
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                )
                max_silence = self.max_silence * (LOW_PRIORITY_PATIENCE if step.is_computing else 1)
                status = wait_unless_silent(process, log, max_silence)
            except (OSError, subprocess.CalledProcessError, HangError) as error:
                print(f"error: {error}", file=output)
                status = 1
            for command in leftovers.end(mark):
                print(f"error: a process was left behind: {command}", file=output)
                status = 1
        text = log.read_text(errors="replace")
        counts = judge(step, text, status)
        self.add(step.name, counts)
        took = f"{time.monotonic() - began:.0f} s"
        if counts.failed:
            lines = list(filter(None, failure_lines(text).splitlines()))
            self._failures.extend([f"{step.name}:", *(f"    {line}" for line in lines[:REPEATED_LINES])])
            self.say("FAILED", f"{step.name}: {counts.failed} failed, {took}, {log}\n{failure_lines(text)}\n")
        elif step.read is one_check:
            self.say("ok", f"{step.name}, {took}")
        else:
            self.say("ok" if counts.passed else "-", f"{step.name}: {counts.passed} passed, {took}")

    def add(self, step: str, counts: Counts) -> None:
        with self._lock:
            self.total.passed += counts.passed
            self.total.failed += counts.failed
            self.total.skipped += [Skipped(f"{step}: {s.name}", s.reason, s.count) for s in counts.skipped]
            if counts.failed:
                self.failed_steps.append(step)

    def close(self) -> int:
        """Prints what failed, why tests did not run, and the counts. Returns the exit status."""
        not_run = sorted(f"{skipped.reason}: {skipped.name}\n" for skipped in self.total.skipped)
        (self.logs / "not-run.txt").write_text("".join(not_run))
        print("\n".join(["", *self._failures, *summary_lines(self.total, self.failed_steps)]), flush=True)
        return 1 if self.total.failed else 0


def judge(step: Step, output: str, status: int) -> Counts:
    """A step also fails if it ends badly without a failed test, or if it reports no test at all."""
    counts = step.read(output)
    is_empty = not counts.passed and not counts.skipped
    if status and step.read is one_check:
        return Counts(failed=1)
    if (status or is_empty) and not counts.failed:
        counts.failed = 1
    return counts


def failure_lines(output: str) -> str:
    """The output from its first failure on, or else its end."""
    first = FIRST_FAILURE.search(output)
    if first:
        return "\n".join(output[first.start() :].splitlines()[:MAX_FAILURE_LINES])
    return "\n".join(output.splitlines()[-MAX_FAILURE_LINES:])


def summary_lines(total: Counts, failed_steps: Sequence[str]) -> Iterable[str]:
    for reason in sorted({skipped.reason for skipped in total.skipped}):
        count = sum(skipped.count for skipped in total.skipped if skipped.reason == reason)
        yield f"{count} not run: {reason}"
    if failed_steps:
        yield "failed steps: " + ", ".join(failed_steps)
    skipped = sum(skipped.count for skipped in total.skipped)
    yield f"{total.passed} passed, {total.failed} failed" + (f", {skipped} skipped" if skipped else "")
