"""Leaves out the rows that are blank, or that ``--drop-rows`` names, and counts them."""

from collections import Counter
from collections.abc import Callable, Sequence

from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data.names import as_written, column_name
from wavelet.jobs.data.templates import values_at
from wavelet.jobs.data.values import Record, columns_of, is_blank, spelling, warn_of_data

_NUM_VALUES_SHOWN = 10


def parse_condition(condition: str) -> tuple[str, str]:
    """Split ``COLUMN=VALUE``.

    Raises:
        ValueError: The column or the value is missing.
    """
    column, _, value = condition.partition("=")
    if not (column.strip() and value.strip()):
        raise ValueError(f"--drop-rows {condition} makes no sense: give COLUMN=VALUE, such as label=-1.")
    return column_name(column), spelling(value)


def dropping(path: str, value: str) -> str:
    """Return the option that leaves out the rows with this value."""
    return f"--drop-rows {quoted(f'{path}={value}')}"


class RowSelection:
    """The records that are still to be trained on.

    Args:
        records: All rows of the data, each as its location and its values by column.
        source: The name of the data in warnings.

    Attributes:
        left_out: The number of dropped rows for each reason, which is a phrase for the user.
        filtered: The columns by whose values `drop` has left out rows.
    """

    def __init__(self, records: list[Record], source: str) -> None:
        self.records = records
        self.left_out: Counter[str] = Counter()
        self.filtered: set[str] = set()
        self._source = source

    def drop(self, condition: str, *, must_match: bool, is_optional: bool = False) -> None:
        """Leave out the rows that meet a condition of ``--drop-rows``.

        Args:
            is_optional: Whether to pass over a condition that every row meets.
            must_match: Whether a condition that no row meets is an error.

        Raises:
            ValueError: No row is left, or none matches although one must.
        """
        column, value = parse_condition(condition)
        reason = f"with {column}={value}"
        cells = list(values_at(self.records, column))
        matching = {
            id(record)
            for record, cell in zip(self.records, cells, strict=True)
            if value in (spelling(cell), spelling(record[1].get(column, cell)))  # "x" and "['x']" both match ['x']
        }
        if is_optional and len(matching) == len(self.records):
            return
        dropped = self._remove(lambda record: id(record) in matching, reason)
        if not self.records:
            raise ValueError(f"--drop-rows {condition} leaves no example: leave it out")
        if dropped:
            self.filtered.add(column)
        if dropped or not must_match:
            return
        values = list(dict.fromkeys(spelling(cell) for cell in cells if not is_blank(cell)))[:_NUM_VALUES_SHOWN]
        columns = ", ".join(map(as_written, columns_of(self.records)))
        known = f"values such as {', '.join(values)}" if values else f"the columns {columns}"
        raise ValueError(f"--drop-rows {condition} matches no row, and the data has {known}: correct the option")

    def leave_out_blank(self, column: str) -> None:
        """Leave out the rows without a value in `column`, as `leave_out` does."""
        self.leave_out(lambda record: is_blank(record[1].get(column)), f"no value for {column!r}")

    def leave_out(self, is_lacking: Callable[[Record], bool], lack: str) -> None:
        """Drop incomplete rows with a warning. `lack` describes such a row in messages, as in ``no answer``.

        ``is_lacking`` is called with each record, and returns whether that record is incomplete.

        Raises:
            ValueError: Every row is incomplete.
        """
        total = len(self.records)
        removed = self._remove(is_lacking, f"with {lack}")
        if not self.records:
            raise ValueError(f"{removed[0][0]} has {lack}, and no row is complete: fill it in, or name another column")
        if removed:
            count = f"{len(removed):,} of {total:,} rows"
            warn_of_data(f"{self._source}: left out {count} with {lack}, first {removed[0][0]}.")

    def _remove(self, is_unwanted: Callable[[Record], bool], reason: str) -> Sequence[Record]:
        kept, removed = list[Record](), list[Record]()
        for record in self.records:
            (removed if is_unwanted(record) else kept).append(record)
        self.records = kept
        if removed:
            self.left_out[reason] += len(removed)
        return removed
