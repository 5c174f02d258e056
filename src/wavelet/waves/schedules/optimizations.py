"""What a schedule says about each optimization: that it is on, or why it is off and what would change that."""

from __future__ import annotations

from typing import NamedTuple


class Optimization(NamedTuple):
    """One optimization that suits the model, in one batch.

    Args:
        name: such as ``"skipping"``, ``"microbatches"`` or ``"fast convolutions"``.
        is_on: whether it has run.
        cause: why it has not, as a clause that can follow "because".
        remedy: a sentence that says how to get it. It is empty if the optimization would gain nothing.
    """

    name: str
    is_on: bool
    cause: str = ""
    remedy: str = ""

    def __str__(self) -> str:
        return f"{self.name}: on" if self.is_on else f"{self.name}: off, because {self.cause}. {self.remedy}".rstrip()
