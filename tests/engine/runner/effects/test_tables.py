"""A step that may write to a pandas table is called once, and one that only reads a table keeps its gain."""

import warnings

import numpy
import pytest
import torch

from tests.support.far_state import library

from .test_writes import LATE, schedules_with_plain_state

pandas = pytest.importorskip("pandas")
pytestmark = pytest.mark.usefixtures("large_models")
NUM_ROWS = 100


def new_row(table, numbers):
    for number in numbers:
        table.loc[len(table)] = [number, []]


def cell(table, numbers):
    for number in numbers:
        table.at[number, "weight"] += 1


def column(table, numbers):
    table["weight"] = table["weight"] + len(numbers)


def attribute(table, numbers):
    table.weight += len(numbers)


def list_in_a_cell(table, numbers):
    for number in numbers:
        table["tags"].iloc[number].append(number)


def list_in_a_row(table, numbers):
    for _, row in table.head(2).iterrows():
        row.tags.extend(numbers)


def applied_function(table, numbers):
    table.head(2).apply(lambda row: row.tags.extend(numbers), axis=1)


def in_place(table, numbers):
    for _ in numbers:
        table.drop(index=table.index[0], inplace=True)


def reading_method_in_place(table, numbers):
    table.fillna({"weight": len(numbers)}, limit=1, inplace=True)


def series(table, numbers):
    weights = table.attrs["totals"]
    weights += len(numbers)


def method_as_an_argument(table, numbers):
    list(map(table.at[0, "tags"].append, numbers))


_VARIABLES = {}
exec("def use(table, numbers):\n    for _ in numbers: table.drop(index=table.index[0], inplace=True)", _VARIABLES)
WRITES = {
    write.__name__: write
    for write in (
        *(new_row, cell, column, attribute, in_place, reading_method_in_place, series),
        *(list_in_a_cell, list_in_a_row, applied_function, method_as_an_argument),
    )
} | {"without_source": _VARIABLES["use"]}


def lookups(table, numbers):
    weights = torch.tensor(table["weight"].values[numbers]) + torch.tensor(table.loc[numbers, "weight"].to_numpy())
    weights /= table.weight.mean()
    tags = [table.iloc[number].tags for number in numbers if number in table.index]
    return weights, tags, numpy.array(table.weight), len(table)


def with_table(function, kind=pandas.DataFrame):
    def make():
        table = kind({"weight": numpy.ones(NUM_ROWS), "tags": [[] for _ in range(NUM_ROWS)]})
        if function is series:
            table.attrs["totals"] = pandas.Series([0])
        if function is reading_method_in_place:
            table["weight"] = numpy.nan

        def read():
            return table.to_csv(), str(table.attrs)

        return lambda numbers: function(table, numbers), read

    return make


@pytest.mark.parametrize(("front_end", "first"), [("training", 0), ("evaluation", LATE)])
@pytest.mark.parametrize("name", WRITES)
def test_a_table_that_is_written_is_the_plain_loops(name, front_end, first):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "the step may change 'table'")
        schedules = schedules_with_plain_state(with_table(WRITES[name]), front_end, first)
    assert "the step may change 'table" in schedules[-1].reason


class WithProperties(pandas.DataFrame):
    @property
    def _constructor(self):
        return WithProperties

    @property
    def total(self):
        return self["weight"].sum()

    @property
    def next_weight(self):
        self.at[0, "weight"] += 1
        return self.at[0, "weight"]


class CountingLookups(pandas.DataFrame):
    def __getitem__(self, key):
        self.attrs["lookups"] = self.attrs.get("lookups", 0) + 1
        return super().__getitem__(key)


WRITES_OF_SUBCLASSES = {
    "property": with_table(lambda table, _: table.next_weight, WithProperties),
    "item": with_table(lambda table, _: table["weight"], CountingLookups),
    "column_as_an_attribute": with_table(lambda table, _: table.weight, CountingLookups),
    "inherited": with_table(new_row, WithProperties),
}


@pytest.mark.parametrize("name", WRITES_OF_SUBCLASSES)
def test_what_a_subclass_writes_counts_once(name):
    schedules = schedules_with_plain_state(WRITES_OF_SUBCLASSES[name], "evaluation", LATE)
    assert "the step may change 'table" in schedules[-1].reason


def test_a_subclass_that_is_only_read_keeps_the_gain():
    make = with_table(lambda table, numbers: (table.total, lookups(table, numbers)), WithProperties)
    schedules = schedules_with_plain_state(make, "evaluation")
    assert all(schedule.computed < 1 for schedule in schedules[2:]), schedules[-1]


def test_a_row_that_a_library_adds_counts_once():
    def make():
        module, table = library(), pandas.DataFrame(columns=["size"])
        return lambda numbers: module.report(table, len(numbers)), table.to_dict

    assert "the step may change 'table'" in schedules_with_plain_state(make, "evaluation")[-1].reason


@pytest.mark.parametrize("front_end", ["training", "evaluation"])
def test_a_table_that_is_only_read_keeps_the_gain(front_end):
    schedules = schedules_with_plain_state(with_table(lookups), front_end)
    assert all(schedule.computed < 1 for schedule in schedules[2:]), schedules[-1]
