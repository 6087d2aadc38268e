#!/bin/sh
# Compiles the programs in this folder (or those given) to JSON and P4Info, and writes programs.lock. The results are
# committed, so p4c is needed only after a change. Requires p4c-bm2-ss on PATH (or in $P4C) and Python 3.
set -eu
cd "$(dirname "$0")"
p4c=${P4C:-p4c-bm2-ss}
[ $# -gt 0 ] || set -- *.p4 undefined/*.p4
for program in "$@"; do
    name=${program%.p4}
    "$p4c" --arch v1model --std p4-16 "$program" -o "$name.json" \
        --p4runtime-files "$name.p4info.txtpb" --Wdisable
    # Remove source positions, because they depend on the machine and triple the size.
    python3 - "$name.json" <<'PYTHON'
import json
import sys


def without_positions(node):
    if isinstance(node, dict):
        return {key: without_positions(value) for key, value in node.items() if key != "source_info"}
    if isinstance(node, list):
        return [without_positions(value) for value in node]
    return node


with open(sys.argv[1]) as source:
    program = without_positions(json.load(source))
with open(sys.argv[1], "w") as target:
    json.dump(program, target, separators=(",", ":"))
    target.write("\n")
PYTHON
done
{
    echo '# Hashes of the programs and their JSON and P4Info. Written by compile.sh, checked by testing/conformance/tests/it/lock.rs.'
    "$p4c" --version 2>&1 | awk '/[Vv]ersion/ { print "p4c " $2; exit }'
    sha256sum -- *.p4 include/*.p4 *.json *.p4info.txtpb undefined/*.p4 undefined/*.json undefined/*.p4info.txtpb
} > programs.lock
