"""The public paths of a release, read from rustdoc's JSON."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

# The version of the JSON that this was written for: that of Rust 1.100.
FORMAT_VERSION = 61

# Keywords that are names of fields in .proto files.
KEYWORDS = {"match", "type"}

# The kind of an item and the path of its definition. Unlike rustdoc's ids, it is the same in the JSON of each crate.
Definition = tuple[str, ...]


def tagged(value: Any) -> tuple[str, Any]:
    """Returns the variant and the content of one of rustdoc's enums."""
    if isinstance(value, str):
        return value, None
    [(variant, content)] = value.items()
    return variant, content


class Item:
    def __init__(self, crate: Any, number: int) -> None:
        self.crate = crate
        self.number = number
        self.json = crate["index"][str(number)]
        name = self.json["name"]
        self.name: str = f"r#{name}" if name in KEYWORDS else name
        self.kind, self.inner = tagged(self.json["inner"])

    def children(self, numbers: list[int | None]) -> list["Item"]:
        """Returns the public ones of these items of the same crate."""
        return [Item(self.crate, number) for number in numbers if number is not None]

    def is_from_protobuf(self) -> bool:
        """Prost writes a file for each package, such as `dmux.v1.rs`, into the build script's folder `out`."""
        return re.search(r"/out/\w+(\.\w+)+\.rs$", self.json["span"]["filename"]) is not None

    def is_non_exhaustive(self) -> bool:
        return "non_exhaustive" in self.json["attrs"]


def definition(crate: Any, number: int | None) -> Definition | None:
    summary = crate["paths"].get(str(number))
    return (summary["kind"], *summary["path"]) if summary else None


@dataclass(frozen=True)
class Export:
    path: str
    # None for an item of another project.
    item: Item | None


class Release:
    def __init__(self, crates: list[Any]) -> None:
        self.roots = {root.name: root for root in (Item(crate, crate["root"]) for crate in crates)}
        self.items: dict[Definition | None, Item] = {}
        for crate in crates:
            for number, summary in crate["paths"].items():
                if summary["crate_id"] == 0 and number in crate["index"]:
                    self.items[definition(crate, number)] = Item(crate, int(number))

    def exports(self, module: Item, path: str) -> Iterator[Export]:
        """Yields all public paths in a module and below it."""
        for name, item in self.members(module):
            # It is outside the promise, and may contain itself through `pub use crate::*`.
            if name == "internal" and item and item.kind == "module":
                continue
            yield Export(f"{path}::{name}", item)
            if item and item.kind == "module":
                yield from self.exports(item, f"{path}::{name}")

    def members(self, module: Item) -> list[tuple[str, Item | None]]:
        named: list[tuple[str, Item | None]] = []
        globbed: list[tuple[str, Item | None]] = []
        for item in module.children(module.inner["variants" if module.kind == "enum" else "items"]):
            if item.kind != "use":
                named.append((item.name, item))
            elif not item.inner["is_glob"]:
                named.append((item.inner["name"], self.target(item)))
            elif source := self.target(item):
                globbed += self.members(source)
        shadowing = {name for name, _ in named}
        return named + [(name, item) for name, item in globbed if name not in shadowing]

    def target(self, use: Item) -> Item | None:
        number = use.inner["id"]
        if use.crate["index"].get(str(number), {}).get("crate_id") == 0:
            return Item(use.crate, number)
        return self.items.get(definition(use.crate, number))
