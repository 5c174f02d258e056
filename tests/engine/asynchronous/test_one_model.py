"""All waves run the user's own model, so whatever it stores or refers to behaves as in the plain loop."""

import copy
import gc
import operator
import pickle
import threading
import weakref
from types import SimpleNamespace

import numpy
import pytest
import torch
from torch import nn

import wavelet
from tests.support.models import assert_same, batches, loss, mlp, trained_weights

from .comparing import compare, each_rule, momentum, small

pytestmark = pytest.mark.usefixtures("asynchronous_rule")


def trained(model, loss_function=loss, **options):
    """Return the losses and the final weights of whole batches, and the last schedule."""
    options = {"update": "neighbour"} | options
    torch.manual_seed(3)
    with wavelet.Wavelet(model, momentum(model.parameters()), loss_function, **options) as engine:
        steps = [engine.step(batch) for batch in batches(10, size=6)]
    return [step.loss for step in steps], trained_weights(model), engine.schedule


def assert_same_training(found, wanted):
    assert found[0] == wanted[0]
    assert_same(found[1], wanted[1])


class WithQueue(nn.Linear):
    def __init__(self):
        super().__init__(8, 4)
        self.queue, self.lock, self.generator = [], threading.Lock(), torch.Generator().manual_seed(0)

    def forward(self, x):
        self.queue.append((len(x), torch.rand(1, generator=self.generator).item()))
        return super().forward(x)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"update": "delayed"},
        {"update": "predicted", "accumulate": 2},
        {"waves": "auto"},
        {"budget": "2x"},
    ],
    ids=str,
)
@pytest.mark.filterwarnings("ignore::wavelet.BudgetWarning")
def test_a_list_gets_every_batch(options):
    model = WithQueue()
    trained(model, **options)
    assert [size for size, _ in model.queue] == [6] * 10


def test_the_check_of_a_divided_batch_leaves_no_entry():
    model = WithQueue()
    trained(model, update="predicted")
    assert (len(model.queue), sum(size for size, _ in model.queue)) == (20, 60)


def test_a_generator_of_the_model_goes_on_from_batch_to_batch():
    model, plain = WithQueue(), WithQueue()
    trained(model)
    for batch in batches(10, size=6):
        loss(plain, batch)
    assert model.queue == plain.queue


def test_a_forward_may_close_over_its_module():
    """This is the fault of Accelerate's report 1835, in which a copy's weights never moved."""
    model = small()
    original = model[0].forward
    model[0].forward = lambda x: original(x)  # noqa: PLW0108
    assert_same_training(trained(model), trained(small()))


def test_the_loss_may_use_the_loops_variables():
    def with_penalty(model, batch):
        return loss(model, batch) + sum(weight.square().sum() for weight in model.parameters()) / 100

    model = small()
    weights = list(model.parameters())
    found = trained(model, lambda _, batch: loss(model, batch) + sum(weight.square().sum() for weight in weights) / 100)
    assert_same_training(found, trained(small(), with_penalty))


def test_a_hook_that_is_added_later_acts():
    model, calls = small(), []
    with wavelet.Wavelet(model, momentum(model.parameters()), loss, update="neighbour") as engine:
        for number, batch in enumerate(batches(8)):
            if number == 5:
                model[0].register_forward_hook(lambda *_: calls.append(None))
            engine.step(batch)
    assert len(calls) == 3


class Masking(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, module):
        ctx.module = module
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient * ctx.module.factor, None


class ReadsInBackward(nn.Module):
    """Its backward reads what its forward has left in the module, in one of several ways."""

    def __init__(self, way):
        super().__init__()
        self.layers, self.way, self.factor, self.threads = small(), way, torch.ones(4), set()

    def forward(self, x):
        y = self.layers(x)
        factor = y.detach().mean(0).sigmoid()
        if self.way == "written tensor":
            return y.detach() + (y - y.detach()) * self.factor.copy_(factor)
        if self.way != "graph":
            self.factor = factor
        if self.way == "function":
            return Masking.apply(y, self)
        if self.way == "tensor hook":
            y.register_hook(lambda gradient: gradient * self.factor)
        elif self.way == "node hook":
            y.grad_fn.register_prehook(lambda gradients: (gradients[0] * self.factor,))
        else:
            return y.detach() + (y - y.detach()) * factor
        return y


@pytest.mark.parametrize(
    ("way", "cause"),
    [
        ("function", "runs Python code (MaskingBackward)"),
        ("tensor hook", "calls a hook"),
        ("node hook", "calls a hook"),
        ("written tensor", "reads 'factor'"),
    ],
)
def test_a_backward_that_reads_the_model_runs_before_the_next_forward(way, cause):
    found, wanted = trained(ReadsInBackward(way)), trained(ReadsInBackward("graph"))
    assert_same_training(found, wanted)
    assert (found[2].overlap, wanted[2].overlap) == ("exchange", "backward")
    assert cause in found[2].reason


class WritesLate(nn.Module):
    """Multiplies by a tensor that its forwards write to only after a warm-up, and unseen by autograd."""

    def __init__(self, place, warm_up=5):
        super().__init__()
        self.layers, self.num_forwards, self.warm_up = small(), 0, warm_up
        self.register_buffer("buffer", torch.ones(4))
        self.attribute = torch.ones(4) if place == "attribute" else None
        helper, array = SimpleNamespace(factor=torch.ones(4)), numpy.ones(4, dtype="float32")
        elsewhere = {"helper": lambda: helper.factor, "array": lambda: torch.from_numpy(array)}
        self.factor = elsewhere.get(place, lambda: getattr(self, place))

    def forward(self, x):
        y = self.layers(x)
        self.num_forwards += 1
        if self.num_forwards > self.warm_up:
            self.factor().data.copy_(y.detach().mean(0).sigmoid())
        return y * self.factor()


@pytest.mark.parametrize("place", ["attribute", "helper", "array"])
def test_a_tensor_that_forwards_write_only_later_is_not_read_beside_them(place):
    found, wanted = trained(WritesLate(place)), trained(WritesLate("buffer"))
    assert_same_training(found, wanted)
    assert (found[2].overlap, wanted[2].overlap) == ("exchange", "backward")
    assert ("'attribute'" if place == "attribute" else "shape (4,)") in found[2].reason


@pytest.mark.parametrize("place", ["attribute", "helper", "array"])
def test_a_tensor_that_the_loss_begins_to_use_late_is_found_although_the_graph_has_no_new_node(place):
    def using_late(place):
        model = WritesLate(place, warm_up=8)
        shared, model.factor = model.factor, lambda: shared() if model.num_forwards > 6 else torch.ones(4)
        return model

    found = trained(using_late(place))
    assert_same_training(found, trained(using_late("buffer")))
    assert found[2].overlap == "exchange"


def test_a_second_epoch_over_the_same_tensors_still_overlaps():
    model = small()
    with wavelet.Wavelet(model, momentum(model.parameters()), loss, update="neighbour") as engine:
        for batch in batches(9) * 2:
            engine.step(batch)
    assert engine.schedule.overlap == "backward"


@each_rule
def test_an_rnn_gets_each_waves_weights(rule):
    class Reader(nn.Module):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.rnn = nn.GRU(4, 4, batch_first=True)

        def forward(self, x):
            return self.rnn(x.view(-1, 2, 4))[0][:, -1]

    model = compare(Reader, rule)
    assert model.rnn._flat_weights[0] is model.rnn.weight_ih_l0


@pytest.mark.filterwarnings("ignore::wavelet.BudgetWarning")
def test_the_model_can_be_pickled_between_the_steps_of_a_budget():
    model, (inputs, _) = mlp(norm=False, dropout=0.0), batches(1)[0]
    with wavelet.Wavelet(model, momentum(model.parameters()), loss, budget="1.5x", update="neighbour") as engine:
        for batch in batches(10):
            engine.step(batch)
        assert engine.plan is not None
        assert torch.equal(pickle.loads(pickle.dumps(model))(inputs), model(inputs))


def test_a_model_that_was_run_before():
    """Gradients, statistics and lazily built state of earlier batches are no obstacle."""

    def build():
        model = mlp(depth=1)
        loss(model, batches(1, seed=8)[0]).backward()
        model.zero_grad()
        return model

    compare(build, "delayed")


def test_the_waves_weights_are_freed_with_the_engine():
    model = small()
    engine = wavelet.Wavelet(model, momentum(model.parameters()), loss)
    for batch in batches(4):
        engine.step(batch)
    engine.close()
    weights = [weakref.ref(wave.tensors.parameters[0]) for wave in engine.runtime._waves.waves]
    del engine
    gc.collect()
    assert [weight() for weight in weights] == [None, None]
    assert copy.deepcopy(model)(torch.ones(1, 8)).shape == (1, 4)


def test_a_hook_that_draws_gives_the_serial_result():
    def noisy(model, batch):
        value = loss(model, batch)
        value.register_hook(lambda gradient: gradient * torch.rand(()))
        return value

    compare(small, "neighbour", loss_function=noisy)


@pytest.mark.parametrize("options", [{}, {"budget": "1x"}], ids=["free", "at a gate"])
@pytest.mark.filterwarnings("ignore::wavelet.BudgetWarning")
def test_after_update_gets_the_model_with_the_new_weights_and_never_during_a_forward(options):
    def clamp(given):
        assert given is model
        for weight in users_weights:
            weight.clamp_(-0.1, 0.1)

    def checked(given, batch):
        weights = list(given.parameters())
        value = loss(given, batch)
        assert all(map(operator.is_, weights, given.parameters(), strict=True))
        largest.append(max(weight.abs().max().item() for weight in weights))
        return value

    model, largest = mlp(norm=False), []
    users_weights = list(model.parameters())
    trained(model, checked, after_update=clamp, resync=None, **options)
    assert largest[1] > 0.11
    assert largest[2:] == pytest.approx([0.1] * 8)


@pytest.mark.parametrize("waves", [1, 2])
def test_a_weight_that_a_custom_function_gets_from_a_closure_is_refused(waves):
    model = small()
    bias, model.factor = model[-1].bias, 1.0
    with pytest.raises(ValueError, match="take it from its module"):
        trained(model, lambda model, batch: loss(model, batch) + Masking.apply(bias, model).sum(), waves=waves)
