"""Makes `dmuxtest` and P4Runtime's messages importable, so that the plain `ptf` command needs no `--pypath`.

PTF loads the files of a test directory in the order of their names, so this file comes before every test.
"""

import fcntl
import os
import subprocess
import sys
from pathlib import Path

PTF_TESTS = Path(__file__).resolve().parents[1]
PROTO = PTF_TESTS.parent / "proto"
STUBS = PTF_TESTS / "build" / "stubs"
STAMP = STUBS / ".generated"
SOURCES = [
    "google/rpc/status.proto",
    "p4/v1/p4data.proto",
    "p4/v1/p4runtime.proto",
    "p4/config/v1/p4types.proto",
    "p4/config/v1/p4info.proto",
]


def stubs_are_current() -> bool:
    if not STAMP.exists():
        return False
    return all(STAMP.stat().st_mtime > (PROTO / source).stat().st_mtime for source in SOURCES)


def generate_stubs() -> None:
    """Generates P4Runtime's Python messages from the .proto files of this repository, if those are newer."""
    # Runs side by side must not import half-written stubs.
    lock = os.open(PROTO, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if stubs_are_current():
            return
        STUBS.mkdir(parents=True, exist_ok=True)
        protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{PROTO}"]
        subprocess.run([*protoc, f"--python_out={STUBS}", f"--grpc_python_out={STUBS}", *SOURCES], check=True)
        STAMP.touch()
    finally:
        os.close(lock)


generate_stubs()
sys.path[:0] = [str(PTF_TESTS), str(STUBS)]
