"""A loop that clears each gradient before its optimizer steps gets one warning, and no other loop gets it."""

import gc
import math

import pytest
import torch
from torch import nn
from torch.optim.optimizer import _global_optimizer_pre_hooks

import wavelet
from wavelet._utils._torch import optimizers
from wavelet.engine.synchronous.update import lost_gradients
from wavelet.engine.synchronous.update.lost_gradients import MAX_LOST

pytestmark = pytest.mark.filterwarnings("error::wavelet.TrainingWarning")
NUM_STEPS = 4 * MAX_LOST
BATCH = torch.ones(4, 3)


def loss(model, batch):
    return model(batch).square().mean()


class Loop:
    """Two layers with an optimizer each, of which the engine is given none."""

    def __init__(self, clearing):
        torch.manual_seed(0)
        self.clearing = clearing
        self.model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 1))
        self.first, self.second = (torch.optim.AdamW(layer.parameters(), fused=True) for layer in self.model)
        self.engine = wavelet.Wavelet(self.model, None, loss, microbatches=1)
        self.scaler = torch.amp.GradScaler("cpu")

    def clear(self, module=None):
        module = module or self.model
        if self.clearing != "through-data":
            module.zero_grad(set_to_none=self.clearing == "to-none")
            return
        for parameter in module.parameters():
            parameter.grad.data.zero_()

    def run(self, body, num_steps=NUM_STEPS):
        for number in range(num_steps):
            body(self, number)


@pytest.fixture(params=["to-none", "in-place", "through-data"])
def loop(request):
    made = Loop(request.param)
    with made.engine:
        yield made


def usual(loop, number):
    loop.engine.backward(BATCH)
    loop.first.step()
    loop.clear()


def clears_first(loop, number, scale=1.0):
    loop.engine.backward(BATCH, scale=scale)
    loop.clear()
    loop.first.step()
    loop.second.step()


def clears_only_what_it_trains(loop, number):
    loop.engine.backward(BATCH)
    loop.clear(loop.model[0])
    loop.first.step()


def clears_accumulated_batches(loop, number):
    loop.engine.backward_many([BATCH] * 3)
    loop.clear()
    loop.first.step()


def clears_twice(loop, number):
    loop.model.zero_grad()
    clears_first(loop, number)


def begins_later(loop, number):
    (usual if number < MAX_LOST else clears_first)(loop, number)


def gan_with_one_wrong_half(loop, number):
    usual(loop, number)
    loop.engine.backward(BATCH)
    loop.clear()
    loop.second.step()


@pytest.mark.parametrize(
    "body",
    [
        clears_first,
        clears_twice,
        clears_only_what_it_trains,
        clears_accumulated_batches,
        begins_later,
        gan_with_one_wrong_half,
    ],
)
def test_a_loop_that_loses_its_gradients_is_warned_once(loop, body):
    with pytest.warns(wavelet.TrainingWarning, match=r"move zero_grad\(\)") as caught:
        loop.run(body)
    assert [warning.filename for warning in caught] == [__file__]


def gan(loop, number):
    for optimizer in (loop.first, loop.second):
        loop.engine.backward(BATCH)
        optimizer.step()
        loop.clear()


def freezes_a_layer_by_clearing(loop, number):
    clears_only_what_it_trains(loop, number)
    loop.second.step()
    loop.clear()


def scaler_skips(loop, number):
    loop.engine.backward(BATCH, scale=loop.scaler.scale(torch.tensor(math.inf)))
    loop.scaler.step(loop.first)
    loop.scaler.update()
    loop.clear()


def drops_overflows(loop, number):
    clears_first(loop, number, scale=math.inf)


def drops_some_batches(loop, number):
    if number % MAX_LOST:
        clears_only_what_it_trains(loop, number)
    else:
        usual(loop, number)


def has_zero_gradients(loop, number):
    for parameter in loop.model.parameters():
        nn.init.zeros_(parameter)
    loop.engine.backward(BATCH)
    loop.first.step()
    loop.clear()


def updates_by_hand(loop, number):
    loop.engine.backward(BATCH)
    for parameter in loop.model.parameters():
        parameter.data -= 0.01 * parameter.grad
    loop.clear()


def inspects(loop, number):
    loop.engine.backward(BATCH)
    loop.clear()


def inspects_beside_the_plain_loop(loop, number):
    inspects(loop, number)
    loss(loop.model, BATCH).backward()
    loop.first.step()


def steps_a_closure(loop, number):
    loop.first.step(torch.enable_grad()(lambda: loop.engine.backward(BATCH).loss))
    loop.clear()


@pytest.mark.parametrize(
    "body",
    [
        *(usual, gan, freezes_a_layer_by_clearing, scaler_skips, drops_overflows, drops_some_batches),
        *(has_zero_gradients, updates_by_hand, inspects, inspects_beside_the_plain_loop, steps_a_closure),
    ],
)
def test_a_sound_loop_is_not_warned(loop, body):
    loop.run(body)


def test_the_optimizer_of_other_parameters_loses_nothing(loop):
    of_master_weights = torch.optim.SGD(nn.Linear(3, 3).parameters())
    loop.run(lambda *args: (inspects(*args), of_master_weights.step()))


def test_sparse_gradients_are_followed_too():
    def body():
        for _ in range(NUM_STEPS):
            engine.backward(torch.tensor([1, 1, 2]))
            optimizer.zero_grad(set_to_none=False)
            optimizer.step()

    model = nn.Embedding(4, 3, sparse=True)
    optimizer = torch.optim.SGD(model.parameters())
    with wavelet.Wavelet(model, optimizer, loss) as engine, pytest.warns(wavelet.TrainingWarning, match="cleared"):
        body()


def test_the_values_of_a_sound_loop_are_rarely_read(loop, monkeypatch):
    reads = []
    monkeypatch.setattr(lost_gradients, "has_nonzero", lambda gradient: reads.append(1) or gradient.any())
    loop.run(usual, 100)
    assert len(reads) <= 2 * math.log2(100)


@pytest.mark.parametrize("is_closed", [True, False])
def test_the_hook_costs_no_optimization_and_ends_with_the_engine(is_closed):
    gc.collect()
    before = list(optimizers._listeners), dict(_global_optimizer_pre_hooks)
    loop = Loop("to-none")
    loop.run(usual, 1)
    assert not optimizers.has_observed_step(loop.first)
    if is_closed:
        loop.engine.close()
    else:
        del loop
        gc.collect()
    assert (optimizers._listeners, _global_optimizer_pre_hooks) == before


def test_a_compiled_step_is_not_compiled_again_and_again():
    graphs = []
    loop = Loop("to-none")
    optimizer = torch.optim.SGD(loop.model.parameters())
    step = torch.compile(optimizer.step, backend=lambda graph, _: graphs.append(graph) or graph)
    with loop.engine:
        loop.run(lambda *_: (loop.engine.backward(BATCH), step(), loop.clear()))
    assert len(graphs) == 1
