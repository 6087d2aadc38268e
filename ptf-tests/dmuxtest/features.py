"""Leaves out the tests of features that the program under test lacks, such as anycast groups in the core profile."""

from collections.abc import Callable
from functools import cache

from ptf import testutils

from dmuxtest.base_test import PARAMETERS
from dmuxtest.p4info import P4Info
from dmuxtest.parameters import Parameters

FULL_PROGRAM = Parameters.pipeline


@cache
def tables(pipeline: str) -> set[str]:
    return set(P4Info(f"{pipeline}.p4info.txtpb").tables)


def needs_table(name: str) -> Callable[[type], type]:
    """Decorates a test, with its subclasses. If the program lacks the table, PTF neither runs nor counts them."""
    # A misspelled name would leave the tests out of every run.
    if name not in tables(FULL_PROGRAM):
        raise ValueError(f"the full program has no table {name}")

    def decorate(test: type) -> type:
        if name not in tables(PARAMETERS.pipeline):
            testutils.disabled(test)
        return test

    return decorate
