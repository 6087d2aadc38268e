"""Commands and waiting."""

import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# Timeouts of a condition and of a command, in seconds. An emulated guest is about twenty times slower than its host.
PATIENCE = 180
COMMAND_TIMEOUT = 1200


class Failure(Exception):
    """A command has failed, or a condition has not come true."""


def run(command: Sequence[str | Path], data: bytes = b"") -> str:
    """Runs a program that must succeed, with this standard input. Returns both of its outputs."""
    try:
        done = subprocess.run(
            command, input=data, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=COMMAND_TIMEOUT, check=False
        )
    except subprocess.TimeoutExpired as late:
        raise Failure(f"`{command[-1]}` does not end") from late

    output = done.stdout.decode(errors="replace")
    if done.returncode:
        raise Failure(f"`{command[-1]}` exits with {done.returncode}:\n{output}")
    return output


def sh(script: str) -> str:
    return run(["bash", "-ec", script])


def until(what: str, holds: Callable[[], object], patience: int = PATIENCE) -> None:
    """Waits until a function returns a true value. A failed command counts as false."""
    deadline = time.monotonic() + patience
    last = ""
    while time.monotonic() < deadline:
        try:
            if holds():
                return
        except Failure as failure:
            last = str(failure)
        time.sleep(0.5)
    raise Failure(f"not within {patience} s: {what}\n{last}")
