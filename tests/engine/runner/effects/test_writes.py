"""A step that may write beyond the limits of `Reach` leaves the plain loop's state, and one that reads there gains."""

import warnings

import numpy
import pytest
import torch
from torch import nn

import wavelet
from tests.support.far_state import MANY, READ, WRITTEN, Stats, lists_by_key, long_array
from tests.support.texts import Text, assert_close, classify, gradients, texts
from wavelet.engine.runner.effects.guard import once_for_each_batch

pytestmark = pytest.mark.usefixtures("large_models")
NUM_BATCHES, LATE = 6, 4
PASSING = "first_import", "cached_property"
"""After the first plain batch, these are restored."""


def run(make, front_end, first=0, prepare=lambda model: None, **options):
    """Return the state, the gradients and the schedules. The step uses the state from batch ``first`` on."""
    use, read = make()
    model, schedules, number = Text(), [], 0
    prepare(model)

    def step(model, batch):
        loss = classify(model, batch)
        if number >= first:
            use(batch["classes"].tolist())
        return loss

    if front_end == "plain":
        for number in range(NUM_BATCHES):
            step(model, texts(number)).backward()
    elif front_end == "evaluation":
        with wavelet.Evaluator(model, step) as evaluator:
            for number in range(NUM_BATCHES):
                evaluator(texts(number))
                schedules.append(evaluator.schedule)
    else:
        with wavelet.Wavelet(model, None, once_for_each_batch(step), **options) as engine:
            for number in range(NUM_BATCHES):
                schedules.append(engine.backward(texts(number)).schedule)
    return read(), gradients(model), schedules


def schedules_with_plain_state(make, front_end, *arguments, **options):
    wanted, wanted_gradients, _ = run(make, "plain", *arguments)
    found, found_gradients, schedules = run(make, front_end, *arguments, **options)
    assert found == wanted
    if front_end == "training":
        assert_close(found_gradients, wanted_gradients)
    return schedules


@pytest.mark.parametrize(("front_end", "first"), [("training", 0), ("evaluation", LATE)])
@pytest.mark.parametrize("name", WRITTEN)
def test_state_beyond_a_limit_is_the_plain_loops(name, front_end, first):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        schedules = schedules_with_plain_state(WRITTEN[name], front_end, first)
    if front_end == "training":
        assert "the step may " in schedules[0].reason
        assert len(caught) == (name not in PASSING)
        assert not any("microbatches" in str(warning.message) for warning in caught)
    else:
        assert not caught


@pytest.mark.parametrize("front_end", ["training", "evaluation"])
@pytest.mark.parametrize("name", READ)
def test_data_that_is_only_read_keeps_the_gain(name, front_end):
    schedules = schedules_with_plain_state(READ[name], front_end)
    assert all(schedule.computed < 1 for schedule in schedules[2:])


def test_the_reason_names_the_object_and_the_line():
    use, _ = WRITTEN["list_among_many"]()
    line = use.__code__.co_firstlineno + 2
    reason = schedules_with_plain_state(WRITTEN["list_among_many"], "evaluation")[-1].reason
    assert f"the step may change 'table[...]' (far_state.py:{line}), which Wavelet could not restore" in reason


@pytest.mark.parametrize("name", PASSING)
def test_the_gain_comes_back_when_the_cause_is_gone(name):
    schedules = schedules_with_plain_state(WRITTEN[name], "training")
    assert [schedule.computed < 1 for schedule in schedules] == [False] + [True] * (NUM_BATCHES - 1)


def test_state_that_grows_beyond_a_limit_gains_until_then():
    def make():
        table = {}

        def use(numbers):
            for number in numbers:
                table.setdefault(number, []).append(number)
            if sum(map(len, table.values())) == LATE * len(numbers):
                table.update({-key: [] for key in range(1, MANY)})

        return use, lambda: {key: values for key, values in table.items() if values}

    schedules = schedules_with_plain_state(make, "evaluation")
    assert [schedule.computed < 1 for schedule in schedules[2:]] == [True, True, False, False]


def test_a_write_that_the_source_does_not_show_is_reported_and_ends_the_extra_calls():
    counts, _ = long_array()
    add_one = numpy.frompyfunc(lambda _: counts.__iadd__(1)[0], 1, 1)

    def step(model, batch):
        add_one(len(counts))
        return classify(model, batch)

    with wavelet.Evaluator(Text(), step) as evaluator:
        with pytest.warns(wavelet.ScheduleWarning, match="too large to restore"):
            for number in range(3):
                evaluator(texts(number))
        evaluator(texts(3))
    assert "the step changes 'counts'" in evaluator.schedule.reason


def test_a_budget_is_given_up():
    with pytest.warns(wavelet.BudgetWarning, match="could not restore.* the budget does not hold"):
        schedules_with_plain_state(WRITTEN["list_among_many"], "training", budget="1x")


def test_a_weight_that_is_written_through_numpy():
    def step(model, batch):
        model.unused.bias.detach().numpy()[:] += 1
        return classify(model, batch)

    model = Text()
    wanted = model.unused.bias.detach() + NUM_BATCHES
    with wavelet.Evaluator(model, step) as evaluator:
        for number in range(NUM_BATCHES):
            evaluator(texts(number))
    torch.testing.assert_close(model.unused.bias.detach(), wanted)


class Counting(nn.Module):
    def __init__(self, layer, table):
        super().__init__()
        self.layer, self.table = layer, [table]

    def forward(self, x, allowed):
        self.table[0][0].append(len(x))
        return self.layer(x, allowed)


@pytest.mark.parametrize("place", ["layer", "hook"])
def test_code_that_torch_calls_is_searched_too(place):
    table, read = lists_by_key()
    model = Text()
    if place == "layer":
        model.layers[0] = Counting(model.layers[0], table)
    else:
        model.layers[0].register_forward_hook(lambda layer, inputs, output: table[0].append(len(output)))
    with wavelet.Evaluator(
        nn.Sequential(model), lambda outer, batch: next(outer.children())(*batch)[:, 0]
    ) as evaluator:
        for number in range(NUM_BATCHES):
            evaluator((texts(number)["ids"], texts(number)["attention_mask"]))
    assert read() == {0: [len(texts()["ids"])] * NUM_BATCHES}
    assert "could not restore" in evaluator.schedule.reason


def test_a_global_hook_is_restored():
    stats, model = Stats(), Text()

    def count(module, inputs, output):
        stats.calls += module is model

    with nn.modules.module.register_module_forward_hook(count), wavelet.Evaluator(model, classify) as evaluator:
        for number in range(NUM_BATCHES):
            evaluator(texts(number))
    assert stats.calls == NUM_BATCHES
    assert evaluator.schedule.computed < 1


@pytest.mark.parametrize("place", ["function", "hook"])
def test_a_write_in_the_backward(place):
    table, read = lists_by_key()

    class Noting(torch.autograd.Function):
        @staticmethod
        def forward(context, loss):
            return loss.clone()

        @staticmethod
        def backward(context, gradient):
            table[0].append(1)
            return gradient

    def with_function(model, batch):
        return Noting.apply(classify(model, batch))

    def with_hook(model, batch):
        loss = classify(model, batch)
        loss.register_hook(lambda gradient: table[0].append(1))
        return loss

    step = once_for_each_batch(with_function if place == "function" else with_hook)
    with (
        pytest.warns(wavelet.ScheduleWarning, match="could not restore"),
        wavelet.Wavelet(Text(), None, step) as engine,
    ):
        for number in range(NUM_BATCHES):
            engine.backward(texts(number))
    assert read() == {0: [1] * NUM_BATCHES}


def test_a_step_that_assigns_modules_by_computed_names_keeps_the_gain():
    """The trainers of sentence-transformers put their model into each loss in this way."""

    class Loss(nn.Module):
        def __init__(self, model):
            super().__init__()
            self.model = model

        def forward(self, batch):
            return classify(self.model, batch)

    def with_model(loss, model):
        for name, child in loss.named_children():
            setattr(loss, name, model if name == "model" else with_model(child, model))
        return loss

    model = Text()
    loss = Loss(model)
    with wavelet.Wavelet(
        model, None, once_for_each_batch(lambda model, batch: with_model(loss, model)(batch))
    ) as engine:
        assert engine.backward(texts()).schedule.computed < 1
