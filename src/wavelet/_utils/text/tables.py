"""Formats numbers and tables for a terminal, readable at 80 columns, in a pipe and without colour."""

from __future__ import annotations

import io
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from wavelet._utils.text.terminal import with_ascii_symbols

if TYPE_CHECKING:
    from rich.console import Console


def significant(value: float | None, digits: int = 4) -> str:
    """Format `value` with `digits` digits, or None as a dash. Only very large and very small values get an exponent."""
    if value is None:
        return "–"
    if not math.isfinite(value):
        return str(value)
    if abs(value) >= 1e6 or 0 < abs(value) < 10**-digits:
        return f"{value:.{digits - 1}e}"
    before_point = len(str(int(abs(value)))) if abs(value) >= 1 else 0
    return f"{value:.{max(digits - before_point, 0)}f}"


def first_of(items: Sequence[str], limit: int) -> str:
    """List the items up to a limit, and count the others."""
    listed = ", ".join(items[:limit])
    return f"{listed}, and {len(items) - limit:,} more" if len(items) > limit else listed


def count(value: int) -> str:
    """A count in thousands or millions: 950, 41.2 k, 3.1 M."""
    for limit, unit in ((1_000_000, "M"), (1_000, "k")):
        if value >= limit:
            return f"{value / limit:.1f} {unit}"
    return str(value)


def mebibytes(value: int | None) -> str:
    """Bytes as whole MiB, without the unit."""
    return "–" if value is None else f"{value / 2**20:.0f}"


def in_mebibytes(value: float, decimals: int = 1) -> str:
    """Bytes with the unit, as in ``1,024.0 MiB``."""
    return f"{value / 2**20:,.{decimals}f} MiB"


def ratio(value: float | None) -> str:
    """A ratio with two decimals."""
    return "–" if value is None else f"{value:.2f}"


@dataclass
class Table:
    """Rows of text under a title. Columns after the first are flush right if named in `numbers`."""

    title: str
    columns: Sequence[str]
    numbers: Sequence[str] = ()
    sections: list[list[Sequence[str]]] = field(default_factory=lambda: [[]])

    def row(self, *cells: str) -> None:
        """Add a row to the last section."""
        assert len(cells) == len(self.columns)
        self.sections[-1].append(cells)

    def section(self) -> None:
        """Start a new section, set apart by a line."""
        self.sections.append([])


def show(table: Table, console: Console | None = None) -> None:
    """Print `table` to `console` (standard output by default)."""
    from rich import box
    from rich.console import Console as RichConsole
    from rich.table import Table as RichTable
    from rich.text import Text

    target = console or RichConsole(highlight=False)
    if table.title:  # printed separately and unwrapped, since rich would break a path in it into pieces
        target.print(Text(table.title, style="bold"), soft_wrap=True)
    grid = RichTable(box=box.SIMPLE_HEAD, pad_edge=False, padding=(0, 1))
    for name in table.columns:
        grid.add_column(Text(name), justify="right" if name in table.numbers else "left", overflow="fold")
    for section in table.sections:
        for cells in section:
            grid.add_row(*map(Text, cells))
        grid.add_section()
    target.print(grid)


def as_text(table: Table, width: int = 80) -> str:
    """`table` as text for any encoding. Without rich, which only the commands need, long cells are not wrapped."""
    try:
        from rich.console import Console as RichConsole
    except ImportError:
        return with_ascii_symbols(_aligned(table))

    console = RichConsole(file=io.StringIO(), width=width, highlight=False)
    show(table, console)
    text: str = console.file.getvalue()  # type: ignore[attr-defined]
    return with_ascii_symbols("".join(f"{line.rstrip()}\n" for line in text.splitlines()))


def _aligned(table: Table) -> str:
    rows = [table.columns, *(cells for section in table.sections for cells in section)]
    formats = [
        f"{'>' if column[0] in table.numbers else '<'}{max(1, *map(len, column))}" for column in zip(*rows, strict=True)
    ]
    header, *body = ("   ".join(map(format, cells, formats)) for cells in rows)
    return "".join(f"{line.rstrip()}\n" for line in (table.title, "", header, "-" * len(header), *body, ""))
