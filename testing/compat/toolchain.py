"""Calls of git, cargo, rustdoc and rustc."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "compat"
# The compiler's error code for a crate that it cannot find.
MISSING_DEPENDENCY = "E0463"


@dataclass(frozen=True)
class Libraries:
    # The metadata file of each compiled library, by the name of its crate.
    files: dict[str, Path]
    # Where the compiler finds their dependencies. Cargo gives each crate a folder of its own.
    folders: set[Path]


class ToolError(Exception):
    """A failure that prevents the check, as opposed to a result of it."""


def cargo(workspace: Path, *arguments: str) -> str:
    """Runs cargo on all libraries of a workspace. Returns its standard output."""
    environment = os.environ | {
        # Rustdoc's JSON is unstable. Build scripts read this variable, so the check has its own build folder.
        "RUSTC_BOOTSTRAP": "1",
        "CARGO_BUILD_BUILD_DIR": str(CACHE / "build"),
        "CARGO_TARGET_DIR": str(CACHE if workspace == ROOT else workspace / "target"),
        "RUSTDOCFLAGS": "-Zunstable-options --output-format=json --document-hidden-items --cap-lints=allow",
    }
    command = [os.environ.get("CARGO", "cargo"), *arguments, "--workspace", "--lib", "--quiet"]
    result = subprocess.run(command, cwd=workspace, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode != 0:
        raise ToolError(f"`cargo {arguments[0]}` failed in {workspace}; mend the errors above")
    return result.stdout


def check_out(release: str) -> Path:
    """Returns a folder with the sources of a release."""
    folder = CACHE / release
    if folder.exists():
        return folder
    archive = subprocess.run(["git", "archive", release], cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode != 0:
        raise ToolError(f"release {release} is not in this clone; run `git fetch --unshallow`")
    partial = CACHE / "partial"
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    # The working tree's cargo settings and profiles apply, so that dependencies are compiled once.
    subprocess.run(["tar", "-x", "--exclude=.cargo"], cwd=partial, input=archive.stdout, check=True)
    manifest = (partial / "Cargo.toml").read_text().partition("\n[profile.")[0]
    profiles = (ROOT / "Cargo.toml").read_text().partition("\n[profile.")[2]
    # A version of its own keeps the release's crates apart from the others in the build folder.
    manifest = re.sub(r'(?m)^version = "(.*)"', rf'version = "\1+{release}"', manifest, count=1)
    (partial / "Cargo.toml").write_text(f"{manifest}\n[profile.{profiles}")
    return partial.rename(folder)


def document(workspace: Path) -> list[Any]:
    """Returns rustdoc's JSON of each library of a release."""
    folder = workspace / "rustdoc"
    if not folder.exists():
        cargo(workspace, "doc", "--no-deps")
        (workspace / "target" / "doc").rename(folder)
    return [json.loads(file.read_text()) for file in sorted(folder.glob("*.json"))]


def compile_libraries(workspace: Path) -> Libraries:
    """Checks the libraries of a workspace. Returns them and their dependencies, each in its newest version."""
    found = []
    folders: set[Path] = set()
    for line in cargo(workspace, "check", "--message-format=json-render-diagnostics").splitlines():
        message = json.loads(line)
        files = message.get("filenames", [])
        folders.update(Path(file).parent for file in files)
        # Dependencies of build scripts also have an .rlib, and are other crates to the compiler.
        if len(files) == 1 and files[0].endswith(".rmeta"):
            version = re.split("[#@]", message["package_id"])[-1]
            numbers = [int(number) for number in re.findall(r"\d+", version)]
            found.append((numbers, message["target"]["name"], Path(files[0])))
    return Libraries({name: file for _, name, file in sorted(found)}, folders)


def rejected(snippets: Iterable[str], libraries: Libraries) -> dict[str, str]:
    """Compiles one-line snippets, each as a module. Returns the compiler's error for each that has one."""
    remaining = list(dict.fromkeys(snippets))
    errors: dict[str, str] = {}
    # Errors of one compiler pass hide those of later passes, so the rest is compiled until it is accepted.
    while found := compile_program(remaining, libraries):
        errors |= found
        remaining = [snippet for snippet in remaining if snippet not in found]
    return errors


def compile_program(snippets: list[str], libraries: Libraries) -> dict[str, str]:
    program = CACHE / "program.rs"
    program.write_text("".join(f"mod m{number} {{ {snippet} }}\n" for number, snippet in enumerate(snippets)))
    command = [os.environ.get("RUSTC", "rustc"), str(program), f"--out-dir={CACHE}", "--crate-type=lib"]
    command += ["--edition=2024", "--emit=metadata", "--cap-lints=allow", "--error-format=json"]
    command += [f"--extern={name}={file}" for name, file in libraries.files.items()]
    command += [f"-Ldependency={folder}" for folder in sorted(libraries.folders)]
    result = subprocess.run(command, cwd=ROOT, stderr=subprocess.PIPE, text=True, check=False)
    errors: dict[str, str] = {}
    for line in result.stderr.splitlines():
        message = json.loads(line) if line.startswith("{") else {}
        if message.get("level") != "error":
            continue
        # Every use of that crate would fail, and would count as one that cannot be checked.
        if (message.get("code") or {}).get("code") == MISSING_DEPENDENCY:
            raise ToolError(f"rustc cannot load a library for {program}: {message['message']}")
        for span in message["spans"]:
            if span["is_primary"] and span["file_name"] == str(program):
                errors.setdefault(snippets[span["line_start"] - 1], message["message"])
    if result.returncode != 0 and not errors:
        raise ToolError(f"rustc failed on {program} without naming a line:\n{result.stderr[:2000]}")
    return errors
