"""The steps of each tier besides the Rust test binaries: PTF, lints, the browser, the package and so on."""

import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import rust
import tools
from steps import Step, doctests, plain, tap
from tools import BMV2, PYTHON, ROOT

CORE_PROFILE = ["--pipeline", "bmv2-configs/gateway-core"]
# A program with a user's file, which must pass the gateway's own tests.
WITH_USER_FILE = ["--pipeline", "bmv2-configs/examples/acl-core"]
# The files of p4src/examples/. Each has its tests in ptf-tests/examples/.
USER_EXAMPLES = ["acl", "all_kinds"]


def mdbook_or_installer() -> str:
    """The program that `make book` needs. It installs mdBook with micromamba if mdBook is missing."""
    return "micromamba" if tools.missing(["mdbook"]) else "mdbook"


def ptf(name: str, dmux: Path, options: Sequence[str], needs: Sequence[str] = ()) -> Step:
    command: list[str | Path] = [PYTHON, "ptf-tests/run.py", "--dmux", dmux, *options]
    return Step(name, command, plain, needs=needs, prepare=tools.install_ptf)


def ptf_of_examples(prefix: str, dmux: Path, needs: Sequence[str] = ()) -> list[Step]:
    """The tests of each example of a user's file."""
    steps = []
    for example in USER_EXAMPLES:
        options = ["--pipeline", f"bmv2-configs/examples/{example}-core", "--test-dir", "ptf-tests/examples"]
        steps.append(ptf(f"{prefix}, example {example}", dmux, [*options, f"test_{example}"], needs))
    return steps


def everyday(dmux: Path) -> list[Step]:
    """The steps of `make test`."""
    # The PTF runs generate these stubs.
    descriptors: list[str | Path] = [PYTHON, "proto/check_descriptors.py", "ptf-tests/build/stubs", tools.PUBLISHED]
    return [
        Step("P4 lock", [sys.executable, "p4src/check_lock.py"]),
        Step("test runner", [sys.executable, "testing/runner/test_steps.py"], plain),
        ptf("PTF", dmux, []),
        # The first run tests the machine code, this one the switch's default: the interpreter first.
        ptf("PTF, many flows", dmux, ["--tiered", "--flow-addresses", "16", "test_group"]),
        *ptf_of_examples("PTF", dmux),
        Step("PTF, P4Runtime messages", descriptors, plain, prepare=tools.install_ptf),
        Step("documentation", ["cargo", "test", "--doc", "--locked"], doctests, is_computing=True),
    ]


def with_root_or_programs(dmux: Path) -> list[Step]:
    """The steps of `make check` that run dmux."""
    return [
        ptf("PTF, beside tayga", dmux, ["--tayga", "--target", "embedded"], ["root", "tayga"]),
        browser(dmux),
    ]


def long_steps(dmux: Path) -> list[Step]:
    """The steps of `make test-long`, without those on BMv2."""
    package: list[str | Path] = [sys.executable, "deploy/packaging/test.py", "--dmux", dmux]
    needs = ["root", "cargo-deb", mdbook_or_installer(), "debootstrap"]
    for_arm64 = ["root", "micromamba", "aarch64-linux-gnu-gcc", "qemu-system-aarch64", "mmdebstrap"]
    rustdoc = ["cargo", "doc", "--workspace", "--lib", "--no-deps", "--locked"]
    return [
        ptf("PTF, core profile", dmux, [*CORE_PROFILE, "--target", "embedded"]),
        ptf("PTF, in the kernel", dmux, ["--kernel", "--target", "embedded"], ["root"]),
        ptf("PTF, gateway with the example acl", dmux, [*WITH_USER_FILE, "--target", "embedded"]),
        browser(dmux),
        Step("rustdoc", rustdoc, environment={"RUSTDOCFLAGS": "-D warnings"}),
        Step("package", package, plain, needs=[*needs, "systemd-nspawn"]),
        Step("compatibility", [sys.executable, "testing/compat/check.py"]),
        Step("guests", [sys.executable, "testing/machines"], plain, needs=[*needs, "qemu-system-x86_64"]),
        Step("arm64", [sys.executable, "testing/arm64"], plain, needs=for_arm64, prepare=tools.install_ptf),
    ]


def system_tests_on_bmv2(binary: rust.Binary, selection: Path) -> Step:
    """Runs the tests that the file `selection` names, with the long ones, but without those that have needs."""
    filters = [line for line in selection.read_text().splitlines() if line and not line.startswith("#")]
    with_needs = [f"--skip={test}" for test, mark in binary.marks().items() if mark is None or mark.needs]
    step = binary.step(f"BMv2: {binary.name}", ["--test-threads", "2", "--include-ignored", *filters, *with_needs])
    return replace(step, environment={**step.environment, "DMUX_TEST_SWITCH": "bmv2"}, needs=[BMV2])


def mininet_guide(dmux: Path) -> Step:
    """Runs the commands of docs/guide/mininet.md."""
    command: list[str | Path] = [tools.P4RUNTIME_SHELL_PYTHON, "bmv2-configs/sample/test_guide.py", "--dmux", dmux]
    needs = ["root", BMV2, "mn", "ethtool"]
    return Step("BMv2: Mininet guide", command, needs=needs, prepare=tools.install_p4runtime_shell)


def on_bmv2(dmux: Path, binaries: Sequence[rust.Binary]) -> list[Step]:
    """PTF and the system tests with BMv2 as their switch, and the comparison of both switches."""
    steps = [
        ptf("BMv2: PTF", dmux, [], [BMV2]),
        ptf("BMv2: PTF, core profile", dmux, CORE_PROFILE, [BMV2]),
        *ptf_of_examples("BMv2: PTF", dmux, [BMV2]),
        ptf("BMv2: PTF, gateway with the example acl", dmux, WITH_USER_FILE, [BMV2]),
        mininet_guide(dmux),
    ]

    for binary in binaries:
        selection = binary.folder / "tests" / "on_bmv2.txt"
        if selection.exists() and binary.name.endswith("(it)"):
            steps.append(system_tests_on_bmv2(binary, selection))

    differential = ["cargo", "run", "--quiet", "--locked", "--profile", "long", "--bin", "dmux-conformance", "diff"]
    return [*steps, Step("BMv2: differential test", differential, needs=[BMV2])]


def lints() -> list[Step]:
    """The steps of `make check` that need no build. They run beside the tests."""
    files = tools.python_files()
    ruff: list[str | Path] = [PYTHON, "-m", "ruff", "--config", "testing/python/ruff.toml"]
    mypy: list[str | Path] = [PYTHON, "-m", "mypy", "--config-file", "testing/python/mypy.ini"]
    typed = [file for file in files if not tools.is_test(file)]
    # One run for each folder, because scripts of different folders may have the same name.
    folders = sorted({file.parent for file in typed})
    steps = [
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
        Step("clippy", ["cargo", "clippy", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"]),
        Step("dependencies", ["cargo", "deny", "--locked", "check", "licenses", "bans"], needs=["cargo-deny"]),
        Step("workflows", ["actionlint", *sorted(ROOT.glob(".github/workflows/*.yml"))], needs=["actionlint"]),
        Step("book, its script", [sys.executable, "deploy/book/test_book.py"]),
        Step("dist, its script", [sys.executable, "deploy/packaging/test_dist.py"], needs=["dpkg-deb", "readelf"]),
        Step("book", [sys.executable, "deploy/book"], needs=[mdbook_or_installer()]),
    ]
    return [replace(step, is_computing=True) for step in steps]


def dashboard(name: str, arguments: Sequence[str]) -> Step:
    command = ["npm", "--silent", *arguments]
    return Step(name, command, folder=tools.DASHBOARD, needs=["npm"], prepare=tools.install_node_modules)


def browser(dmux: Path) -> Step:
    return Step(
        "dashboard in a browser",
        ["npm", "--silent", "test"],
        tap,
        tools.DASHBOARD,
        {"DMUX": str(dmux)},
        needs=["npm", "chromium"],
        prepare=tools.install_node_modules,
    )
