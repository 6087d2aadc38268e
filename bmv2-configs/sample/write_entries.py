"""Writes a file in the runtime JSON of p4lang/tutorials to the switch that p4runtime-shell is connected to.

    P4Runtime sh >>> %run write_entries.py s1-runtime.json

The switch must have its program already, and none of the entries.
"""

import json
import sys
from pathlib import Path
from typing import Any

from p4runtime_sh import shell

# What stands between the two parts of a match in p4runtime-shell, by the P4Info's kind of match.
SEPARATORS = {"LPM": "/", "TERNARY": "&&&", "RANGE": ".."}


def match_kind(table: str, field_name: str) -> str:
    field = shell.context.get_mf(table, field_name)
    return str(field.MatchType.Name(field.match_type))


def write_table_entry(wanted: dict[str, Any]) -> None:
    entry = shell.TableEntry(wanted["table"])(action=wanted["action_name"])
    for field, pattern in wanted["match"].items():
        if isinstance(pattern, list):
            separator = SEPARATORS[match_kind(wanted["table"], field)]
            entry.match[field] = separator.join(str(part) for part in pattern)
        else:
            entry.match[field] = str(pattern)
    for parameter, value in wanted["action_params"].items():
        entry.action[parameter] = str(value)
    if "priority" in wanted:
        entry.priority = wanted["priority"]
    entry.insert()


def write_multicast_group(wanted: dict[str, Any]) -> None:
    group = shell.MulticastGroupEntry(wanted["multicast_group_id"])
    for replica in wanted["replicas"]:
        group.add(replica["egress_port"], replica["instance"])
    group.insert()


def main() -> None:
    if len(sys.argv) != 2 or shell.client is None:
        sys.exit("usage, in p4runtime-shell: %run write_entries.py FILE")
    runtime = json.loads(Path(sys.argv[1]).read_text())
    entries = runtime["table_entries"]
    groups = runtime.get("multicast_group_entries", [])

    # Otherwise the shell prints each field as it is set.
    shell.global_options["verbose"] = False
    for group in groups:
        write_multicast_group(group)
    for entry in entries:
        write_table_entry(entry)
    print(f"table entries: {len(entries)}, multicast groups: {len(groups)}")


if __name__ == "__main__":
    main()
