"""The table of the loops that `wavelet bench` and the scripts in ``benchmarks/speed`` compare. `building` makes them.

The command's help lists their names, so this file must not import torch.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal


@dataclass(frozen=True)
class NamedLoop:
    """A way to train a job. On several ranks, a loop without Wavelet runs under DDP.

    Args:
        kind: ``written`` is the plain loop as written, ``tuned`` adds a fused optimizer, the pool allocator and the
            fastest unrounded products to it, and ``engine`` is Wavelet.
        technique: What a tuned loop does by hand with its batches. ``sorted`` divides each into trimmed parts, and
            ``grouped`` gets other batches, of texts of similar length. ``channels-last`` also converts the model.
        options: The arguments of Wavelet's engine.
    """

    title: str
    kind: Literal["written", "tuned", "engine"]
    technique: Literal["sorted", "grouped", "channels-last"] | None = None
    options: Mapping[str, Any] = field(default_factory=dict)
    is_compiled: bool = False
    is_bf16: bool = False

    @property
    def changes_update(self) -> bool:
        """Whether the loop has an asynchronous rule or a strategy, and so learns other weights."""
        return "update" in self.options or "exchange" in self.options


LOOPS = {
    "written": NamedLoop("loop as written", "written"),
    "tuned": NamedLoop("tuned loop", "tuned"),
    "default": NamedLoop("Wavelet", "engine"),
    "two-waves": NamedLoop("Wavelet, two waves", "engine", options={"microbatches": "auto"}),
    "compiled": NamedLoop("tuned, compiled", "tuned", is_compiled=True),
    "sorted": NamedLoop("tuned, sorted", "tuned", "sorted"),
    "channels-last": NamedLoop("channels-last", "tuned", "channels-last"),
    "grouped": NamedLoop("tuned, grouped*", "tuned", "grouped"),
    "predicted": NamedLoop("Wavelet predicted", "engine", options={"update": "predicted"}),
    "written-bf16": NamedLoop("as written, bf16", "written", is_bf16=True),
    "tuned-bf16": NamedLoop("tuned, bf16", "tuned", is_bf16=True),
    "default-bf16": NamedLoop("Wavelet, bf16", "engine", is_bf16=True),
}
"""In starting order: the loops that explain the gain come first, so that they run together."""

BF16_LOOPS = {name for name, loop in LOOPS.items() if loop.is_bf16}
_FURTHER_RULES = "neighbour", "delayed"


def loop_of(row: str) -> NamedLoop:
    """Return the loop of a row, which is a key of `LOOPS`, another update rule, or a strategy as Python writes it."""
    if row in _FURTHER_RULES:
        return NamedLoop(f"Wavelet {row}", "engine", options={"update": row})
    return LOOPS.get(row) or NamedLoop(row, "engine", options={"exchange": row})


def in_order(rows: Iterable[str]) -> list[str]:
    """Return each row once: those of `LOOPS` in its order, and then the others."""
    given = dict.fromkeys(rows)
    return [row for row in LOOPS | given if row in given]
