"""Loads each mutant of the compiled program (mutations.py), and expects that a test fails."""

import gc
import importlib
import json
import re
import unittest
from collections import Counter, defaultdict
from pathlib import Path

import _setup  # noqa: F401
import mutations
from ptf.base_tests import BaseTest
from test_values import ValuesTest, usable_bits, widths

from dmuxtest import base_test
from dmuxtest.base_test import PARAMETERS

HERE = Path(__file__).parent
# The tests of the stages in mutations.py.
OF_STAGES = ["acceptance", "values_tunnel", "values_metalink", "metalink", "traffic_class", "queues", "access"]
OF_STAGES += ["deliver", "return", "demux", "service", "punt", "packet_io", "probe", "route", "answer", "admit"]
OF_STAGES += ["draining", "values_route"]
OF_OTHER_VALUES = ["values_group", "values_ipv6"]
# Seconds. Many mutants lose a fence.
FRAME_TIMEOUT = 2


def tests_of(names):
    modules = [importlib.import_module(f"test_{name}") for name in names]
    return [item for module in modules for item in vars(module).values() if hasattr(item, "runTest")]


def load(program):
    switch = base_test.Switch.get()
    switch.client.set_pipeline(switch.p4info.message, program.encode())
    for messages in (switch.client.packets, switch.client.digests):
        while not messages.empty():
            messages.get()


def passes(test):
    result = unittest.TestResult()
    result.failfast = True
    test.run(result)
    return result.wasSuccessful()


def first_failure(program, tests):
    load(program)
    return next((test for test in tests if not passes(test())), None)


class EachSurvivorHasAReason(BaseTest):
    def usages(self, original, tests):
        """Runs the tests on the program itself, and returns how they use each key and parameter."""
        load(original)
        written = defaultdict(Counter)
        for test in (each() for each in tests):
            self.assertTrue(passes(test), f"the program itself passes {test}")
            if isinstance(test, ValuesTest):
                for name in filter(test.varies, test.written):
                    written[name].update(test.written[name])

        usages = {}
        for name, width in widths(base_test.Switch.get().p4info).items():
            ((most_common, _),) = written[name].most_common(1)
            usages[name] = mutations.Usage(most_common, top_bit=usable_bits(name, width).bit_length() - 1)
        return usages

    def runTest(self):
        base_test.FRAME_TIMEOUT = FRAME_TIMEOUT
        of_stages = tests_of(OF_STAGES)
        all_tests = of_stages + tests_of(OF_OTHER_VALUES)
        of_values = [test for test in all_tests if issubclass(test, ValuesTest)]
        original = base_test.Switch.get().program
        mutants = mutations.mutants(json.loads(original), self.usages(original, all_tests))
        chosen = [mutant for mutant in mutants if re.search(PARAMETERS.mutants, mutant.name)]
        self.assertTrue(chosen, f"no mutant matches {PARAMETERS.mutants}")

        # Otherwise each copy of the program makes the garbage collector visit all of Scapy.
        gc.freeze()
        survivors = set()
        passes_alone = set()
        for mutant in chosen:
            changed = json.loads(original)
            mutant.change(changed)
            tests = [test for test in of_values if test.varies(mutant.value)] if mutant.value else of_stages
            killer = first_failure(json.dumps(changed), tests)
            print(mutant.name, mutant.position, killer.__name__ if killer else "SURVIVES", flush=True)
            if killer is None:
                survivors.add(mutant.name)
                continue

            if killer not in passes_alone:
                self.assertIsNone(first_failure(original, [killer]), "the test fails because of the mutant")
                passes_alone.add(killer)
            # The next mutant is probably of the same stage.
            tests.insert(0, tests.pop(tests.index(killer)))

        print(f"{len(chosen)} mutants, {len(survivors)} survivors", flush=True)
        lines = (HERE / "survivors.txt").read_text().splitlines()
        listed = {line for line in lines if line and not line.startswith("#") and re.search(PARAMETERS.mutants, line)}
        self.assertEqual(survivors, listed)
