"""Orders the sides of a comparison."""

from collections.abc import Iterable
from typing import TypeVar

Side = TypeVar("Side")


def alternate_order(sides: Iterable[Side], round_number: int) -> list[Side]:
    """Reverses the sides in every other round, so that no side always runs first."""
    return list(sides)[:: -1 if round_number % 2 else 1]
