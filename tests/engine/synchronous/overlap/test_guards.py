"""A forward that would disturb the backward beside it, or that fails, leaves the plain loop's results."""

import copy
import threading

import numpy
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.texts import assert_close, gradients
from wavelet._utils.waiting import Turns
from wavelet.waves.backward import Backward
from wavelet.waves.overlap import valley

from .cases import OVERLAPPING, assert_same_buffers, classify, cnn, compare, images, overlaps, update_of

UPDATES = [update_of(number) for number in range(3)]


def gained(model, batch, gain):
    """The backward needs the gain near its end, when the next forward has long begun."""
    return classify(model[1:], batch | {"images": model[0](batch["images"]) * gain})


def writes_through_data():
    gain = torch.ones(8, 1, 1)

    def loss(model, batch):
        gain.data.copy_(1 + batch["images"][0, 0, 0].abs().view(8, 1, 1))
        return gained(model, batch, gain)

    return loss


def writes_through_numpy():
    array = numpy.ones((8, 1, 1), dtype="float32")

    def loss(model, batch):
        array[:] = 1 + batch["images"][0, 0, 0].abs().view(8, 1, 1).numpy()
        return gained(model, batch, torch.from_numpy(array))

    return loss


def trains_then_evaluates():
    def loss(model, batch):
        first = classify(model, batch)
        second = classify(model.eval(), batch)
        model.train()
        return first + second

    return loss


def replaces_the_data_of_a_tensor():
    gain = torch.ones(8, 1, 1)

    def loss(model, batch):
        gain.data = 1 + batch["images"][0, 0, 0].abs().view(8, 1, 1)
        return gained(model, batch, gain)

    return loss


def writes_to_a_weight_through_numpy():
    def loss(model, batch):
        model[3].weight.detach().numpy()[:] *= 0.9
        return classify(model, batch)

    return loss


def replaces_a_parameter():
    def loss(model, batch):
        model[3].weight.data = 0.9 * model[3].weight.data
        return classify(model, batch)

    return loss


def reads_the_gradient():
    def loss(model, batch):
        gradient = model[0].weight.grad
        return classify(model, batch) * (1 if gradient is None else 1 + gradient.norm().item())

    return loss


def runs_a_backward():
    def loss(model, batch):
        classify(model, batch).backward()
        return classify(model, batch)

    return loss


def freezes_for_a_while():
    def loss(model, batch):
        model.requires_grad_(False)
        target = classify(model, batch)
        _ = model[0].weight.grad  # a late backward that is still waiting begins here
        model.requires_grad_(True)
        return classify(model, batch) * target

    return loss


def hooks_an_activation():
    latest = {}

    def loss(model, batch):
        latest["factor"] = 1 + batch["classes"][0].item()
        hidden = model[0](batch["images"])
        hidden.register_hook(lambda gradient: gradient * latest["factor"])
        return classify(model[1:], batch | {"images": hidden})

    return loss


def recomputes():
    def loss(model, batch):
        return classify(model[1:], batch | {"images": checkpoint(model[0], batch["images"], use_reentrant=False)})

    return loss


def writes_in_place():
    gain = torch.ones(8, 1, 1)

    def loss(model, batch):
        gain.mul_(1.1)
        return gained(model, batch, gain)

    return loss


def carrying_a_state(reset):
    """The backward reads the state as an activation, and the next forward changes it before it uses it."""

    def make_loss():
        states = [torch.zeros(6, 8, 8, 8)]

        def loss(model, batch):
            reset(states[0])
            hidden = (model[0](batch["images"]) + states[0]).tanh()
            states[0] = hidden.data
            return classify(model[1:], batch | {"images": hidden})

        return loss

    return make_loss


RESETS = {
    "index": lambda state: state.__setitem__(0, 0),
    "inplace=True": lambda state: F.relu(state, inplace=True),
    "functional": F.elu_,
    "operator": lambda state: torch.ops.aten.mul_(state, 0.5),
    "overload": lambda state: torch.ops.aten.neg.out(state, out=state),
    "numpy": lambda state: state.numpy().fill(0),
}


@pytest.fixture
def late_backwards(monkeypatch):
    """A backward begins only when the next forward waits for it or has ended, so a missing wait changes the result."""
    may_begin, run, wait = threading.Event(), Backward.run, Turns.wait

    def running(backward):
        if threading.current_thread() is not threading.main_thread():
            may_begin.wait()
        run(backward)

    def waiting(turns, *arguments):
        if threading.current_thread() is not threading.main_thread():
            return wait(turns, *arguments)
        may_begin.set()
        try:
            return wait(turns, *arguments)
        finally:
            may_begin.clear()

    monkeypatch.setattr(Backward, "run", running)
    monkeypatch.setattr(Turns, "wait", waiting)
    monkeypatch.setattr(valley, "MARGIN", 100)  # no forward waits for memory


@pytest.mark.parametrize("how", RESETS)
def test_a_write_to_a_state_that_is_carried_over(how, late_backwards):
    schedules = compare(cnn(), carrying_a_state(RESETS[how]), [update_of(0, 5)], microbatches=1)
    assert overlaps(schedules) == [[1, 1, 3, 3, 3]]


def test_a_state_that_is_carried_over_and_only_read_overlaps():
    schedules = compare(cnn(), carrying_a_state(lambda _: None), [update_of(0, 5)], microbatches=1)
    assert overlaps(schedules) == [[1, 1, 3, 3, 3]]


def scales_by_running_statistics():
    def loss(model, batch):
        hidden = model[:2](batch["images"]) * model[1].running_var.view(8, 1, 1).data
        return classify(model[2:], batch | {"images": hidden})

    return loss


WAITING = [
    scales_by_running_statistics,
    writes_through_data,
    trains_then_evaluates,
    writes_in_place,
    replaces_the_data_of_a_tensor,
    replaces_a_parameter,
    writes_to_a_weight_through_numpy,
    reads_the_gradient,
    freezes_for_a_while,
]
RUNNING_ALONE = {
    writes_through_numpy: "shared with NumPy",
    hooks_an_activation: "registers a gradient hook",
    recomputes: "recomputes or unpacks",
}


@pytest.mark.parametrize("make_loss", WAITING)
def test_a_forward_that_would_disturb_the_backward_waits(make_loss, late_backwards):
    assert overlaps(compare(cnn(), make_loss, [update_of(0, 5)], microbatches=1)) == [[1, 1, 3, 3, 3]]


@pytest.mark.parametrize("make_loss", RUNNING_ALONE)
def test_a_backward_that_no_wait_would_protect_runs_alone(make_loss, late_backwards):
    schedules = compare(cnn(), make_loss, [update_of(0, 5)], microbatches=1)
    assert overlaps(schedules) == [[1] * 5]
    assert RUNNING_ALONE[make_loss] in schedules[-1][-1].reason


@pytest.mark.parametrize("owner", ["torch", "numpy"])
def test_a_write_to_a_weight_through_an_array_that_was_made_earlier(owner, late_backwards):
    def gradient(backward):
        model = cnn()
        array = model[3].weight.detach().numpy()
        if owner == "numpy":
            array = array.copy()
            model[3].weight.data = torch.from_numpy(array)

        def loss(model, batch):
            array[:] *= 0.5
            return classify(model, batch)

        backward(model, loss, update_of(0, 5))
        return gradients(model)

    def with_engine(model, loss, batches):
        with wavelet.Wavelet(model, None, loss, microbatches=1) as engine:
            engine.backward_many(batches)
        reasons.append(engine.schedule.reason)

    reasons = []
    wanted = gradient(lambda model, loss, batches: [loss(model, batch).backward() for batch in batches])
    assert_close(gradient(with_engine), wanted)
    assert "shared with NumPy" in reasons[0]


def test_a_backward_inside_the_loss_is_weighed_as_in_single_steps(late_backwards):
    def train(run):
        model, loss = cnn(), runs_a_backward()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with wavelet.Wavelet(model, optimizer, loss, accumulate=5, microbatches=1) as engine:
            run(engine, [images(seed, size=4 + seed) for seed in range(5)])
        return list(model.parameters()), engine.schedule.batches

    found, num_overlapping = train(wavelet.Wavelet.step_many)
    wanted, _ = train(lambda engine, batches: list(map(engine.step, batches)))
    assert num_overlapping == 3
    assert_close(found, wanted)


def test_an_embedding_that_renormalizes_its_weight(late_backwards):
    def loss(model, batch):
        return (model(batch["classes"]) @ model.weight.T).square().mean()

    torch.manual_seed(0)
    model = nn.Embedding(5, 4, max_norm=0.5)
    batches = [{"classes": torch.tensor([index])} for index in range(5)]
    schedules = compare(model, lambda: loss, [batches], microbatches=1)
    assert overlaps(schedules) == [[1, 1, 3, 3, 3]]


def test_batches_that_bring_a_graph_of_their_own():
    def gradient(backward):
        model, gain = cnn(), torch.ones((), requires_grad=True)
        backward(model, [batch | {"images": (batch["images"] * gain).tanh()} for batch in update_of(0, 5)])
        return [*gradients(model), gain.grad]

    def overlapped(model, batches):
        with wavelet.Wavelet(model, None, classify, microbatches=1) as engine:
            engine.backward_many(batches)
        assert engine.schedule.batches == 3

    wanted = gradient(lambda model, batches: [classify(model, batch).backward() for batch in batches])
    assert_close(gradient(overlapped), wanted)


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_an_error_in_a_forward(error):
    """The batches before it count, and the buffers keep what its forward has done."""

    def loss(model, batch):
        value = classify(model, batch)
        if len(batch["classes"]) == 3:
            raise error("bad batch")
        return value

    model = cnn()
    reference = copy.deepcopy(model)
    with wavelet.Wavelet(model, None, loss, **OVERLAPPING) as engine:
        engine.backward_many(UPDATES[0])
        with pytest.raises(error, match="bad batch"):
            engine.backward_many([*UPDATES[1][:2], images(0, size=3), UPDATES[1][3]])
        engine.backward_many(UPDATES[2])
        assert engine.schedule.batches > 1
    for batch in (*UPDATES[0], *UPDATES[1][:2]):
        classify(reference, batch).backward()
    classify(reference, images(0, size=3))
    for batch in UPDATES[2]:
        classify(reference, batch).backward()
    assert_close(gradients(model), gradients(reference))
    assert_same_buffers(model, reference)
