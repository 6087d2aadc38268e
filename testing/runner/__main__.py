"""`make test` and `make check`: the two tiers of tests and checks. `make test-bmv2` has their parts that use BMv2.

A failed step does not stop the others. The last line has the counts of all tests, and the exit status is 0 only if
none failed. The output of each step is in target/test-logs.
"""

import argparse
import os
import re
import sys
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import rust
import tools
from sample import SAMPLED
from steps import Counts, Report, Skipped, Step, doctests, plain, tap
from tools import PYTHON, ROOT

TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
DMUX = TARGET / "debug" / "dmux"
BMV2 = "simple_switch_grpc"
# Without examples, which clippy compiles.
BUILD_TESTS = ["test", "--workspace", "--tests", "--no-run"]
BUILD_DMUX = ["build", "--profile", "test", "--bin", "dmux"]
# Incremental data, and the many codegen units that it needs, slow a complete build. Direct calls of cargo keep them.
COMPLETE_BUILD = {
    "CARGO_INCREMENTAL": "0",
    "CARGO_PROFILE_TEST_CODEGEN_UNITS": "4",
    "RUSTC_WORKSPACE_WRAPPER": str(ROOT / "testing" / "runner" / "rustc.sh"),
}


def tests() -> list[Step]:
    """The steps of `make test` besides the Rust test binaries."""
    ptf: list[str | Path] = [PYTHON, "ptf-tests/run.py", "--dmux", DMUX]
    # The first run tests the machine code, this one the switch's default: the interpreter first.
    many_flows: list[str | Path] = [*ptf, "--tiered", "--flow-addresses", "16", "test_group"]
    # The PTF runs generate these stubs.
    descriptors: list[str | Path] = [PYTHON, "proto/check_descriptors.py", "ptf-tests/build/stubs", tools.PUBLISHED]
    return [
        Step("P4 lock", [sys.executable, "p4src/check_lock.py"]),
        Step("test runner", [sys.executable, "testing/runner/test_steps.py"], plain),
        Step("PTF", ptf, plain, prepare=tools.install_ptf),
        Step("PTF, many flows", many_flows, plain, prepare=tools.install_ptf),
        Step("PTF, P4Runtime messages", descriptors, plain, prepare=tools.install_ptf),
        Step("documentation", ["cargo", "test", "--workspace", "--doc", "--locked"], doctests),
    ]


def lints() -> list[Step]:
    """The steps of `make check` that need no build."""
    files = tools.python_files()
    ruff: list[str | Path] = [PYTHON, "-m", "ruff", "--config", "testing/python/ruff.toml"]
    mypy: list[str | Path] = [PYTHON, "-m", "mypy", "--config-file", "testing/python/mypy.ini"]
    rustdoc = ["cargo", "doc", "--workspace", "--lib", "--no-deps", "--locked"]
    typed = [file for file in files if not tools.is_test(file)]
    # One run for each folder, because scripts of different folders may have the same name.
    folders = sorted({file.parent for file in typed})
    return [
        Step("Tofino outputs are not stale", ["test", "!", "-e", "tofino-configs/STALE"]),
        Step("format", ["cargo", "fmt", "--all", "--check"]),
        Step("Python format", [*ruff, "format", "--no-cache", "--diff", *files], prepare=tools.install_linters),
        Step("Python lints", [*ruff, "check", "--no-cache", *files], prepare=tools.install_linters),
        *(
            Step(f"Python types, {at}", [*mypy, *(f for f in typed if f.parent == at)], prepare=tools.install_linters)
            for at in folders
        ),
        dashboard("dashboard lints and types", ["run", "check"]),
        Step("Lua lints", ["luacheck", "dmux.lua"], folder=ROOT / "protocols/kit/wireshark", needs=["luacheck"]),
        Step("alert rules", ["promtool", "test", "rules", "deploy/monitoring/alerts_test.yml"], needs=["promtool"]),
        Step("clippy", ["cargo", "clippy", "--workspace", "--all-targets", "--locked", "--", *rust.CLIPPY_ARGUMENTS]),
        Step("rustdoc", rustdoc, environment={"RUSTDOCFLAGS": "-D warnings", **rust.clippy_environment()}),
        Step("dependencies", ["cargo", "deny", "--locked", "check", "licenses", "bans"], needs=["cargo-deny"]),
        Step("workflow", ["actionlint", ".github/workflows/ci.yml"], needs=["actionlint"]),
    ]


def dashboard(name: str, arguments: Sequence[str]) -> Step:
    command = ["npm", "--silent", *arguments]
    return Step(name, command, folder=tools.DASHBOARD, needs=["npm"], prepare=tools.install_node_modules)


def browser() -> Step:
    return Step(
        "dashboard in a browser",
        ["npm", "--silent", "test"],
        tap,
        tools.DASHBOARD,
        {"DMUX": str(DMUX)},
        needs=["npm", "chromium"],
        prepare=tools.install_node_modules,
    )


def ptf_as_root(name: str, option: str, *needs: str) -> Step:
    command: list[str | Path] = [PYTHON, "ptf-tests/run.py", "--dmux", DMUX, option, "--target", "embedded"]
    return Step(f"PTF, {name}", command, plain, needs=["root", *needs], prepare=tools.install_ptf)


def package() -> Step:
    command: list[str | Path] = [sys.executable, "deploy/packaging/test.py", "--dmux", DMUX]
    return Step("package", command, plain, needs=["root", "cargo-deb", "debootstrap", "systemd-nspawn"])


def run_all(report: Report, steps: Iterable[Step]) -> None:
    for step in steps:
        if missing := tools.missing(step.needs):
            report.add(step.name, Counts(skipped=[Skipped("the whole step", "needs " + " and ".join(missing))]))
        else:
            report.run(step)


def ignored_tests(report: Report, binaries: Iterable[rust.Binary], is_check: bool) -> Iterable[Step]:
    """The steps that run the tests which need root or other programs. Reports those that will not run."""
    for binary in binaries:
        long = SAMPLED.get(binary.name, []) + rust.ALONE.get(binary.name, [])
        for unknown in sorted(set(long) - set(binary.names())):
            report.say("FAILED", f"{binary.name} has no test {unknown}: correct its name in testing/runner")
            report.add(binary.name, Counts(failed=1))
        if not is_check:
            report.add(binary.name, Counts(skipped=[Skipped(test, "long; in `make check`") for test in long]))
        elif alone := rust.ALONE.get(binary.name):
            yield binary.step(ROOT, f"{binary.name}, alone", ["--test-threads", "1", "--exact", *alone])
        runnable = []
        for test in binary.ignored_tests():
            needs = rust.needs(test)
            if needs is None:
                report.say("FAILED", f'{binary.name}: {test.name}: write #[ignore = "needs root and PROGRAM"]')
                report.add(binary.name, Counts(failed=1))
            elif not is_check:
                report.add(binary.name, Counts(skipped=[Skipped(test.name, f"{test.reason}; in `make check`")]))
            elif tools.missing(needs):
                report.add(binary.name, Counts(skipped=[test]))
            else:
                runnable.append(test.name)
        if runnable:
            yield binary.step(ROOT, f"{binary.name}, with root or other programs", ["--ignored", "--exact", *runnable])


def on_bmv2(binaries: Iterable[rust.Binary]) -> Iterable[Step]:
    """The system tests that need only what BMv2 can do, with BMv2 as their switch."""
    for binary in binaries:
        if tests := rust.ON_BMV2.get(binary.name):
            step = binary.step(ROOT, f"{binary.name}, on BMv2", ["--test-threads", "2", *tests])
            yield replace(step, environment={**step.environment, "DMUX_TEST_SWITCH": "bmv2"}, needs=[BMV2])


def run_bmv2(report: Report) -> None:
    """`make test-bmv2`."""
    binaries = rust.build(report, BUILD_TESTS)
    if binaries is None:
        return
    ptf: list[str | Path] = [PYTHON, "ptf-tests/run.py", "--dmux", DMUX]
    run_all(report, [Step("PTF", ptf, plain, prepare=tools.install_ptf), *on_bmv2(binaries)])
    for binary in binaries:
        if names := [test.name for test in binary.ignored_tests() if BMV2 in test.reason]:
            run_all(report, [binary.step(ROOT, f"{binary.name}, with BMv2", ["--ignored", "--exact", *names])])
    differential = ["cargo", "run", "--quiet", "--locked", "--profile", "test", "--bin", "dmux-conformance", "diff"]
    run_all(report, [Step("differential test", differential)])


def cargo_environment() -> dict[str, str]:
    """The environment with the variables of .cargo/config.toml, which cargo would give to the tests."""
    section = (ROOT / ".cargo" / "config.toml").read_text().partition("[env]\n")[2]
    return {**dict(re.findall(r'^(\w+) = "(.*)"$', section, re.MULTILINE)), **COMPLETE_BUILD, **os.environ}


def run_tiers(report: Report, tiers: Sequence[str], only: str) -> None:
    def selected(steps: Iterable[Step], tier: str) -> list[Step]:
        return [step for step in steps if tier in tiers and only in step.name]

    run_all(report, selected(lints(), "check"))
    later = selected(tests(), "test")
    packaging = selected([package()], "check")
    last = selected(
        [ptf_as_root("beside tayga", "--tayga", "tayga"), ptf_as_root("in the kernel", "--kernel"), browser()], "check"
    )
    binaries: list[rust.Binary] | None = []
    if not only or only.startswith("Rust"):
        binaries = rust.build(report, BUILD_TESTS)
    elif later or packaging or last:
        binaries = rust.build(report, BUILD_DMUX)
    if binaries is None:
        return
    binaries = [binary for binary in binaries if only in binary.name]
    in_tiers = [binary for binary in binaries if "test" in tiers or binary.name in SAMPLED]
    ordinary = [binary for binary in in_tiers if binary.names() != binary.names("--ignored")]
    computing_steps = [b.ordinary_tests(ROOT, "check" in tiers) for b in ordinary if b.is_computing()]
    waiting_steps = [b.ordinary_tests(ROOT, "check" in tiers) for b in ordinary if not b.is_computing()]
    remaining = iter(computing_steps)
    with ThreadPoolExecutor(1) as background:
        computing = background.submit(run_all, report, remaining)
        run_all(report, waiting_steps + later + packaging)
        # The last long test of a binary leaves a processor idle.
        run_all(report, remaining)
        computing.result()
    # Alone, because they check rates and delays.
    run_all(report, ignored_tests(report, binaries, "check" in tiers))
    run_all(report, on_bmv2(binaries if "check" in tiers else []))
    run_all(report, last)


def main() -> int:
    parser = argparse.ArgumentParser(prog="testing/runner", description=__doc__)
    parser.add_argument("tiers", nargs="+", choices=["test", "check", "bmv2"])
    parser.add_argument("--only", default="", metavar="TEXT", help="run only the steps whose name contains this")
    options = parser.parse_args()
    report = Report(ROOT, TARGET / "test-logs", cargo_environment())
    if "bmv2" not in options.tiers:
        run_tiers(report, options.tiers, options.only)
    elif tools.missing([BMV2]):
        parser.error(f"{BMV2} is not on PATH: install the package p4lang-bmv2, or build it as docs/guide/bmv2.md says")
    else:
        run_bmv2(report)
    if report.total == Counts():
        parser.error(f"no step of {' or '.join(options.tiers)} has {options.only!r} in its name; see CONTRIBUTING.md")
    return report.close()


if __name__ == "__main__":
    sys.exit(main())
