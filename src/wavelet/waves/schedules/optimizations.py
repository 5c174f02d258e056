"""What a schedule says about each optimization: that it is on, or why it is off and what would change that."""

from typing import NamedTuple


class Optimization(NamedTuple):
    """The status, in one batch, of an optimization that suits the model.

    Args:
        name: The optimization's name, such as ``"skipping"``, ``"microbatches"`` or ``"fast convolutions"``.
        is_on: Whether the optimization was used.
        cause: The reason why the optimization is off, as a clause that can follow "because".
        remedy: A sentence that says how to enable the optimization. It is empty if that would gain nothing.
    """

    name: str
    is_on: bool
    cause: str = ""
    remedy: str = ""

    def __str__(self) -> str:
        return f"{self.name}: on" if self.is_on else f"{self.name}: off, because {self.cause}. {self.remedy}".rstrip()
