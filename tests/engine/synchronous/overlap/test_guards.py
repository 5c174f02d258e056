"""A forward that would disturb the backward beside it, or that fails, leaves the plain loop's results."""

import copy

import numpy
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.logs import Log
from tests.support.texts import Text, assert_close, gradients, logits, next_token, texts
from wavelet.engine.synchronous.overlap.batches import OverlappedBatches
from wavelet.waves.overlap.hazards import Hazards

from .cases import PLAIN_KERNELS, assert_same_buffers, classify, cnn, compare, images, overlaps, update_of

UPDATES = [update_of(number) for number in range(3)]
WRITES = "writes to a tensor that the previous batch's backward reads"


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


def moves_a_teacher():
    """No backward reads it, but each batch would keep a copy in order to undo the write."""
    teacher = nn.Linear(2, 2)

    def loss(model, batch):
        teacher.bias.data.mul_(0.9)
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


def catches_the_refusal():
    gain = torch.ones(8, 1, 1)

    def loss(model, batch):
        try:
            gain.mul_(1.1)
        except Exception:
            batch = batch | {"classes": 0 * batch["classes"]}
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


@pytest.mark.without_audits("the audit of a pair might find the race too")
@pytest.mark.parametrize("how", RESETS)
def test_a_write_to_a_state_that_is_carried_over(how):
    schedules = compare(cnn(), carrying_a_state(RESETS[how]), [update_of(0, 5)], audit=None, microbatches=1)
    assert overlaps(schedules) == [[1] * 5]
    assert WRITES in schedules[-1][-1].reason


def test_a_state_that_is_carried_over_and_only_read_overlaps():
    schedules = compare(cnn(), carrying_a_state(lambda _: None), [update_of(0, 5)], microbatches=1)
    assert overlaps(schedules) == [[1, 1, 3, 3, 3]]


def scales_by_running_statistics():
    def loss(model, batch):
        hidden = model[:2](batch["images"]) * model[1].running_var.view(8, 1, 1).data
        return classify(model[2:], batch | {"images": hidden})

    return loss


HAZARDS = {
    scales_by_running_statistics: WRITES,
    writes_through_data: WRITES,
    writes_through_numpy: WRITES,
    trains_then_evaluates: WRITES,
    catches_the_refusal: WRITES,
    replaces_the_data_of_a_tensor: WRITES,
    moves_a_teacher: "the forward changes 'Linear.bias'",
    replaces_a_parameter: "changes it",
    reads_the_gradient: "uses a tensor's .grad",
    runs_a_backward: "runs a backward of its own",
    freezes_for_a_while: "freezes a parameter",
    hooks_an_activation: "registers a gradient hook",
    recomputes: "recomputes or unpacks",
}


@pytest.mark.without_audits("the audit of a pair would find most of these too")
@pytest.mark.parametrize("make_loss", HAZARDS)
def test_a_forward_that_would_disturb_the_backward(make_loss):
    schedules = compare(cnn(), make_loss, [update_of(0, 5)], audit=None)
    assert overlaps(schedules) == [[1] * 5]
    assert HAZARDS[make_loss] in schedules[-1][-1].reason


@pytest.mark.without_audits("the audit of a pair would find it too")
def test_an_embedding_that_renormalizes_its_weight():
    def loss(model, batch):
        return (model(batch["classes"]) @ model.weight.T).square().mean()

    torch.manual_seed(0)
    model = nn.Embedding(5, 4, max_norm=0.5)
    batches = [{"classes": torch.tensor([index])} for index in range(5)]
    schedules = compare(model, lambda: loss, [batches], audit=None, microbatches=1)
    assert overlaps(schedules) == [[1] * 5]


def test_a_write_to_a_parameter_that_no_call_shows():
    def loss(model, batch):
        with torch.no_grad(), torch._C.DisableTorchFunction():  # as in an extension
            model[3].weight.mul_(0.9)
        return classify(model, batch)

    with wavelet.Wavelet(cnn(), None, loss, microbatches=1) as engine:
        engine.backward_many(update_of(0, 5))
        assert WRITES in engine.schedule.reason


def test_no_audit_writes_to_a_weight_through_numpy():
    schedules = compare(cnn(), writes_to_a_weight_through_numpy, UPDATES, microbatches=1)
    assert "gives it to NumPy" in schedules[-1][-1].reason


def test_a_write_to_a_weight_outside_the_model_that_begins_inside_a_call():
    def make_loss():
        gain = nn.Parameter(torch.ones(8, 1, 1), requires_grad=False)

        def loss(model, batch):
            if len(batch["classes"]) == 3:
                gain.data.mul_(2)
            return gained(model, batch, gain)

        return loss

    updates = [UPDATES[0], [*UPDATES[1][:2], images(0, size=3)]]
    schedules = compare(cnn(), make_loss, updates, microbatches=1)
    assert overlaps(schedules)[-1] == [2, 2, 1]
    assert WRITES in schedules[-1][-1].reason


def test_batches_that_bring_a_graph_of_their_own():
    def gradient(backward):
        model, gain = cnn(), torch.ones((), requires_grad=True)
        backward(model, [batch | {"images": (batch["images"] * gain).tanh()} for batch in update_of(0, 5)])
        return [*gradients(model), gain.grad]

    def overlapped(model, batches):
        with wavelet.Wavelet(model, None, classify, microbatches=1) as engine:
            engine.backward_many(batches)
        assert "computed with gradients before the call" in engine.schedule.reason

    wanted = gradient(lambda model, batches: [classify(model, batch).backward() for batch in batches])
    assert_close(gradient(overlapped), wanted)


@pytest.fixture
def _late_backwards(monkeypatch):
    """The first forward's backward is held back until the second forward has ended, so a race has one outcome."""
    run = OverlappedBatches.run

    def run_backwards_last(self, schedule):
        if schedule.waves > 1:
            actions = (action._replace(wave=None) for action in schedule.actions if action.kind != "weights")
            actions = tuple(sorted(actions, key=lambda action: action.kind != "forward"))
            schedule = wavelet.Schedule("late backwards", schedule.microbatches, 1, actions)
        run(self, schedule)

    monkeypatch.setattr(OverlappedBatches, "run", run_backwards_last)
    monkeypatch.setattr("wavelet.waves.overlap.valley.MARGIN", 10)


@pytest.mark.usefixtures("_late_backwards")
def test_the_audit_finds_what_no_guard_does(monkeypatch):
    monkeypatch.setattr(Hazards, "after_forward", lambda *_: None)
    schedules = compare(cnn(), writes_through_numpy, UPDATES[:2])
    assert overlaps(schedules) == [[1] * 4] * 2
    assert "an audit has found that to change the gradient" in schedules[-1][-1].reason


@pytest.mark.usefixtures("_late_backwards")
@pytest.mark.parametrize("name", ["loss", "buffers"])
def test_the_audit_finds_a_forward_that_reads_what_the_backward_before_it_writes(name):
    """A hook on a node counts the backwards, and the gradient does not depend on that count."""

    def loss(model, batch):
        value = classify(model, batch)
        value.grad_fn.register_prehook(lambda _: model.backwards.append(None))
        if name == "loss":
            return value + len(model.backwards)
        model.seen.fill_(len(model.backwards))
        return value

    model = cnn()
    model.backwards, model.seen = [], nn.Buffer(torch.zeros((), dtype=torch.int64))
    schedules = compare(model, lambda: loss, UPDATES[:1], microbatches=1)
    assert overlaps(schedules) == [[1] * 4]
    assert f"an audit has found that to change the {name}" in schedules[-1][-1].reason


def test_a_pair_that_is_not_finite_permits_nothing():
    with wavelet.Wavelet(cnn(), None, classify, microbatches=1) as engine:
        engine.backward_many(UPDATES[0][:2])
        steps = engine.backward_many([batch | {"images": batch["images"] / 0} for batch in UPDATES[1][:2]])
        assert [step.schedule.batches for step in steps] == [1, 1]
        assert engine.backward_many(UPDATES[2])[-1].schedule.batches > 1, "a later pair is tried"


def test_a_new_line_is_audited_before_it_counts():
    """From its third batch on, the second update reads the padding. Only that batch is called more than once."""
    log = Log()

    def make_loss():
        calls = [0]

        def loss(model, batch):
            calls[0] += 1
            log.append(calls[0])
            value = next_token(model, batch)
            return value + logits(model, batch).detach().mean() if calls[0] > 6 else value

        return loss

    updates = [update_of(number, 4, texts) for number in range(2)]
    schedules = compare(Text(), make_loss, updates, microbatches=1, skip=True)
    assert overlaps(schedules)[1][:3] == [2, 2, 1]
    assert [list(log).count(call) for call in (5, 6)] == [2, 2], "once for each side"


def test_a_gradient_at_the_padding_repeats_all_batches():
    """Only the backward shows it, when the gradients of the batches have been added up."""

    def loss(model, batch):
        return (logits(model, batch).square().mean(2) * batch["weights"]).mean()

    def weighted(seed):
        batch = texts(seed)
        mask = batch["attention_mask"].float()
        return {"ids": batch["ids"], "attention_mask": batch["attention_mask"], "weights": mask + (seed == 5)}

    updates = [update_of(number, 4, weighted) for number in range(2)]
    schedules = compare(Text(), lambda: loss, updates, microbatches=1, skip=True)
    assert overlaps(schedules)[0] == [1, 1, 2, 2]
    assert schedules[0][-1].computed < 1
    assert overlaps(schedules)[1][0] == 1


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_an_error_in_a_forward(error):
    """An exception leaves the batches before it counted, and an interrupt undoes those that it overlaps."""

    def loss(model, batch):
        value = classify(model, batch)
        if len(batch["classes"]) == 3:
            raise error("bad batch")
        return value

    model = cnn()
    reference = copy.deepcopy(model)
    with wavelet.Wavelet(model, None, loss, **PLAIN_KERNELS) as engine:
        engine.backward_many(UPDATES[0])
        with pytest.raises(error, match="bad batch"):
            engine.backward_many([*UPDATES[1][:2], images(0, size=3), UPDATES[1][3]])
        engine.backward_many(UPDATES[2])
        assert engine.schedule.batches > 1
    for batch in (*UPDATES[0], *UPDATES[1][: 2 * (error is ValueError)], *UPDATES[2]):
        classify(reference, batch).backward()
    assert_close(gradients(model), gradients(reference))
    assert_same_buffers(model, reference)
