"""Processes that a step has left behind. They inherit a mark in their environment, which no namespace hides."""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

MARK = "DMUX_TEST_STEP"
# Seconds in which a killed process has ended on a busy machine.
GRACE = 5


def marked(mark: str) -> dict[int, str]:
    """The command lines of the processes with this mark, by id."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        # The process may have ended, or be another user's.
        with suppress(OSError):
            if f"{MARK}={mark}".encode() in (process / "environ").read_bytes().split(b"\0"):
                found[int(process.name)] = (process / "cmdline").read_text(errors="replace").replace("\0", " ")
    return found


def confirmed(mark: str) -> dict[int, str]:
    """As `marked`. An empty result is checked again, because a process shows no environment during an exec."""
    if found := marked(mark):
        return found
    time.sleep(0.1)
    return marked(mark)


def end(mark: str) -> list[str]:
    """Kills the processes with this mark that do not end by themselves. Returns their command lines."""
    deadline = time.monotonic() + GRACE
    while (left := confirmed(mark)) and time.monotonic() < deadline:
        time.sleep(0.1)

    for pid in left:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return list(left.values())
