#!/usr/bin/env python3
"""Runs the PTF tests of the gateway against the embedded switch, and also against BMv2 if it is on PATH.

Both must give the same results. The tests run in a new network namespace with veth pairs, which requires root or unprivileged
user namespaces. Requires the packages of requirements.txt. The last line of the output is "N passed, N failed".
"""

import argparse
import importlib.util
import json
import multiprocessing
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
BUILD = HERE / "build"
sys.path.insert(0, str(HERE))

import namespace  # noqa: E402
import targets  # noqa: E402

PORTS = (1, 2, 3, 4)
# Larger than any frame of the tests, so that only the switch enforces MTUs.
VETH_MTU = 4000
PROTOS = ["google/rpc/status.proto", "p4/v1/p4data.proto", "p4/v1/p4runtime.proto", "p4/config/v1/p4types.proto",
          "p4/config/v1/p4info.proto"]


def check_packages():
    missing = [name for name in ("ptf", "grpc", "grpc_tools", "google.protobuf") if not there(name)]
    if missing:
        raise RuntimeError(f"this Python has no {', '.join(missing)}; use one that has ptf-tests/requirements.txt installed "
                           "(make test makes it in .venv)")


def there(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:
        return False


def generate_stubs():
    """Generates P4Runtime's Python messages from the .proto files in this repository, if those are newer."""
    stamp = BUILD / "stubs" / ".generated"
    sources = [ROOT / "proto" / name for name in PROTOS]
    if stamp.exists() and all(stamp.stat().st_mtime > s.stat().st_mtime for s in sources):
        return
    stamp.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{ROOT / 'proto'}", f"--python_out={stamp.parent}",
                    f"--grpc_python_out={stamp.parent}", *PROTOS], check=True)
    stamp.touch()


def outcomes_of(name: str) -> str:
    """The file to which test_random writes the result of each frame."""
    return str(BUILD / f"outcomes-{name}.json")


def compare_outcomes(names: list[str]) -> str | None:
    """Compares the targets' results frame by frame. Returns the first difference, or None; also None if a target has no results."""
    runs = []
    for name in names:
        try:
            runs.append(json.loads(Path(outcomes_of(name)).read_text(encoding="ascii")))
        except FileNotFoundError:
            return None
    for number, outcomes in enumerate(zip(*runs)):
        if any(outcome != outcomes[0] for outcome in outcomes):
            return "\n".join([f"frame {number} of test_random:", *(f"  {n}: {o}" for n, o in zip(names, outcomes))])
    return None


class Counts:
    def __init__(self, passed=0, failed=0):
        self.passed = passed
        self.failed = failed

    def __str__(self):
        return f"{self.passed} passed, {self.failed} failed"


def count(output: str, status: int) -> Counts:
    """Parses unittest's summary. A run without one counts as one failure."""
    ran = re.search(r"^Ran (\d+) tests? in", output, re.MULTILINE)
    if ran is None:
        return Counts(failed=1)
    # A test with several failed subtests counts once: its line does not end with ok.
    passed = len(re.findall(r"(?:\.\.\. |^)ok$", output, re.MULTILINE))
    failed = int(ran[1]) - passed
    return Counts(passed, max(failed, 1 if status else 0))


def run_target(name: str, arguments, results) -> None:
    """Runs in a separate process, because a process cannot leave its namespace."""
    namespace.die_with_parent()
    counts = Counts(failed=1)
    try:
        namespace.enter()
        namespace.set_up("lo")
        for port in PORTS:
            namespace.make_veth(f"veth{port}", f"ptf{port}", VETH_MTU)
        with tempfile.TemporaryDirectory(prefix="dmux-ptf-") as scratch:
            log = Path(scratch) / "switch.log"
            options = ["--force-kernel-path"] if arguments.kernel else [] if arguments.tiered else ["--compile-at-load"]
            with targets.Target(name, arguments.dmux, {p: f"veth{p}" for p in PORTS}, log, options) as target:
                output, status = run_ptf(name, target.address, {p: f"ptf{p}" for p in PORTS}, arguments, scratch)
                counts = count(output, status)
                if target.died:
                    counts.failed += 1
                    print(f"{name}: the switch ended during the tests", flush=True)
            if arguments.kernel and name == "embedded":
                packets = sum(map(int, re.findall(r"kernel_packets=(\d+)", target.tail())))
                print(f"{packets} packets took the kernel path", flush=True)
                counts.failed += packets == 0 or "refuses a path" in log.read_text(errors="replace")
            if counts.failed:
                print(f"---- the end of {name}'s log ----\n{target.tail()}", flush=True)
    except RuntimeError as error:
        print(f"{name}: {error}", flush=True)
    results.put((counts.passed, counts.failed))


def port_of(text: str) -> tuple[int, str]:
    number, _, interface = text.partition("@")
    if not number.isdecimal() or not interface:
        raise argparse.ArgumentTypeError(f"{text!r}: write NUMBER@INTERFACE, as in 132@eth1")
    return int(number), interface


def run_at_address(arguments: argparse.Namespace) -> Counts:
    """Tests a switch that runs already."""
    with tempfile.TemporaryDirectory(prefix="dmux-ptf-") as scratch:
        return count(*run_ptf("running", arguments.address, dict(arguments.port), arguments, scratch))


def run_ptf(name, address, interfaces, arguments, scratch) -> tuple[str, int]:
    ptf = Path(sys.executable).parent / "ptf"
    folder = "mutants" if arguments.mutants else "tayga" if arguments.tayga else "tests"
    command = [sys.executable, str(ptf), "--test-dir", str(HERE / folder), "--log-dir", os.path.join(scratch, "ptf"),
               "--platform", "eth"]
    for port, interface in interfaces.items():
        command += ["-i", f"{port}@{interface}"]
    parameters = {"grpcaddr": address, "pipeline": os.path.abspath(arguments.pipeline), "flow_addresses": arguments.flow_addresses,
                  "outcomes": outcomes_of(name), "ports": tuple(interfaces), "cpu_port": arguments.cpu_port,
                  "device_id": arguments.device_id, "election_id": arguments.election_id}
    # Only the embedded switch has a shaper, which makes its queues visible.
    tests = arguments.tests or ([] if name == "embedded" else ["all", "^test_queues"])
    command += ["-t", ";".join(f"{name}={value!r}" for name, value in parameters.items()), *tests]
    environment = dict(os.environ, PYTHONPATH=os.pathsep.join([str(HERE), str(HERE / "tests"), str(BUILD / "stubs")]), PYTHONDONTWRITEBYTECODE="1")
    process = subprocess.Popen(command, cwd=scratch, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                               text=True, errors="replace", preexec_fn=namespace.die_with_parent)
    lines = []
    for line in process.stdout:
        lines.append(line)
        print(line, end="", flush=True)
    return "".join(lines), process.wait()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--target", choices=sorted(targets.COMMANDS), help="one target only (default: all that are there)")
    parser.add_argument("--dmux", default=str(ROOT / "target" / "debug" / "dmux"), help="the program dmux (%(default)s)")
    parser.add_argument("--pipeline", default=str(ROOT / "bmv2-configs" / "gateway"),
                        help="what goes before .json and .p4info.txtpb (%(default)s)")
    parser.add_argument("--flow-addresses", type=int, choices=(1, 2, 4, 8, 16), default=1,
                        help="gateway addresses for flows of anycast groups, for which the program gets registers (%(default)s)")
    parser.add_argument("--tiered", action="store_true",
                        help="let the embedded switch interpret the program at first, as it does by default; without this "
                             "flag all packets run as machine code")
    parser.add_argument("tests", nargs="*", help="tests to run, as PTF names them: test_route, test_route.Ecmp (default: all)")
    parser.add_argument("--kernel", action="store_true", help="force the kernel path of the embedded switch (needs root)")
    parser.add_argument("--tayga", action="store_true", help="compare the translation of IPv6 with that of tayga")
    parser.add_argument("--mutants", action="store_true", help="check that the tests notice changes of the program (minutes)")
    running = parser.add_argument_group("a switch that runs already; the tests replace its program and entries")
    running.add_argument("--address", metavar="HOST:PORT", help="its P4Runtime server")
    running.add_argument("--port", metavar="NUMBER@INTERFACE", type=port_of, action="append", default=[],
                         help=f"a port of it, and this machine's interface at the cable's other end; give {len(PORTS)}")
    running.add_argument("--device-id", type=int, default=targets.DEVICE_ID, help="(%(default)s)")
    running.add_argument("--cpu-port", type=int, default=targets.CPU_PORT, help="(%(default)s)")
    running.add_argument("--election-id", type=int, default=1, help="at least the highest that it has seen (%(default)s)")
    arguments = parser.parse_args()
    if len(dict(arguments.port)) != (len(PORTS) if arguments.address else 0):
        parser.error(f"give --address together with {len(PORTS)} different --port")
    if arguments.mutants:
        arguments.target = "embedded"
        arguments.tiered = True

    chosen = [arguments.target] if arguments.target else ["embedded"] + (["bmv2"] if targets.bmv2_is_there() else [])
    if arguments.address:
        chosen = []
    try:
        if "embedded" in chosen:
            targets.check_dmux(arguments.dmux)
        if "bmv2" in chosen and not targets.bmv2_is_there():
            raise RuntimeError("simple_switch_grpc is not on PATH; install BMv2, or leave --target away")
        check_packages()
        generate_stubs()
    except (RuntimeError, subprocess.CalledProcessError) as error:
        print(f"run.py: {error}", file=sys.stderr)
        return 2

    total = run_at_address(arguments) if arguments.address else Counts()
    context = multiprocessing.get_context("fork")
    for name in chosen:
        Path(outcomes_of(name)).unlink(missing_ok=True)
    for name in chosen:
        results = context.SimpleQueue()
        process = context.Process(target=run_target, args=(name, arguments, results))
        process.start()
        process.join()
        passed, failed = results.get() if not results.empty() else (0, 1)
        print(f"ptf, {name}: {Counts(passed, failed)}", flush=True)
        total.passed += passed
        total.failed += failed
    if len(chosen) > 1:
        difference = compare_outcomes(chosen)
        if difference:
            total.failed += 1
            print(f"ptf: the targets differ: {difference}", flush=True)
    print(total)
    return 1 if total.failed or not total.passed else 0


if __name__ == "__main__":
    sys.exit(main())
