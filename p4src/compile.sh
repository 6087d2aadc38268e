#!/bin/sh
# Compiles the gateway into bmv2-configs/ (arch/v1model/shell.p4, in both profiles) and tofino-configs/ (arch/tna/shell.p4).
# Requires p4c 1.2.5 or later and Python 3. Without p4c's Tofino backend (ENABLE_TOFINO), a changed Tofino program is marked
# as stale. The outputs are reproducible: they contain no paths of this machine.
set -eu

root=$(cd "$(dirname "$0")/.." && pwd)
if ! command -v p4c >/dev/null; then
    echo "compile.sh: p4c is not on PATH; it is needed only to change p4src/ (bmv2-configs/ is committed)." >&2
    echo "compile.sh: install p4c 1.2.5 or later (package p4lang-p4c, or build p4lang/p4c from source)." >&2
    exit 1
fi
version=$(p4c --version | awk '{ print $2; exit }')
oldest=$(printf '%s\n1.2.5\n' "$version" | sort -V | head -n 1)
if [ "$oldest" != 1.2.5 ]; then
    echo "compile.sh: p4c $version is on PATH; 1.2.5 or later is needed." >&2
    exit 1
fi

out=$(mktemp -d)
trap 'rm -rf "$out"' EXIT
cd "$root/p4src"

# Hash of the preprocessed Tofino program, without the compiler's include files. Descriptions do not count, because
# tofino.py copies them from the P4Info for v1model.
mkdir "$out/own"
touch "$out/own/core.p4" "$out/own/tna.p4"
program=$(cpp -P -undef -nostdinc -I "$out/own" arch/tna/shell.p4 | sed 's/@brief("[^"]*")//g' | tr -s ' \n' ' ' |
    sha256sum | cut -d ' ' -f 1)
compiled=$(awk '$1 == "tofino-program" { print $2 }' "$root/bmv2-configs/gateway.lock")

cat >"$out/tidy.py" <<'PYTHON'
import collections
import json
import posixpath
import re
import sys


def relative(node):
    """Makes paths of source files relative to p4src/; include files of the compiler keep only their name."""
    if isinstance(node, dict):
        name = node.get("filename")
        if isinstance(name, str) and "line" in node:
            node["filename"] = posixpath.basename(name) if name.startswith("/") else posixpath.normpath(name)
        for value in node.values():
            relative(value)
    elif isinstance(node, list):
        for value in node:
            relative(value)


TEMPORARY = re.compile(r'"(tmp(?:_\d+)?)"')


def share_actions(program):
    """Removes the copies that the compiler makes of an action for each call. They differ in the names of temporary variables."""
    parts = [json.dumps(part) for part in [program["pipelines"], program["parsers"], *program["actions"]]]
    uses = collections.Counter(name for part in parts for name in set(TEMPORARY.findall(part)))
    first, copies, unused = {}, {}, set()
    for action in program["actions"]:
        code = json.dumps({**action, "id": None})
        own = [name for name in dict.fromkeys(TEMPORARY.findall(code)) if uses[name] == 1]
        code = TEMPORARY.sub(lambda match: f'"own {own.index(match[1])}"' if match[1] in own else match[0], code)
        if action["primitives"] and first.setdefault(code, action["id"]) != action["id"]:
            copies[action["id"]] = first[code]
            unused.update(own)
    program["actions"] = [action for action in program["actions"] if action["id"] not in copies]
    for table in (table for pipeline in program["pipelines"] for table in pipeline["tables"]):
        table["action_ids"] = [copies.get(number, number) for number in table["action_ids"]]
        for entry in [table.get("default_entry", {}), *(entry["action_entry"] for entry in table.get("entries", []))]:
            if "action_id" in entry:
                entry["action_id"] = copies.get(entry["action_id"], entry["action_id"])
    for header in program["header_types"]:
        header["fields"] = [field for field in header["fields"] if field[0] not in unused or field[1] % 8 != 0]


def text(node):
    """JSON with long lists and objects on a line for each element, so that differences between versions are visible."""
    line = json.dumps(node, separators=(",", ":"))
    if len(line) <= LINE or not isinstance(node, (dict, list)):
        return line
    if isinstance(node, list):
        return "[\n" + ",\n".join(map(text, node)) + "\n]"
    return "{\n" + ",\n".join(f"{json.dumps(key)}:{text(value)}" for key, value in node.items()) + "\n}"


LINE = 2000
with open(sys.argv[1]) as source:
    program = json.load(source)
relative(program)
share_actions(program)
program["program"] = "gateway.p4"
with open(sys.argv[2], "w") as target:
    target.write(text(program) + "\n")
PYTHON

# compile_profile NAME [OPTION...] writes bmv2-configs/NAME.json and NAME.p4info.txtpb.
compile_profile() {
    name=$1
    shift
    # The check of header validity cannot follow a packet through the translation between the families.
    p4c --target bmv2 --arch v1model --std p4-16 --Wdisable=invalid-header -DV1MODEL_VERSION=20200408 "$@" \
        --p4runtime-files "$root/bmv2-configs/$name.p4info.txtpb" -o "$out" arch/v1model/shell.p4
    python3 "$out/tidy.py" "$out/shell.json" "$root/bmv2-configs/$name.json"
}
compile_profile gateway
# The core profile leaves the constants of groups and IPv6 unused.
compile_profile gateway-core -DCORE_PROFILE --Wdisable=unused

stale="$root/tofino-configs/STALE"
rm -f "$stale"
if [ "$program" = "$compiled" ]; then
    echo "compile.sh: the program for Tofino is the same as before; tofino-configs/ stays."
elif ! p4c --target-help 2>&1 | grep -q tofino; then
    echo "These files are from an earlier p4src/. Run \`make p4\` with a p4c that was built with ENABLE_TOFINO=ON." >"$stale"
    echo "compile.sh: this p4c has no Tofino backend, so tofino-configs/ is marked as stale; bmv2-configs/ is new." >&2
    program=$compiled
else
    p4c --target tofino --arch tna --std p4-16 -g --p4runtime-force-std-externs --bf-rt-schema "$out/tofino/bfrt.json" \
        --p4runtime-files "$out/tofino/gateway.p4info.txtpb" -o "$out/tofino" arch/tna/shell.p4
    python3 "$root/p4src/tofino.py" "$out/tofino"
fi
python3 "$root/p4src/tofino.py" --describe
python3 "$root/p4src/check_lock.py" --write "$version" "$program"
