"""After each step, the user's variables and objects are what one call of the loss would have left."""

import argparse
import collections
import dataclasses
import functools
import itertools
import random
import types

import numpy
import pytest
import torch
from torch.nn import functional as F

import wavelet
from tests.exchange.ranks import run
from tests.support.logs import Log
from tests.support.loss_state import restoring
from tests.support.refusals import watch_codes
from tests.support.texts import (
    WORDS,
    Text,
    assert_close,
    classify,
    gradients,
    joined,
    masked_mean,
    next_token,
    path_of,
    pooled,
    schedule_as_large,
    texts,
)
from wavelet.decisions.refusal import Code, Feature

pytestmark = pytest.mark.usefixtures("large_models")
STEPS = 4
NEW_LINE_AT = 2
num_calls = 0

# Each of these returns a function that changes something and gives a factor for the loss, and one that reads it.


def closure_variable():
    def effect(features):
        nonlocal count
        count += 1
        return 1 / count

    count = 0
    return effect, lambda: count


def global_variable():
    def effect(features):
        global num_calls
        num_calls += 1
        return 1 / num_calls

    global num_calls
    num_calls = 0
    return effect, lambda: num_calls


def appended_list():
    sizes = []
    append = sizes.append
    return lambda features: append(len(features)) or 1, lambda: sizes


def nested_containers():
    def effect(features):
        history["sizes"].append(len(features))
        history["counts"]["calls"] += 1
        return 1 / history["counts"]["calls"]

    history = {"sizes": collections.deque(maxlen=3), "counts": collections.Counter()}
    return effect, lambda: [*history["sizes"], history["counts"]["calls"]]


class Meter:
    total = 0.0

    def add(self, features):
        self.total += features.detach().sum().item()
        return 1


def own_object():
    meter = Meter()
    return lambda features: meter.add(features), lambda: meter.total  # noqa: PLW0108


@dataclasses.dataclass(slots=True)
class Slotted:
    calls: int = 0


def count_in(holder, features):
    holder.calls += 1
    return 1 / holder.calls


def object_with_slots():
    holder = Slotted()
    return functools.partial(count_in, holder), lambda: holder.calls


def namespace():
    holder = types.SimpleNamespace(calls=0)
    return functools.partial(count_in, holder), lambda: holder.calls


def attribute_of_a_class():
    class Holder:
        calls = 0

    return functools.partial(count_in, Holder), lambda: Holder.calls


def array():
    def effect(features):
        totals[:] += features.detach().sum(0).numpy()
        return 1

    totals = numpy.zeros(WORDS, dtype=numpy.float32)
    return effect, lambda: torch.tensor(totals)


def generators():
    def effect(features):
        return python.random() + modern.random() + legacy.rand()

    python, modern, legacy = random.Random(0), numpy.random.default_rng(0), numpy.random.RandomState(0)
    return effect, lambda: effect(None)


def running_center():
    def effect(features):
        center.lerp_(features.detach().mean(0), 0.5)
        return center.norm().item()

    center = torch.zeros(WORDS)
    return effect, lambda: center


def assigned_data():
    def effect(features):
        center.data = center + features.detach().mean(0)
        return center.norm().item()

    center = torch.zeros(WORDS)
    return effect, lambda: center


def cache_with_a_flag():
    def effect(features):
        if "factor" not in filled:
            cache.fill_(2.0)
            filled.add("factor")
        return cache.item()

    cache, filled = torch.zeros(()), set()
    return effect, lambda: cache


def attribute_of_a_function():
    def effect(features):
        effect.calls = getattr(effect, "calls", 0) + 1
        return 1 / effect.calls

    return effect, lambda: effect.calls


def own_iterator():
    class Factors:
        last = 0

        def __iter__(self):
            return self

        def __next__(self):
            self.last += 1
            return self.last

    factors = Factors()
    return lambda features: next(factors), lambda: factors.last


EFFECTS = [
    *(closure_variable, global_variable, appended_list, nested_containers),
    *(own_object, object_with_slots, namespace, attribute_of_a_class, attribute_of_a_function, own_iterator),
    *(array, generators, running_center, assigned_data, cache_with_a_flag),
]


def train(make, is_plain, **options):
    """Return the gradients, the state and the schedules. One step runs a new line, so its first attempt is undone."""

    def loss(model, batch):
        features = pooled(model, batch)
        factor = effect(features)
        if step == NEW_LINE_AT:
            features.detach().std()
        return factor * F.cross_entropy(features, batch["classes"])

    model = Text(depth=1, dropout=1e-12)  # which drops nothing, but gives every batch the fast dropout
    found, schedules = [], []
    effect, state = make()
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for step in range(STEPS):
            if is_plain:
                loss(model, texts(step)).backward()
            else:
                engine.backward(texts(step))
            found.append(gradients(model))
            schedules.append(engine.schedule)
    return found, state(), schedules


def assert_as_in_plain_loop(make, **options):
    wanted, wanted_state, _ = train(make, is_plain=True)
    found, state, schedules = train(make, is_plain=False, **options)
    for ours, plain in zip(found, wanted, strict=True):
        assert_close(ours, plain)
    torch.testing.assert_close(state, wanted_state, rtol=1e-4, atol=1e-4)
    return schedules


@pytest.mark.parametrize("make", EFFECTS)
def test_a_side_effect_happens_once_for_each_batch(make):
    schedules = assert_as_in_plain_loop(make)
    assert schedules[NEW_LINE_AT].audit.batch == NEW_LINE_AT, "the loss was called several times"


def test_a_batch_with_a_side_effect_stays_whole_says_why_and_still_skips():
    schedule = assert_as_in_plain_loop(appended_list)[-1]
    assert path_of(schedule) == "whole skipping"
    assert "the loss changes 'append'" in schedule.reason


def test_a_loss_that_depends_on_its_own_state_still_skips():
    assert path_of(assert_as_in_plain_loop(closure_variable)[-1]) == "whole skipping"


@pytest.mark.parametrize("make_iterator", [itertools.count, lambda start: (number for number in range(start, 99))])
def test_a_loss_that_uses_an_iterator_is_called_once_for_each_batch_after_one_warning(make_iterator):
    def make():
        factors = make_iterator(1)
        return lambda features: next(factors), lambda: next(factors)

    with pytest.warns(wavelet.ScheduleWarning, match="uses the iterator 'factors'.* once for each batch") as warnings:
        schedules = assert_as_in_plain_loop(make)
    assert len(warnings) == 1
    assert {path_of(schedule) for schedule in schedules} == {"whole"}


def sizes_in_one_batch(**options):
    def loss(model, batch):
        sizes.append(len(batch["ids"]))
        return classify(model, batch)

    sizes = []
    with wavelet.Wavelet(Text(depth=8), None, loss, **options) as engine:
        engine.backward(texts(size=32))
    assert len(sizes) == engine.schedule.microbatches
    assert sum(sizes) == 32
    return sizes


def test_a_batch_with_a_side_effect_stays_whole_if_it_fits_in_the_budget():
    assert sizes_in_one_batch(budget="8MiB") == [32]


def test_under_a_budget_only_the_microbatches_leave_their_side_effects_and_the_user_is_told():
    with pytest.warns(wavelet.ScheduleWarning, match="changes 'sizes', and the budget .* for each microbatch"):
        assert len(sizes_in_one_batch(budget="2MiB")) > 1


def test_the_user_who_asks_for_microbatches_is_told_too():
    with pytest.warns(wavelet.ScheduleWarning, match="changes 'sizes', and microbatches=2 .* for each microbatch"):
        assert len(sizes_in_one_batch(microbatches=2)) == 2


class Script:
    """A training script whose loss is one of its methods."""

    def __init__(self):
        self.batches = iter([texts()])
        self.history = []
        self.factor = 2.0

    def loss(self, model, batch):
        return self.factor * classify(model.train(), batch)

    def train(self, model):
        with wavelet.Wavelet(model, None, self.loss) as engine:
            engine.backward(next(self.batches))
        return engine.schedule


def test_what_the_loss_does_not_name_is_left_alone():
    script, model = Script(), Text()
    assert path_of(script.train(model)) == "split skipping"
    with restoring(script.loss, model) as state:
        script.history.append("from another thread")
        assert not state.changed()
    assert script.history


def batch_of_rank(rank):
    return texts(rank, longest=6 + 6 * rank)


def step_with_a_side_effect(rank, size):
    def loss(model, batch):
        sizes.append(len(batch["ids"]))
        return masked_mean(model, batch)

    schedule_as_large()
    model, sizes = Text(depth=1), []
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=1), loss) as engine:
        engine.step(batch_of_rank(rank))
    assert sizes == [12]
    return list(model.parameters())


@pytest.mark.distributed
def test_ranks_whose_loss_has_a_side_effect_are_still_weighed_by_their_tokens():
    plain = Text(depth=1)
    masked_mean(plain, joined([batch_of_rank(0), batch_of_rank(1)])).backward()
    torch.optim.SGD(plain.parameters(), lr=1).step()
    for weights in run(step_with_a_side_effect, 2):
        assert_close(weights, list(plain.parameters()))


def test_what_the_models_own_forward_names_is_reached():
    class Noisy(torch.nn.Linear):
        def forward(self, inputs):
            return super().forward(inputs) * self.generator.random()

    model = Noisy(2, 2)
    model.generator = random.Random(0)
    with restoring(lambda model, batch: model(batch).sum(), model) as state:
        model(torch.ones(2))
        assert state.changed() == "model.generator"
    assert model.generator.random() == random.Random(0).random()


def train_beside_plain_loop(make_loss):
    """Compare the gradients and the state of each step. ``make_loss`` returns a loss and what reads its state."""
    (plain_loss, plain_state), (loss, state) = make_loss(), make_loss()
    plain, model = Text(depth=1), Text(depth=1)
    with wavelet.Wavelet(model, None, loss) as engine:
        for step in range(STEPS):
            batch = {**texts(step), "step": torch.full((12,), step)}
            engine.backward(batch)
            plain_loss(plain, batch).backward()
            assert_close(gradients(model), gradients(plain))
            torch.testing.assert_close(state(), plain_state())
    return engine.schedule


PADDING_STATISTICS = {
    "in a dict": lambda kept, mean: kept.update(center=0.9 * kept["center"] + 0.1 * mean),
    "as a number": lambda kept, mean: kept["log"].append({"mean": float(mean.sum())}),
    "in an array": lambda kept, mean: numpy.copyto(kept["array"], mean.numpy()),
}


@pytest.mark.parametrize("case", PADDING_STATISTICS)
def test_state_that_reads_the_padding_keeps_all_tokens(case, monkeypatch):
    def make_loss():
        def loss(model, batch):
            scores = model(batch["ids"], batch["attention_mask"])
            result = F.cross_entropy(scores[:, 0] - kept["center"], batch["classes"])
            keep(kept, scores.detach().mean((0, 1)))
            return result

        keep = PADDING_STATISTICS[case]
        kept = {"center": torch.zeros(WORDS), "log": [], "array": numpy.zeros(WORDS, "float32")}
        return loss, lambda: kept

    codes = watch_codes(monkeypatch)
    assert path_of(train_beside_plain_loop(make_loss)) == "whole"
    assert codes[Feature.TOKENS] is Code.DIFFERENT_RESULT


def test_state_that_differs_between_plain_runs_is_no_obstacle_to_skipping():
    def make_loss():
        def loss(model, batch):
            calls.append(None)
            durations.append(float(len(calls)))  # as a clock would, it moves on in every call
            return classify(model, batch)

        calls, durations = Log(), []
        return loss, lambda: len(durations)

    assert path_of(train_beside_plain_loop(make_loss)) == "whole skipping"


@pytest.mark.parametrize("place", ["variable", "module"])
@pytest.mark.parametrize("first_step", [0, 2])
def test_a_hook_behind_a_flag_is_registered_once(place, first_step, monkeypatch):
    def make_loss():
        def loss(model, batch):
            owner = model if place == "module" else flags
            if batch["step"][0] >= first_step and not hasattr(owner, "is_hooked"):
                model.words.weight.register_hook(lambda gradient: gradient / 2)
                owner.is_hooked = True
            return classify(model, batch)

        flags = types.SimpleNamespace()
        return loss, tuple

    codes = watch_codes(monkeypatch)
    train_beside_plain_loop(make_loss)
    assert codes[Feature.SPLIT] is Code.HOOK


@pytest.mark.parametrize("namespace", [types.SimpleNamespace, argparse.Namespace])
def test_a_namespace_is_restored_whatever_else_it_holds(namespace):
    def make_loss():
        def loss(model, batch):
            args.step += 1
            return classify(model, batch) / args.step

        args = namespace(step=0, device=torch.device("cpu"), recent=collections.deque())
        return loss, lambda: args.step

    assert path_of(train_beside_plain_loop(make_loss)) == "whole skipping"


def test_logging_that_begins_later_happens_once_for_each_batch():
    def make_loss():
        def loss(model, batch):
            result = classify(model, batch)
            if batch["step"][0] >= 2:
                losses.append(result.item())
            return result

        losses = []
        return loss, lambda: losses

    assert "the loss changes 'losses'" in train_beside_plain_loop(make_loss).reason


class MovingItsScale(torch.nn.Module):
    """Its first forward moves the scale from its weight into its state, as bitsandbytes does."""

    def __init__(self):
        super().__init__()
        self.text, self.state = Text(depth=1), types.SimpleNamespace(scale=1.0)
        self.weight = torch.nn.Parameter(torch.ones(WORDS))
        self.weight.scale = 3.0

    def forward(self, ids, mask):
        if self.weight.scale is not None:
            self.state.scale, self.weight.scale = self.weight.scale, None
        return self.text(ids, mask) * self.weight * self.state.scale


def test_state_that_a_layer_moves_off_its_parameter_is_not_lost():
    model, plain = MovingItsScale(), MovingItsScale()
    with wavelet.Wavelet(model, None, classify) as engine:
        engine.backward(texts())
    classify(plain, texts()).backward()
    assert_close(gradients(model), gradients(plain))
    assert path_of(engine.schedule).endswith("skipping")


class Counting(torch.nn.Module):
    def __init__(self, state, count):
        super().__init__()
        self.state, self.count = state, count

    def forward(self, tokens, allowed):
        self.count(self.state)
        return tokens


def count_in_namespace(state):
    state.calls += 1


@pytest.mark.parametrize(
    ("make_state", "count"),
    [
        (lambda: types.SimpleNamespace(calls=0), count_in_namespace),
        (lambda: numpy.zeros(1), lambda state: numpy.add(state, 1, out=state)),
        (lambda: ([], "name"), lambda state: state[0].append(1)),
    ],
    ids=["namespace", "array", "list in a tuple"],
)
def test_what_a_layer_in_a_list_holds_is_changed_once_for_each_batch(make_state, count):
    model, wanted = Text(), make_state()
    model.layers.append(Counting(make_state(), count))
    with wavelet.Wavelet(model, None, classify) as engine:
        for seed in range(3):
            engine.backward(texts(seed))
            count(wanted)
            assert repr(model.layers[-1].state) == repr(wanted)


def test_each_call_in_the_first_batch_finds_the_same_state():
    def loss(model, batch):
        found.append(len(history))
        history.append(None)
        return next_token(model, batch)

    history, found = [], Log()
    with wavelet.Wavelet(Text(depth=1), None, loss, microbatches=1, skip=True) as engine:
        engine.backward(texts())
    assert path_of(engine.schedule) == "whole skipping"
    assert set(found) == {0}
