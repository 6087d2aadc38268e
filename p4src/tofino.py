#!/usr/bin/env python3
"""Creates tofino-configs/ from the output of p4c's Tofino backend. Called by build.py and compile.sh.

    tofino.py DIR      DIR is the output directory of p4c; gateway.p4info.txtpb (or .txt) and bfrt.json are in it
    tofino.py --describe     copies the descriptions of tables and actions from the P4Info for v1model
"""

# The SDEs of older systems come with Python 3.8.
from __future__ import annotations

import json
import re
import sys
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
MODEL = ROOT / "bmv2-configs" / "gateway.p4info.txtpb"
CONFIGS = ROOT / "tofino-configs"

# An object in the text format of a P4Info: its kind, id and name.
OBJECT = re.compile(r'^(\w+) \{\n  preamble \{\n    id: (\d+)\n    name: "([^"]+)"', re.MULTILINE)
REFERENCE = re.compile(r"^( *(?:id|direct_resource_ids|direct_table_id): )(\d+)$", re.MULTILINE)
# An OBJECT with the rest of its preamble, which ends with its description if it has one.
DESCRIBED = re.compile(OBJECT.pattern + r"\n(?:    (?!doc ).*\n)*(    doc \{\n(?:      .*\n)*    \}\n)?", re.MULTILINE)

# Resources per stage of Tofino 1.
STAGE = {"logical tables": 16, "SRAM blocks": 80, "TCAM blocks": 24, "hash bits": 416}

# The text before each of the two tables of resources.md.
BEFORE_STAGES = """\
# Tofino 1 resources of the program `{program}`

This page shows how much of the chip this program uses, so that you can tell where a larger table or a further feature
still fits. `gateway` is dmux's full program, and `gateway-core` its [core profile](../docs/guide/tofino.md#the-core-profile).
`make p4` writes the page from p4c's report; do not edit it.
[Fitting the chip](../p4src/README.md#fitting-the-chip) says what to try when a change does not fit.

A packet passes the chip's 12 stages in order. Each stage has its own resources, which ingress and egress share:

- **Logical tables** are the stage's places for tables. Conditions and assignments between the program's tables take such
  places, too.
- **SRAM blocks** hold exact-match entries, the parameters of actions, counters, meters and registers.
- **TCAM blocks** hold ternary and longest-prefix entries.
- **Hash bits** are the output of the stage's hash units, by which exact-match tables find their entries.

## By stage

The last row is what each stage has. A stage that uses all of one resource takes no further table that needs it.

"""
BEFORE_TABLES = """
## By table

The rows are the tables, counters, meters and registers of the P4Info, with the stages that they occupy. The largest users
of SRAM come first. The row "between tables" has everything that the P4Info does not name, such as conditions and
assignments. `p4src/arch/tna/sizes.p4` sets the sizes of the tables.

"""


def same_ids(text: str, model: str) -> str:
    """Replaces the objects' ids by those of the same kind and name in `model`, because the Tofino backend ignores `@id` on
    counters, meters, registers and digests."""
    wanted = {(kind, name): id for kind, id, name in OBJECT.findall(model)}
    ids = {id: wanted.get((kind, name), id) for kind, id, name in OBJECT.findall(text)}
    return REFERENCE.sub(lambda match: match[1] + ids.get(match[2], match[2]), text)


def same_descriptions(text: str, model: str) -> str:
    """Gives each object the description of that of the same kind and name in `model`. So a change of descriptions needs no
    Tofino backend."""
    wanted = {(kind, name): description for kind, _, name, description in DESCRIBED.findall(model)}

    def described(match: re.Match[str]) -> str:
        own = match[4] or ""
        return match[0][: len(match[0]) - len(own)] + wanted.get((match[1], match[3]), own)

    return DESCRIBED.sub(described, text)


def owner(name: str, tables: set[str]) -> str:
    """The table that uses a resource; conditions and assignments between tables are combined."""
    name = re.sub(r"^TnaEgress\.", "", name)
    return name if name in tables else "between tables"


def resources(program: str, stages: list, tables: set[str]) -> str:
    """Resources by stage and by table, as Markdown."""
    by_stage, by_table = defaultdict(lambda: defaultdict(int)), defaultdict(lambda: defaultdict(int))
    where = defaultdict(set)
    for stage in stages:
        number = stage["stage_number"]
        used = [("logical tables", table["table_name"]) for table in stage["logical_tables"]["ids"]]
        for kind, blocks in (("SRAM blocks", stage["rams"]["srams"]), ("TCAM blocks", stage["tcams"]["tcams"])):
            used += [(kind, block["usages"][0]["used_by"]) for block in blocks if block["usages"]]
        used += [("hash bits", bit["used_by_table"]) for bit in stage["hash_bits"]["bits"]]
        for kind, name in used:
            by_stage[number][kind] += 1
            by_table[owner(name, tables)][kind] += 1
            where[owner(name, tables)].add(number)
    head = "| {} | " + " | ".join(STAGE) + " |\n| --- |" + " ---: |" * len(STAGE) + "\n"
    row = lambda name, used: f"| {name} | " + " | ".join(str(used[kind]) for kind in STAGE) + " |\n"
    lines = [BEFORE_STAGES.format(program=program), head.format("stage")]
    lines += [row(number, by_stage[number]) for number in sorted(by_stage)]
    lines += [row("available", STAGE), BEFORE_TABLES, head.format("table (stages)")]
    for name in sorted(by_table, key=lambda name: -by_table[name]["SRAM blocks"]):
        stages_of = sorted(where[name])
        span = f"{stages_of[0]}–{stages_of[-1]}" if len(stages_of) > 1 else str(stages_of[0])
        lines.append(row(f"`{name}` ({span})" if name in tables else name, by_table[name]))
    return "".join(lines)


def write_report(out: Path, prefix: Path, p4info: str) -> None:
    # The full program's report has had its name since before there were others.
    report = prefix.with_name("resources.md" if prefix.name == "gateway" else f"{prefix.name}.resources.md")
    tables = {name for _, _, name in OBJECT.findall(p4info)}
    try:
        stages = json.loads((out / "pipe" / "logs" / "resources.json").read_text())["resources"]["mau"]["mau_stages"]
        text = resources(prefix.name, stages, tables)
    except (FileNotFoundError, KeyError) as error:
        # No switch needs the report, so another compiler's format must not cost the program.
        print(f"tofino.py: no {report.name} is written, because this compiler's report differs: {error!r}", file=sys.stderr)
        report.unlink(missing_ok=True)
        return
    report.write_text(text)


def install(out: Path, prefix: Path) -> None:
    """Writes the files of the program in p4c's output directory under this prefix."""
    # ARP is not the first transition of its state.
    if "parse_arp" not in json.dumps(json.loads((out / "pipe" / "context.json").read_text())["parser"]):
        sys.exit("tofino.py: this p4c has dropped the parser's conditions; use p4c 1.2.5.18 or later")
    prefix.parent.mkdir(parents=True, exist_ok=True)
    compiled = out / "gateway.p4info.txtpb"
    if not compiled.exists():
        compiled = out / "gateway.p4info.txt"
    p4info = same_ids(compiled.read_text(), MODEL.read_text())
    Path(f"{prefix}.p4info.txtpb").write_text(p4info)
    # The assembler writes a random id into both files. Drivers ignore it, and it would change with each compilation.
    run_id = json.loads((out / "pipe" / "context.json").read_text())["run_id"].encode()
    binary = (out / "pipe" / "tofino.bin").read_bytes().replace(run_id, b"0" * len(run_id))
    Path(f"{prefix}.tofino.bin").write_bytes(binary)
    for name, source in (("context", out / "pipe" / "context.json"), ("bfrt", out / "bfrt.json")):
        parsed = json.loads(source.read_text())
        # Would change with each compilation.
        for volatile in ("build_date", "run_id"):
            parsed.pop(volatile, None)
        Path(f"{prefix}.{name}.json").write_text(json.dumps(parsed, separators=(",", ":")) + "\n")
    write_report(out, prefix, p4info)


def main() -> int:
    if sys.argv[1] == "--describe":
        for p4info_file in CONFIGS.glob("*.p4info.txtpb"):
            p4info_file.write_text(same_descriptions(p4info_file.read_text(), MODEL.read_text()))
    else:
        install(Path(sys.argv[1]), CONFIGS / "gateway")
    return 0


if __name__ == "__main__":
    sys.exit(main())
