"""Checks that programs written against each release compile with the working tree.

Rustdoc lists the public items of a release, uses.py writes a line of Rust for each use of them, and rustc compiles
these lines against the working tree. So re-exports, aliases and hidden items count as they do for a real program.
CONTRIBUTING.md has the rules.
"""

import argparse
import hashlib
import itertools
import json
import re
import sys
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import tomllib

import toolchain
from rustdoc import FORMAT_VERSION, Release
from toolchain import Libraries, ToolError
from uses import uses_of_release

HERE = Path(__file__).resolve().parent
PROMISE = HERE / "promise.toml"
# The path of a definition, which may lead through private modules.
DEFINITION = re.compile("«(.*?)»")
# Inner types, which may change. A public method that names one is only for dmux.
INNER = re.compile("::internal\\b|dmux_controller_core::")


@dataclass
class Program:
    """The name and code of each use of a release."""

    # Uses that compile against the release itself.
    checked: list[tuple[str, str]]
    # The others, with the compiler's error. Rustdoc's JSON is not precise enough for them.
    unchecked: list[tuple[str, str]]


def candidates(defined: str) -> list[str]:
    """Returns the paths under which a crate may export one of its definitions, the longest first."""
    defined = re.sub("^(core|alloc)::", "std::", defined)
    defined = re.sub("::(btree|hash)::(map|set)::", r"::\1_\2::", defined)
    defined = defined.replace("rustls::webpki::", "rustls::server::")
    crate, *modules, name = defined.split("::")
    subsets = (itertools.combinations(modules, length) for length in range(len(modules), -1, -1))
    return ["::".join([crate, *subset, name]) for subset in itertools.chain(*subsets)]


def public_paths(definitions: set[str], libraries: Libraries) -> dict[str, str]:
    """Finds public paths of other projects' items, of which rustdoc records only the definition."""
    imports = {path: f"use {path} as _;" for defined in sorted(definitions) for path in candidates(defined)}
    errors = toolchain.rejected(imports.values(), libraries)
    return {
        defined: next((path for path in candidates(defined) if imports[path] not in errors), defined)
        for defined in definitions
    }


def write_program(commit: str, crates: list[str]) -> Program:
    print(f"{commit}: listing its public items", file=sys.stderr)
    workspace = toolchain.check_out(commit)
    libraries = toolchain.compile_libraries(workspace)
    documents = toolchain.document(workspace)
    if (version := documents[0]["format_version"]) != FORMAT_VERSION:
        print(f"warning: rustdoc's JSON has version {version}; if the check fails, use Rust 1.100", file=sys.stderr)
    release = Release(documents)
    uses = list(uses_of_release(release, [crate for crate in crates if crate in release.roots]))
    paths = public_paths({defined for use in uses for defined in DEFINITION.findall(use.code)}, libraries)
    codes = {use: DEFINITION.sub(lambda found: paths[found[1]], use.code) for use in uses}
    codes = {use: code for use, code in codes.items() if not INNER.search(code)}
    errors = toolchain.rejected(codes.values(), libraries)
    return Program(
        checked=[(use.name, code) for use, code in codes.items() if code not in errors],
        unchecked=[(use.name, errors[code]) for use, code in codes.items() if code in errors and not use.is_tentative],
    )


def cached_program(commit: str, crates: list[str]) -> Program:
    inputs = "".join(crates + [file.read_text() for file in sorted(HERE.glob("*.py"))])
    file = toolchain.CACHE / f"{commit}-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}.json"
    if not file.exists():
        program = write_program(commit, crates)
        file.write_text(json.dumps(vars(program)))
    return Program(**json.loads(file.read_text()))


def report(programs: dict[str, Program], errors: dict[str, str], conflicts: set[tuple[str, str]]) -> bool:
    """Prints the uses that no longer compile and the conflicts that no longer apply. Returns whether there are none."""
    broken = {
        (name, commit): errors[code]
        for commit, program in programs.items()
        for name, code in program.checked
        if code in errors
    }
    unexpected = defaultdict(list)
    for name, commit in sorted(broken.keys() - conflicts):
        unexpected[name, broken[name, commit]].append(commit)
    for (name, error), commits in unexpected.items():
        print(f"broken: {name} of {', '.join(commits)}\n    {error}")
    stale = sorted(conflicts - broken.keys())
    for name, commit in stale:
        print(f"no conflict: {name} of {commit}\n    remove it from {PROMISE.name}")
    for commit, program in programs.items():
        known = sum(release == commit for _, release in broken.keys() & conflicts)
        failed = sum(release == commit for _, release in broken.keys() - conflicts)
        counts = f"{failed} broken, {known} known conflicts, {len(program.unchecked)} not checked"
        print(f"{commit}: {len(program.checked)} uses, {counts}")
    if unexpected:
        print("Restore the broken items: CONTRIBUTING.md, section Compatibility, says how.")
    return not unexpected and not stale


def main() -> int:
    promise = tomllib.loads(PROMISE.read_text())
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--also", nargs="+", default=[], metavar="CRATE", help="more crates, such as dmux_simtest")
    parser.add_argument("--unchecked", action="store_true", help="list the uses that cannot be checked")
    arguments = parser.parse_args()

    programs = {commit: cached_program(commit, promise["crates"] + arguments.also) for commit in promise["releases"]}
    if arguments.unchecked:
        for commit, program in programs.items():
            for name, error in program.unchecked:
                print(f"not checked: {name} of {commit}\n    {error}")
    libraries = toolchain.compile_libraries(toolchain.ROOT)
    errors = toolchain.rejected((code for program in programs.values() for _, code in program.checked), libraries)
    conflicts = {
        (name, commit)
        for conflict in promise.get("conflict", [])
        for name in conflict["uses"]
        for commit in conflict["releases"]
    }
    return 0 if report(programs, errors, conflicts) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ToolError as error:
        sys.exit(f"error: {error}")
