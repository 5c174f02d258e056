"""What counts as the state of a loss, and what finding it may cost."""

import array
import collections
import importlib
import operator
import queue
import threading
import tracemalloc
import types

import numpy
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

import wavelet
from tests.support.loss_state import restoring
from tests.support.texts import Text, assert_close, classify, gradients, path_of, texts
from wavelet.model.module_tree import ModuleTree
from wavelet.safety.state import user_code
from wavelet.safety.state.loss_state import MAX_BYTES, iterator_in
from wavelet.safety.state.reach import MAX_ITEMS, Reach

from .test_loss_state import NEW_LINE_AT, STEPS, assert_as_in_plain_loop

pytestmark = pytest.mark.usefixtures("large_models")
num_forwards = num_imported_calls = 0


def subclass_of(base):
    def make():
        class Log(base):
            num_added = 0

            def add(self, value):
                self.num_added += 1
                if hasattr(self, "keys"):
                    self.setdefault("values", []).append(value)
                else:
                    self.append(value)
                return 1 / self.num_added

        log = Log()
        return lambda features: log.add(len(features)), lambda: [log.num_added, len(str(list(log))), len(str(log))]

    return make


@pytest.mark.parametrize(
    "base", [dict, list, collections.deque, collections.OrderedDict, collections.UserDict, collections.UserList]
)
def test_a_subclass_of_a_container_has_items_and_attributes(base):
    assert path_of(assert_as_in_plain_loop(subclass_of(base))[-1]) == "whole skipping"


def test_restoring_a_container_runs_none_of_the_users_methods():
    class Doubling(dict):
        def __setitem__(self, key, value):
            super().__setitem__(key, 2 * value)

    def loss(model, batch):
        table["new"] = 1

    table = Doubling(old=1)
    with restoring(loss, nn.Identity()):
        loss(None, None)
    assert table == {"old": 1}


def computed_name():
    def effect(features):
        stage = "train"
        getattr(owner, f"{stage}_sizes").append(len(features))
        setattr(owner, f"num_{stage}", len(getattr(owner, f"{stage}_sizes")))
        return 1

    owner = types.SimpleNamespace(train_sizes=[])
    return effect, lambda: list(vars(owner).values())


def object_of_a_library():
    def effect(features):
        optimizer.factor *= 0.5
        optimizer.param_groups[0]["lr"] += 1
        loader.dataset[0] += 1
        return optimizer.factor

    loader = torch.utils.data.DataLoader([0])
    optimizer = torch.optim.SGD([nn.Parameter(torch.ones(1))], lr=1)
    optimizer.factor, optimizer.device = 1.0, torch.device("cpu")  # so that it holds more than values
    return effect, lambda: [optimizer.factor, optimizer.param_groups[0]["lr"], loader.dataset[0]]


def module_outside_the_model():
    def effect(features):
        teacher.steps += 1
        return 1 / teacher.steps

    teacher = nn.Identity()
    teacher.steps = 0
    return effect, lambda: teacher.steps


def total_with_a_graph():
    def effect(features):
        meter.total += features.sum()
        return 1

    meter = types.SimpleNamespace(total=0)
    return effect, lambda: meter.total.item()  # noqa: PLW0108


def imported_in_the_function():
    def effect(features):
        from . import test_reach  # noqa: PLW0406

        test_reach.num_imported_calls += 1
        return 1 / test_reach.num_imported_calls

    globals()["num_imported_calls"] = 0
    return effect, lambda: num_imported_calls


def rare_holders():
    def effect(features):
        sizes.append(len(features))
        flags[0] += 1
        for holder in (of_thread, meters[0], layer.weight):
            holder.count += 1
        return 1

    sizes, flags, of_thread = array.array("d"), bytearray(1), threading.local()
    meters, layer = numpy.array([types.SimpleNamespace()]), nn.Linear(1, 1)
    of_thread.count = meters[0].count = layer.weight.count = 0
    return effect, lambda: [*sizes, *flags, of_thread.count, meters[0].count, layer.weight.count]


def long_history(kind):
    def make():
        def effect(features):
            if kind is dict:
                history[len(history)] = len(features)
            else:
                history.append(len(features))
            return 1 / (len(history) - MAX_ITEMS)

        history = dict.fromkeys(range(MAX_ITEMS + 1)) if kind is dict else kind(range(MAX_ITEMS + 1))
        return effect, lambda: len(history)

    return pytest.param(make, id=f"long {kind.__name__}")


@pytest.mark.parametrize(
    "make",
    [
        *(computed_name, object_of_a_library, module_outside_the_model, total_with_a_graph),
        *(imported_in_the_function, rare_holders),
        *map(long_history, (list, collections.deque, dict)),
    ],
)
def test_further_state_changes_once_for_each_batch(make):
    assert_as_in_plain_loop(make)


class Halving(lr_scheduler.LRScheduler):
    def get_lr(self):
        return [rate / 2**self.last_epoch for rate in self.base_lrs]


class HandWritten:
    def __init__(self, optimizer):
        self.inner, self.last_epoch = [optimizer], 0

    def step(self):
        self.last_epoch += 1
        self.inner[0].param_groups[0]["lr"] *= 0.5


SCHEDULERS = {
    "exponential": lambda optimizer: lr_scheduler.ExponentialLR(optimizer, 0.5),
    "lambda": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda epoch: 1 / (1 + epoch)),
    "with momentum": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 1.0, STEPS + 2),
    "nested": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), Halving(optimizer)], [2]
    ),
    "plateau": lambda optimizer: lr_scheduler.ReduceLROnPlateau(optimizer, patience=1),
    "tensor": lambda optimizer: lr_scheduler.ExponentialLR(optimizer, 0.5),
    "subclass": Halving,
    "hand-written": HandWritten,
}


@pytest.mark.parametrize("case", SCHEDULERS)
def test_a_scheduler_inside_the_loss_steps_once_for_each_batch(case):
    def make():
        def effect(features):
            scheduler.step(*metrics)
            return 1

        rate = torch.tensor(1.0) if case == "tensor" else 1.0
        optimizer = torch.optim.SGD([nn.Parameter(torch.ones(1))], rate, momentum=0.9)
        scheduler, group = SCHEDULERS[case](optimizer), optimizer.param_groups[0]
        optimizer.step()
        return effect, lambda: [scheduler.last_epoch, group["lr"], group["momentum"]]

    metrics = [1.0] if case == "plateau" else []
    assert_as_in_plain_loop(make)


OPERATORS = {
    "itruediv": lambda meter: operator.itruediv(meter, 2),
    "ior": lambda meter: operator.ior(meter, 2),
    "add": lambda meter: operator.iadd(meter, 2),
    "rmul": lambda meter: 2 * meter,
    "lshift": lambda meter: meter << 2,
    "lt": lambda meter: meter < 2,
    "contains": lambda meter: 2 in meter,
    "neg": operator.neg,
    "float": float,
}


@pytest.mark.parametrize("method", OPERATORS)
def test_an_operator_method_changes_its_object_once_for_each_batch(method):
    def count(self, *_):
        self.count += 1
        return 1 / self.count

    def make():
        meter = type("Counting", (Meter,), {f"__{method}__": count})()
        return lambda features: OPERATORS[method](meter), lambda: meter.count

    assert path_of(assert_as_in_plain_loop(make)[-1]) == "whole skipping"


def test_items_that_an_object_keeps_as_attributes_change_once_for_each_batch():
    class Statistics:
        def __getitem__(self, key):
            return getattr(self, key, 0)

        def __setitem__(self, key, value):
            self.__dict__[key] = value

    def make():
        def effect(features):
            statistics["seen"] += 1
            statistics["sizes"].append(len(features))
            return 1 / statistics["seen"]

        statistics = Statistics()
        statistics["sizes"] = []
        return effect, lambda: vars(statistics)

    assert_as_in_plain_loop(make)


@pytest.mark.parametrize("has_graph", [False, True])
def test_a_tensor_gets_its_graph_back(has_graph):
    def loss(model, batch):
        total.add_(3 * weight)

    weight = torch.ones((), requires_grad=True)
    total = 2 * weight if has_graph else torch.zeros(())
    with restoring(loss, nn.Identity()):
        loss(None, None)
    assert torch.autograd.grad(total + weight, weight)[0] == 1 + 2 * has_graph


def test_the_insides_of_a_librarys_object_are_left_alone():
    def loss(model, batch):
        script.queue.put(1)

    script = types.SimpleNamespace(queue=queue.Queue())  # which has a deque of the same name
    with restoring(loss, nn.Identity()) as state:
        loss(None, None)
        assert not state.changed()
    assert script.queue.qsize() == script.queue.unfinished_tasks == 1


def test_an_installed_loss_and_its_owner_count_as_the_users(monkeypatch):
    class Trainer:
        def __init__(self):
            self.sizes = []

        def note(self):
            self.sizes.append(1)

        def loss(self, model, batch):
            self.note()

    monkeypatch.setattr(user_code, "_LIBRARY_FILES", (*user_code._LIBRARY_FILES, __file__))
    trainer = Trainer()
    assert user_code.is_installed(Trainer)
    with restoring(trainer.loss, nn.Identity()):
        trainer.loss(None, None)
    assert not trainer.sizes


def test_a_package_on_the_python_path_is_installed_but_the_users_file_beside_it_is_not(tmp_path, monkeypatch):
    source = "import itertools\nCOUNTER = itertools.count()\ndef never_called():\n    return next(COUNTER)\n"
    for name in ("installed_by_pip", "written_by_user"):
        (tmp_path / f"{name}.py").write_text(source)
    (tmp_path / "installed_by_pip-1.0.dist-info").mkdir()
    (tmp_path / "installed_by_pip-1.0.dist-info" / "RECORD").write_text("installed_by_pip.py,sha256=0,1\n")
    monkeypatch.syspath_prepend(tmp_path)

    def iterator_behind(name):
        function = importlib.import_module(name).never_called
        return iterator_in(Reach(lambda model, batch: function, ModuleTree(nn.Identity())))

    assert not iterator_behind("installed_by_pip")
    assert iterator_behind("written_by_user") == "COUNTER"


class Meter:
    count = 0


class Router(nn.Module):
    def __init__(self, state):
        super().__init__()
        self.state = state

    def forward(self, tokens, allowed):
        global num_forwards
        if self.state is None:
            num_forwards += 1
        elif isinstance(self.state, collections.Counter):
            self.state.update(samples=len(tokens))
        else:
            meter = self.state["load"]
            (meter[0] if isinstance(meter, list) else meter).count += len(tokens)
        return tokens


@pytest.mark.parametrize(
    ("make_state", "samples_in"),
    [
        (collections.Counter, lambda state: state["samples"]),
        (lambda: {"load": Meter()}, lambda state: state["load"].count),
        (lambda: {"load": [Meter()]}, lambda state: state["load"][0].count),
        (lambda: collections.defaultdict(Meter), lambda state: state["load"].count),
        (lambda: None, lambda _: 12 * num_forwards),
    ],
    ids=["counter", "object in a dict", "nested", "made at first use", "global variable"],
)
def test_a_layer_in_a_list_counts_each_sample_once(make_state, samples_in):
    model = Text(depth=1)
    model.layers.append(Router(make_state()))
    with wavelet.Wavelet(model, None, classify, audit=1) as engine:
        for seed in range(3):
            engine.backward(texts(seed))
    assert samples_in(model.layers[-1].state) == 3 * 12


def test_a_counter_stays_with_its_layer_when_another_is_removed():
    class Annealed(nn.Module):
        steps = 0

        def forward(self, tokens, allowed):
            self.steps += 1
            return tokens * self.steps

    model, plain = Text(), Text()
    for side in (model, plain):
        side.layers.append(Annealed())
    with wavelet.Wavelet(model, None, classify) as engine:
        for step in range(STEPS):
            if step == NEW_LINE_AT:
                del model.layers[0], plain.layers[0]
            engine.backward(texts(step))
            classify(plain, texts(step)).backward()
            assert_close(gradients(model), gradients(plain))
        assert engine.state_dict()["attributes"] == [(len(list(model.modules())) - 2, "steps", STEPS)]


class Dataset:
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index]


def linked_list():
    first = None
    for _ in range(50_000):
        first = Dataset(first)
    return first


DATASETS = {
    "a million rows": lambda: [{"text": "a row"}] * 10**6,
    "many objects": lambda: [{"ids": [number]} for number in range(50_000)],
    "nested": lambda: [[{"ids": [number]} for number in range(200)] for _ in range(200)],
    "images": lambda: [numpy.zeros(MAX_BYTES // 100, "uint8") for _ in range(400)],
    "in a library's object": lambda: torch.utils.data.Subset([], list(range(10**6))),
    "linked": linked_list,
}


@pytest.mark.parametrize("name", DATASETS)
def test_a_dataset_is_not_copied_and_leaves_room_for_the_other_state(name):
    def loss(model, batch):
        meters["sizes"][0].count += len(dataset.rows)
        totals[0] += 1

    dataset, meters, totals = Dataset(DATASETS[name]()), {"sizes": [Meter()]}, numpy.zeros(1)
    reach = Reach(loss, ModuleTree(nn.Identity()))
    assert len(reach.values) + len(reach.containers) + len(reach.large_containers) < 3000
    tracemalloc.start()
    try:
        with restoring(loss, nn.Identity()):
            meters["sizes"][0].count = totals[0] = 1
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < MAX_BYTES / 4
    assert meters["sizes"][0].count == totals[0] == 0


def test_a_change_to_a_large_container_that_cannot_be_undone_is_reported():
    def loss(model, batch):
        rows.pop(0)

    rows = list(range(MAX_ITEMS + 2))
    with pytest.warns(wavelet.ScheduleWarning, match="'rows', which is too large"), restoring(loss, nn.Identity()):
        loss(None, None)
    assert rows == list(range(1, MAX_ITEMS + 2))


def test_the_shards_of_a_dataset_are_not_opened_but_lose_what_is_appended():
    def loss(model, batch):
        shards[7].append(-1)

    shards = [list(range(1000)) for _ in range(200)]
    reach = Reach(loss, ModuleTree.of(nn.Identity()))
    assert not [name for name, _ in reach.containers + reach.large_containers if name.startswith("shards[")]
    with restoring(loss, nn.Identity()) as state:
        loss(None, None)
        assert state.changed() == "shards"
    assert shards == [list(range(1000))] * 200
