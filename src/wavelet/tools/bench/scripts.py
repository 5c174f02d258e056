"""Gathers and prints results, for the commands and for the scripts in ``benchmarks/``."""

from collections.abc import Callable, Sequence
from typing import Any

import torch.distributed as dist

from wavelet._utils.turns import Spread
from wavelet.tools.report.meters import seconds_of


def gather(value: Any) -> list[Any]:
    """Return every rank's value."""
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def slowest_rank_seconds(work: Callable[[], object]) -> float:
    """Start ``work`` on all ranks together, and return the longest of their times."""
    dist.barrier()
    seconds: list[float] = gather(seconds_of(work))
    return max(seconds)


def spread(values: Sequence[float], form: str = ".2f") -> str:
    """Format the median and, of several values, the range."""
    if not values:
        return "–"
    median, lowest, highest = Spread.of(values)
    return f"{median:{form}}" + f" ({lowest:{form}}–{highest:{form}})" * (len(values) > 1)


def print_markdown(title: str, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table that is readable in a terminal and can be pasted into the manual."""
    widths = [max(3, *map(len, cells)) for cells in zip(columns, *rows, strict=True)]
    rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]
    print(f"\n{title}\n")
    for first, *rest in (columns, rule, *rows):
        print("|", " | ".join([first.ljust(widths[0]), *map(str.rjust, rest, widths[1:])]), "|", flush=True)
