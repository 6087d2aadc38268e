"""The tiers, and the marks that put a Rust test into one: the reason in its `#[ignore = "…"]`."""

from dataclasses import dataclass
from enum import Enum

FORMS = '"check", "needs root and PROGRAM", "long", "long, alone" or "long, needs PROGRAM"'


class Tier(Enum):
    """A part of the tests. Its value is its target in the Makefile."""

    EVERYDAY = "test"
    CHECK = "check"
    LONG = "test-long"


@dataclass(frozen=True)
class Mark:
    """Why a plain `cargo test` leaves a test out."""

    is_long: bool = False
    # No other test may run beside it.
    is_alone: bool = False
    # Programs on PATH, or "root".
    needs: tuple[str, ...] = ()

    @staticmethod
    def parse(reason: str) -> "Mark | None":
        """None unless the reason has one of the FORMS. Such a test would be in no tier."""
        if reason == "check":
            return Mark()

        is_long = False
        is_alone = False
        needs: tuple[str, ...] = ()
        for part in reason.split(", "):
            if part == "long":
                is_long = True
            elif part == "alone" and is_long:
                is_alone = True
            elif part.startswith("needs "):
                needs = tuple(part.removeprefix("needs ").split(" and "))
            else:
                return None
        return Mark(is_long, is_alone, needs)

    def is_plain_check(self) -> bool:
        """Whether the mark is "check". Such a test runs as an unmarked one does, but not in the everyday tier."""
        return not self.is_long and not self.needs

    def tier(self) -> Tier:
        """The first tier that runs the test. The long tier runs all tests."""
        return Tier.LONG if self.is_long else Tier.CHECK
