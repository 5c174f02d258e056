"""State at and beyond each limit of `Reach`, and data of the same kinds that a step only reads.

Each function of `WRITTEN` and `READ` returns ``use``, which a step calls with a list of small integers, one for each
sample, and ``read``, which returns the state for comparison. The step never names ``read``.
"""

# A lambda keeps its lookups inside the step, which is what is tested.
# ruff: noqa: PLW0108, PLW2901

import atexit
import collections
import contextvars
import copy
import functools
import heapq
import logging
import operator
import shutil
import sys
import sysconfig
import tempfile
import weakref
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest import mock

import numpy
import torch

from wavelet.safety.state.loss_state import MAX_BYTES
from wavelet.safety.state.reach import MAX_ITEMS, MAX_OBJECTS

LONG = MAX_BYTES // 8 + 1
MANY = MAX_OBJECTS + 1
WRITTEN, READ = {}, {}

_LIBRARY = """
import threading

records = []

def record(value):
    records.append(value)

num_samples = 0

def count(values):
    global num_samples
    num_samples += len(values)

def report(table, value):
    add_row(table, value)

def add_row(table, value):
    table.loc[len(table)] = value

def notify(value):
    for listener in listeners:
        listener(value)

listeners = []
_squares = {}

def square(value):
    if value not in _squares:
        _squares[value] = value * value
    return _squares[value]

class Tally:
    def __init__(self):
        self._lock, self._total, self._last = threading.Lock(), 0, None

    def add(self, value):
        with self._lock:
            self._total += value

    def total(self):
        with self._lock:
            return self._total

class Loop:
    def __init__(self, data):
        self._source = {"loaders": [data]}
        self._lock = threading.Lock()

    @property
    def data(self):
        return self._source["loaders"][0]
"""


def written(make):
    WRITTEN[make.__name__] = make
    return make


def only_read(make):
    READ[make.__name__] = make
    return make


def library():
    """Return a new module that seems to be installed."""
    module = ModuleType("far_library")
    module.__file__ = str(Path(sysconfig.get_path("purelib"), "far_library.py"))
    module.__loader__ = SimpleNamespace(get_source=lambda name: _LIBRARY)
    exec(compile(_LIBRARY, module.__file__, "exec"), vars(module))
    sys.modules[module.__name__] = module
    return module


@dataclass
class Stats:
    calls: int = 0
    values: list = field(default_factory=list)
    following: "Stats | None" = None

    def note(self, numbers):
        self.values.extend(numbers)


class Recorder:
    def __init__(self, table):
        self.__table = table

    def __call__(self, number):
        self.__table[number].append(number)


def lists_by_key():
    table = {key: [] for key in range(MANY)}
    return table, lambda: {key: list(values) for key, values in table.items() if values}


def long_array():
    counts = numpy.zeros(LONG)
    return counts, lambda: counts[:100].tolist()


@written
def list_among_many():
    table, read = lists_by_key()

    def use(numbers):
        for number in numbers:
            table[number].append(number)

    return use, read


@written
def list_through_variables_and_a_helper():
    table, read = lists_by_key()

    def lists_for(numbers):
        return [table.get(number) for number in numbers]

    def use(numbers):
        for values, number in zip(lists_for(numbers), numbers, strict=True):
            values += [number]

    return use, read


@written
def list_through_a_new_object():
    table, read = lists_by_key()
    return lambda numbers: list(map(Recorder(table), numbers)), read


@written
def object_among_many():
    rows = [Stats() for _ in range(MANY)]

    def use(numbers):
        for number in numbers:
            rows[number].calls += 1

    return use, lambda: [row.calls for row in rows]


@written
def tensor_among_many():
    rows = [torch.zeros(1) for _ in range(MANY)]
    return lambda numbers: [rows[number].add_(1) for number in numbers], lambda: torch.cat(rows).tolist()


@written
def array_of_objects():
    rows = numpy.array([Stats() for _ in range(MANY)])
    return lambda numbers: rows[0].note(numbers), lambda: sorted(rows[0].values)


@written
def item_of_a_long_list():
    counts = [0] * (MAX_ITEMS + 1)

    def use(numbers):
        for number in numbers:
            counts[number] = counts[number] + 1

    return use, lambda: counts[:100]


@written
def long_counter():
    counts = collections.Counter(range(MAX_ITEMS + 1))
    return counts.update, lambda: [counts[number] for number in range(100)]


@written
def long_heap():
    heap = [1000] * (MAX_ITEMS + 1)
    return lambda numbers: [heapq.heappush(heap, number) for number in numbers], lambda: len(heap)


@written
def item_of_a_shard():
    shards = [[0] * 1000 for _ in range(200)]

    def use(numbers):
        shards[5][7] += len(numbers)

    return use, lambda: shards[5][7]


@written
def large_array_by_function():
    counts, read = long_array()
    return lambda numbers: numpy.add.at(counts, numbers, 1), read


@written
def large_array_by_view():
    counts, read = long_array()

    def use(numbers):
        start = counts.reshape(-1)[:10]
        start += len(numbers)

    return use, read


@written
def large_array_as_output():
    counts, read = long_array()
    return lambda numbers: numpy.add(counts[:5], len(numbers), out=counts[:5]), read


@written
def large_array_through_torch():
    counts, read = long_array()
    return lambda numbers: torch.from_numpy(counts)[:5].add_(len(numbers)), read


@written
def tensor_through_numpy():
    counts = torch.zeros(100)
    return lambda numbers: numpy.add.at(counts.numpy(), numbers, 1), counts.tolist


@written
def end_of_a_linked_list():
    head = functools.reduce(lambda following, _: Stats(following=following), range(6), Stats())

    def last():
        link = head
        while link.following is not None:
            link = link.following
        return link

    return lambda numbers: last().note(numbers), lambda: sorted(last().values)


@written
def key_of_a_dict():
    class Key:
        total = 0

    table = {Key(): 1}

    def use(numbers):
        for key in table:
            key.total += len(numbers)

    return use, lambda: [key.total for key in table]


@written
def weak_reference():
    stats = Stats()
    reference = weakref.ref(stats)
    return lambda numbers: reference().note(numbers), lambda: sorted(stats.values)


@written
def weak_proxy():
    stats = Stats()
    proxy = weakref.proxy(stats)

    def use(numbers):
        proxy.calls += len(numbers)

    return use, lambda: stats.calls


@written
def computed_name():
    stats, name = SimpleNamespace(far_values=[]), "_".join(["far", "values"])
    return lambda numbers: getattr(stats, name).extend(numbers), lambda: sorted(vars(stats)[name])


@written
def attribute_getter():
    stats, name = SimpleNamespace(far_values=[]), "_".join(["far", "values"])
    return lambda numbers: operator.attrgetter(name)(stats).extend(numbers), lambda: sorted(vars(stats)[name])


@written
def computed_assignment():
    stats, name = SimpleNamespace(far_total=0), "_".join(["far", "total"])
    return lambda numbers: setattr(stats, name, vars(stats)[name] + len(numbers)), lambda: vars(stats)[name]


@written
def context_variable():
    values = []
    variable = contextvars.ContextVar("values", default=values)
    return lambda numbers: variable.get().extend(numbers), lambda: sorted(values)


@written
def cached_function():
    @functools.cache
    def shared():
        return Stats()

    return lambda numbers: shared().values.extend(numbers), lambda: sorted(shared().values)


@written
def cached_property():
    class Lazy:
        @functools.cached_property
        def values(self):
            return []

    lazy = Lazy()
    return lambda numbers: lazy.values.extend(numbers), lambda: sorted(vars(lazy).get("values", []))


@written
def initializer():
    totals = collections.Counter()

    class Record:
        def __init__(self, number):
            totals[number] += 1

    return lambda numbers: [Record(number) for number in numbers], lambda: dict(totals)


@functools.cache
def _make_counters_importable():
    folder = tempfile.mkdtemp()
    atexit.register(shutil.rmtree, folder)
    Path(folder, "far_counters.py").write_text("values = []")
    sys.path.append(folder)


@written
def first_import():
    _make_counters_importable()
    sys.modules.pop("far_counters", None)

    def use(numbers):
        import far_counters

        far_counters.values.extend(numbers)

    return use, lambda: sorted(getattr(sys.modules.get("far_counters"), "values", []))


@written
def object_of_a_library():
    tally = library().Tally()
    return lambda numbers: tally.add(len(numbers)), tally.total


@written
def mock_of_the_standard_library():
    spy = mock.Mock()
    return lambda numbers: [spy(number) for number in numbers], lambda: spy.call_count


@written
def global_of_a_library():
    module = library()
    return lambda numbers: [module.record(number) for number in numbers], lambda: sorted(module.records)


@written
def counter_of_a_library():
    module = library()
    return lambda numbers: module.count(numbers), lambda: module.num_samples


@written
def variable_of_an_initializer():
    num_records = 0

    class Record:
        def __init__(self, _number):
            nonlocal num_records
            num_records += 1

    return lambda numbers: [Record(number) for number in numbers], lambda: num_records


@written
def listener_of_a_library():
    module, stats = library(), Stats()
    module.listeners.append(lambda numbers: stats.note(numbers))
    return lambda numbers: module.notify(numbers), lambda: sorted(stats.values)


@written
def behind_a_property_of_a_library():
    loop = library().Loop(Stats())
    return lambda numbers: loop.data.note(numbers), lambda: sorted(loop.data.values)


@written
def iterator_behind_a_library():
    loop, taken = library().Loop(iter(range(10**6))), []
    return lambda numbers: taken.extend(next(loop.data) for _ in numbers), lambda: sorted(taken)


@written
def generator_behind_a_library():
    loop = library().Loop(numpy.random.default_rng(0))
    return lambda numbers: loop.data.random(len(numbers)), lambda: copy.deepcopy(loop.data).random()


@written
def function_without_source():
    counts, read = long_array()
    variables = {"counts": counts}
    exec("def use(numbers):\n    counts[3] += len(numbers)", variables)
    return variables["use"], read


@only_read
def rows_of_a_data_set():
    rows = [{"text": f"row {number}", "tags": [number]} for number in range(MANY)]
    seen = []

    def use(numbers):
        chosen = [rows[number] for number in numbers]
        chosen.sort(key=lambda row: row["text"])
        for row in chosen:
            row = dict(row)
            row["length"] = len(row["tags"])
            tags = row["tags"][:]
            tags.append(0)
            seen.append(row["text"])

    return use, lambda: (sorted(seen), rows[:30])


@only_read
def large_table():
    table = numpy.ones((LONG // 4 + 1, 4))

    def use(numbers):
        gathered = table[numpy.array(numbers).tolist()].copy()
        gathered /= 2
        targets = torch.tensor(table[numbers])
        targets[0] = 0
        total = table[0].sum()
        total += 1

    return use, lambda: table[:30].tolist()


@only_read
def large_and_small_state_together():
    state = {"table": numpy.ones(LONG), "values": []}

    def use(numbers):
        for number in numbers:
            weight = state["table"][number]
            weight *= 2
            state["values"].append(number * float(weight))

    return use, lambda: sorted(state["values"])


@only_read
def long_history():
    history = [0] * (MAX_ITEMS + 1)
    return history.extend, lambda: sorted(history[MAX_ITEMS:])


@only_read
def data_behind_a_library():
    module = library()
    loop, tally, logger = module.Loop(Stats(values=[1, 2])), module.Tally(), logging.getLogger("far")

    def use(numbers):
        logger.debug("%s", numbers)
        return sum(loop.data.values) + tally.total() + module.square(len(numbers))

    return use, lambda: loop.data.values


@only_read
def reading_without_source():
    variables = {"counts": numpy.zeros(LONG)}
    exec("def use(numbers):\n    return counts[numbers].sum()", variables)
    return variables["use"], list
