"""The licence texts of the crates in the binary `dmux`. Most of these licences must accompany a binary."""

import json
import re
import subprocess
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

LICENSE_FILE = re.compile(r"(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE)", re.IGNORECASE)
SEPARATOR = "=" * 80


@dataclass(frozen=True)
class Crate:
    name: str
    version: str
    # An SPDX expression, such as "MIT OR Apache-2.0".
    license: str
    authors: list[str]
    directory: Path


def linked_crates(root: Path, rust_target: str) -> list[Crate]:
    """The crates of others that `dmux` contains, without those that only build or test it."""
    selection = ["--package", "dmux", "--edges", "normal,no-proc-macro", "--target", rust_target]
    tree = subprocess.check_output(["cargo", "tree", "--locked", "--prefix", "none", *selection], cwd=root, text=True)
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))

    command = ["cargo", "metadata", "--locked", "--format-version", "1", "--filter-platform", rust_target]
    packages = json.loads(subprocess.check_output(command, cwd=root))["packages"]
    return [
        Crate(p["name"], p["version"], p["license"], p["authors"], Path(p["manifest_path"]).parent)
        for p in packages
        # The crates of this repository have no source.
        if p["source"] and (p["name"], p["version"]) in linked
    ]


def texts_of(crate: Crate) -> list[str]:
    """Subdirectories count, because a library in C that a crate bundles has a licence of its own."""
    files = sorted(file for file in crate.directory.rglob("*") if LICENSE_FILE.match(file.name) and file.is_file())
    if files:
        return [file.read_text(errors="replace").strip() for file in files]

    authors = f" Its authors: {', '.join(crate.authors)}." if crate.authors else ""
    return [f"The crate is published under {crate.license}, without a copy of that text.{authors}"]


def document(crates: list[Crate]) -> str:
    """Each text stands once, below the names of all crates that have it."""
    names_by_text = defaultdict(list)
    for crate in crates:
        for text in dict.fromkeys(texts_of(crate)):
            names_by_text[text].append(f"{crate.name} {crate.version}")

    sections = ["The binary dmux contains the crates below. Each list of crates is followed by a licence of theirs."]
    for text, names in names_by_text.items():
        sections.append("\n".join([SEPARATOR, *names, SEPARATOR, "", text]))
    return "\n\n".join(sections) + "\n"


def of_linked_crates(root: Path, rust_target: str) -> str:
    return document(linked_crates(root, rust_target))
