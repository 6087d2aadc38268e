"""Removes each statement and inverts each condition of the compiled program, and expects that a test fails."""

import importlib
import json
import re
import unittest
from collections import defaultdict
from pathlib import Path

from ptf import testutils
from ptf.base_tests import BaseTest

from dmuxtest import base_test

HERE = Path(__file__).parent
# The shim, tunnel, metalink and meter stages, and their tests.
SHARED = ["access", "deliver", "demux", "metalink", "normalise", "return", "rewrite", "service", "traffic_class"]
OF_V1MODEL = ["decisions", "packet_io", "verdict"]
STAGES = {f"{name}.p4" for name in [*SHARED, *(f"arch/v1model/{name}" for name in OF_V1MODEL)]}
SOURCES = {stage: (HERE / "../../p4src" / stage).read_text() for stage in STAGES}
TESTS = ["acceptance", "metalink", "traffic_class", "queues", "access", "deliver", "return", "demux", "service"]
TESTS += ["punt", "packet_io", "probe", "route", "answer", "admit", "draining"]
# Seconds. Many mutants lose a fence.
FRAME_TIMEOUT = 2


def stage_of(action):
    """The file of an action. p4c names its own actions by file and line, and locates a statement at its constant."""
    for stage, source in SOURCES.items():
        if f"action {action}(" in source or re.fullmatch(Path(stage).stem + r"\d[\d_]*", action):
            return stage
    return None


def places(program):
    """The compiler's copies of each statement and condition, by file, action or line, and text."""
    found = defaultdict(list)
    for action in program["actions"]:
        stage_of_action = stage_of(action["name"])
        for statement in action["primitives"]:
            source = statement.get("source_info", {})
            if source.get("filename") in STAGES:
                found[source["filename"], str(source["line"]), source["source_fragment"]].append(statement)
            elif stage_of_action and statement["op"] == "assign":
                field, value = (parameter["value"] for parameter in statement["parameters"])
                name = re.sub(r"scalars\.(userMetadata\._)?|\d+$", "", ".".join(field))
                text = f"{name} = {value if isinstance(value, str) else '...'}"
                found[stage_of_action, re.sub(r"_\d+$", "", action["name"]), text].append(statement)
    for condition in (condition for pipeline in program["pipelines"] for condition in pipeline["conditionals"]):
        source = condition.get("source_info", {})
        if source.get("filename") in STAGES:
            found[source["filename"], str(source["line"]), source["source_fragment"]].append(condition)
    return found


def mutant(text, place):
    program = json.loads(text)
    for node in places(program)[place]:
        if "op" in node:
            node.update(op="no_op", parameters=[])
        else:
            node.update(true_next=node["false_next"], false_next=node["true_next"])
    return json.dumps(program)


def first_failure(program, tests):
    switch = base_test.Switch.get()
    switch.client.set_pipeline(switch.p4info.message, program.encode())
    for messages in (switch.client.packets, switch.client.digests):
        while not messages.empty():
            messages.get()
    for test in tests:
        result = unittest.TestResult()
        result.failfast = True
        test().run(result)
        if not result.wasSuccessful():
            return test
    return None


class EachSurvivorHasAReason(BaseTest):
    def runTest(self):
        base_test.FRAME_TIMEOUT = FRAME_TIMEOUT
        modules = [importlib.import_module(f"test_{name}") for name in TESTS]
        tests = [item for module in modules for item in vars(module).values() if hasattr(item, "runTest")]
        text = Path(testutils.test_param_get("pipeline") + ".json").read_text()
        self.assertIsNone(first_failure(text, tests), "the program itself passes")

        all_places = sorted(places(json.loads(text)))
        survivors = set()
        for place in all_places:
            killer = first_failure(mutant(text, place), tests)
            print(*place, killer.__name__ if killer else "SURVIVES", flush=True)
            if killer:
                self.assertIsNone(first_failure(text, [killer]), "the test fails because of the mutant")
                # The next statement is probably of the same stage.
                tests.insert(0, tests.pop(tests.index(killer)))
            else:
                survivors.add(f"{place[0]}: {place[2]}")

        print(f"{len(all_places)} mutants, {len(survivors)} survivors", flush=True)
        lines = (HERE / "survivors.txt").read_text().splitlines()
        self.assertEqual(survivors, {line for line in lines if line and not line.startswith("#")})
