"""The engine on the stand-in for a GPU: everything is ordered, and no bit changes."""

import threading

import pytest
import torch

import wavelet
import wavelet.devices.cuda
from tests.engine.asynchronous.user_changes import RULES
from tests.support.models import assert_same, batches, loss, mlp, trained_weights
from tests.support.oracle import Serial
from wavelet._utils.waiting import Turns
from wavelet.budget.gates import Passage
from wavelet.budget.interlock import Interlock
from wavelet.devices.cuda import Cuda

from . import cuda_stand_in

pytestmark = pytest.mark.usefixtures("asynchronous_rule", "hooks_in_waves")


def momentum(parameters):
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9)


def adam(parameters):
    return torch.optim.Adam(parameters, lr=0.01)


def train(machine, model, *, make_optimizer=momentum, data=None, loss_function=loss, each=lambda *_: None, **options):
    """Train watched; gives what was not ordered."""
    with machine.on(machine.default):
        optimizer = make_optimizer(model.parameters())
        with wavelet.Wavelet(model, optimizer, loss_function, **options) as engine:
            for number, batch in enumerate(batches(10, size=6) if data is None else data):
                each(number, engine, engine.step(batch))
        _ = [p + 1 for p in model.parameters()]
    return sorted(set(machine.faults))


@pytest.mark.ci_cases("*-2-separate", "predicted-*")
@pytest.mark.parametrize(("waves", "streams"), [(1, "separate"), (2, "shared"), (2, "separate"), (3, "separate")])
@pytest.mark.parametrize("rule", RULES)
def test_every_read_of_another_waves_tensors_is_ordered(machine, rule, streams, waves):
    """Kept gradients, the predecessor's weights, the sum of a round, buffers; and freed memory is taken in order."""
    torch.manual_seed(3)
    expected = Serial(mlp(), adam, rule=rule, waves=waves)
    for batch in batches(6, size=6):
        expected.step(batch)
    torch.manual_seed(3)
    model = mlp()
    data = batches(6, size=6)
    assert (
        train(machine, model, make_optimizer=adam, data=data, update=rule, waves=waves, streams=streams, resync=None)
        == []
    )
    assert_same(trained_weights(model), [p.detach() for p in expected.newest[0]])
    used = [stream for stream in machine.streams[1:] if machine.num_launches[stream] > 100]
    assert len(used) == (waves if streams == "separate" and waves > 1 and rule != "synchronous" else 0), (
        "each wave launches on its own stream"
    )


@pytest.mark.parametrize("options", [
    {"update": "neighbour", "resync": 1},
    {"update": "neighbour", "resync": 2, "accumulate": 2},
    {"update": "synchronous", "accumulate": 2},
    {"update": "predicted", "accumulate": 1},
    {"update": "predicted", "accumulate": 5},
    {"update": "delayed", "accumulate": 2},
    {"update": "delayed", "clip_grad_norm": 0.5},
    {"update": "neighbour", "autocast": torch.bfloat16},
], ids=str)  # fmt: skip
def test_options_are_ordered_too(machine, options):
    assert train(machine, mlp(depth=1), waves=3, streams="separate", **options) == []


@pytest.mark.ci_cases("2-*")
@pytest.mark.filterwarnings("ignore:the model is one block")  # where the stand-in's seconds say so
@pytest.mark.parametrize(("waves", "budget"), [(2, "1.5x"), (3, "1x")])
def test_a_budget_is_ordered_too_and_changes_no_bit(machine, waves, budget):
    machine.backend = "cudaMallocAsync"
    streams = "separate" if budget == "1x" else "shared"
    data = batches(16, size=6)
    models = []
    for more in ({}, {"budget": budget}):
        torch.manual_seed(3)
        models.append(mlp())
        assert train(machine, models[-1], data=data, waves=waves, streams=streams, **more) == []
    assert_same(*map(trained_weights, models))


def test_a_gate_orders_the_rising_waves_launches_behind_the_position_it_waited_for(machine):
    """The interlock's edge on the device: what the falling wave launched before it left the block comes first."""
    device, turns = Cuda(torch.device("cpu"), 2, "separate"), Turns(10.0)
    interlock = Interlock(((0,), (1,)))
    falling = Passage(0, 0, interlock, (), turns, device)
    falling.forward_done()
    rising = Passage(1, 1, interlock, (falling,), turns, device)
    mine, its = device._streams[1], device._streams[0]
    rising.starts(1)
    its.clock[its.name] += 1  # a launch of the falling wave, in the block that it is about to leave
    falling.left(1)
    its.clock[its.name] += 1  # and one of the block after
    assert mine.clock[its.name] == 0
    rising.starts(2)
    assert mine.clock[its.name] == 1


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("waves", [2, 3])
def test_gradients_that_are_not_finite(machine, rule, waves):
    count = iter(range(100))

    def spoilt(model, batch):
        return loss(model, batch) * (float("inf") if next(count) in (3, 4, 7) else 1.0)

    scaler = torch.amp.GradScaler("cpu", init_scale=16.0)
    faults = train(
        machine, mlp(depth=1), loss_function=spoilt, waves=waves, update=rule, streams="separate", grad_scaler=scaler
    )
    assert faults == []


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.filterwarnings("ignore:the batch is split")  # its branch depends on the first sample
def test_unused_parameters(machine, rule):
    class Branches(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.branches = torch.nn.ModuleList(torch.nn.Linear(8, 4) for _ in range(2))

        def forward(self, x):
            return self.branches[int(x[0, 0] > 0)](x)

    assert train(machine, Branches(), waves=3, update=rule, streams="separate") == []


@pytest.mark.parametrize("rule", RULES)
def test_drains_and_what_the_user_does_after_them(machine, rule):
    def each(number, engine, step):
        if number in (3, 6):
            engine.drain()
            assert step.loss > 0
            with torch.no_grad():
                model[0].weight.mul_(0.5)
                engine.runtime.model(batches(1)[0][0])
        if number == 8:
            engine.flush()

    model = mlp(depth=1)
    assert train(machine, model, each=each, update=rule, streams="separate") == []


@pytest.mark.parametrize("rule", RULES)
def test_a_state_taken_while_waves_run(machine, rule):
    """It is cloned on the caller's stream, which nothing has ordered after the waves' last launches."""

    def each(number, engine, step):
        if number in (4, 5):
            engine.state_dict()

    assert train(machine, mlp(depth=1), each=each, update=rule, streams="separate", accumulate=2) == []


@pytest.mark.parametrize("rule", RULES)
def test_an_optimizer_loaded_while_waves_run(machine, rule):
    def each(number, engine, step):
        if number in (4, 5):
            engine.runtime.optimizer.load_state_dict(saved)

    model = mlp(depth=1)
    other = mlp(depth=1)
    optimizer = momentum(other.parameters())
    loss(other, batches(1)[0]).backward()
    optimizer.step()
    saved = optimizer.state_dict()
    assert train(machine, model, each=each, update=rule, streams="separate") == []


def test_a_loss_read_at_once(machine):
    losses = []
    assert train(machine, mlp(depth=1), each=lambda n, e, step: losses.append(step.loss), streams="separate") == []
    assert len(losses) == 10


def test_outputs_may_be_read_by_the_caller(machine):
    """Metrics are computed on the caller's stream, between steps."""

    def detailed(model, batch):
        score = model(batch[0])
        return {"loss": torch.nn.functional.cross_entropy(score, batch[1]), "score": score}

    def each(number, engine, step):
        step.outputs["score"].argmax(1)

    assert train(machine, mlp(depth=1), loss_function=detailed, each=each, streams="separate") == []


@pytest.mark.parametrize("finished", [False, True])
def test_batches_are_held_until_the_device_is_done_with_them(machine, finished):
    """At most two a wave where the device is behind, none once it is known to be done."""
    machine.events_finish = finished
    held = []

    def each(number, engine, step):
        step.wait()
        held.append(max(len(kept) for kept in engine.runtime._device._held_batches))

    assert train(machine, mlp(depth=1), each=each, streams="separate") == []
    assert max(held) == (0 if finished else 2)


def test_autograd_stays_in_the_calling_thread(machine):
    """A device has one autograd thread, which all waves and an inner backward in a forward would share and wait for."""
    seen = {}

    def looking(model, batch):
        seen["forward"] = torch._C._is_multithreading_enabled()
        value = loss(model, batch)
        value.register_hook(lambda gradient: seen.update(backward=torch._C._is_multithreading_enabled()))
        return value

    train(machine, mlp(depth=1), loss_function=looking)
    assert seen == {"forward": False, "backward": False}
    assert torch._C._is_multithreading_enabled(), "given back to the caller"


@pytest.mark.parametrize("streams", ["auto", "shared"])
def test_what_the_caller_makes_for_one_loss_may_be_forgotten_at_once(machine, streams):
    """A mask that the loss closes over: its memory goes to the caller's next tensor while a backward still reads it."""
    masks = []

    def masked(model, batch):
        return (model(batch[0]) * masks[-1]).square().mean()

    def each(number, engine, step):
        masks[:] = [torch.full((6, 4), 1.0 + number)]

    masks.append(torch.ones(6, 4))
    assert train(machine, mlp(depth=1), loss_function=masked, each=each, streams=streams, accumulate=2) == []
    assert len(machine.streams) == 1, "the waves use the caller's stream"


def test_a_caller_who_changes_the_stream_is_told_to_drain(machine):
    model = mlp(depth=1)
    with machine.on(machine.default), wavelet.Wavelet(model, momentum(model.parameters()), loss) as engine:
        first, second = batches(2)
        engine.step(first)
        with machine.on(side := machine.cuda.Stream()):
            with pytest.raises(ValueError, match=r"call engine\.drain\(\) before you change it"):
                engine.step(second)
            engine.drain()
            engine.step(second)
            engine.drain()
        machine.default.wait_stream(side)
    assert machine.faults == []


@pytest.mark.parametrize("streams", ["shared", "separate"])
def test_a_batch_that_lies_on_the_gpu_may_be_written_again_at_once(machine, streams):
    data = batches(10, size=6)
    with machine.on(machine.default):
        inputs, labels = data[0][0] * 1, data[0][1]

    def each(number, engine, step):
        inputs.copy_(data[number][0])

    assert train(machine, mlp(depth=1), data=[(inputs, labels)] * 10, each=each, streams=streams) == []


def test_a_tensor_on_the_host_may_be_among_the_outputs(machine):
    def counted(model, batch):
        return {"loss": loss(model, batch), "count": torch.tensor(6.0, dtype=torch.float64)}

    found = []
    faults = train(
        machine, mlp(depth=1), loss_function=counted, each=lambda n, e, step: found.append(step), streams="separate"
    )
    assert faults == [] and len(found) == 10


def test_a_buffer_may_change_its_shape(machine):
    """What it was is read by forwards on other streams, and must not be given away before."""

    class Remembers(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.net = mlp(depth=1)
            self.register_buffer("seen", torch.zeros(1, 8))

        def forward(self, x):
            self.seen = torch.cat([self.seen, x.detach()])[-20:] * 1.0
            return self.net(x + self.seen.mean(0))

    stepped = [threading.Event() for _ in range(12)]
    numbers = iter(range(10))

    def late(model, batch):
        """Its backward takes memory when the next forward has replaced the buffer."""
        value, number = loss(model, batch), next(numbers)
        if number > 1:  # the first of each wave run alone
            value.register_hook(lambda _: stepped[number + 1].wait(20) and None)
        return value

    def each(number, engine, step):
        stepped[number].set()
        stepped[number + (number == 9)].set()

    assert train(machine, Remembers(), loss_function=late, each=each, streams="separate", accumulate=2) == []


def test_a_forward_that_raises_gives_up_nothing_that_is_still_read(machine):
    def breaking(model, batch):
        scores = model(batch[0])
        return torch.nn.functional.cross_entropy(scores, {0: batch[1]}[batch[2]])

    model = mlp(depth=1)
    with machine.on(machine.default):
        with wavelet.Wavelet(model, momentum(model.parameters()), breaking, streams="separate", accumulate=2) as engine:
            for inputs, labels in batches(6, size=6):
                with pytest.raises(KeyError):
                    engine.step((inputs, labels, 1))
                engine.step((inputs, labels, 0))
    assert machine.faults == []


@pytest.mark.parametrize("budget", ["1x", "1.5x"])
def test_no_more_memory_is_reserved_than_a_budget_allows(machine, budget):
    """Memory that one wave frees is there for the other, as both are on one stream."""
    data, plans = batches(10, size=200), []
    model = mlp(depth=4)
    before = machine.reserved
    assert train(machine, model, data=data, budget=budget, each=lambda n, e, step: plans.append(e.plan)) == []
    assert plans[-1].waves == 2 and plans[-1].one_wave_step_bytes > 500_000
    assert before < machine.reserved <= plans[-1].budget_bytes


def test_separate_streams_reserve_memory_each_so_a_budget_is_refused(machine):
    reserved = {}
    for streams in ("shared", "separate"):
        machine.memory.clear()
        train(machine, mlp(depth=4), data=batches(8, size=200), streams=streams)
        reserved[streams] = machine.reserved
    assert reserved["separate"] > 1.2 * reserved["shared"]
    with pytest.raises(ValueError, match="a budget cannot be kept with streams='separate'"):
        train(machine, mlp(depth=1), streams="separate", budget="1x")


def test_an_allocator_that_counts_nothing_is_refused_under_a_budget(machine):
    machine.cuda.memory_allocated = lambda device=None: 0
    with pytest.raises(ValueError, match="does not say how much memory is in use"):
        train(machine, mlp(depth=1), budget="1x")


def test_what_happened_is_timed_by_the_device(machine):
    """The host only launches: by its clock a backward would take no time, and two waves would always pay."""
    model = mlp(depth=1)
    with machine.on(machine.default):
        with wavelet.Wavelet(model, momentum(model.parameters()), loss, budget="2x") as engine:
            for number, batch in enumerate(batches(10, size=6)):
                if number == 6:
                    engine.drain()
                    events = engine.runtime.memory.record()
                engine.step(batch)
            engine.drain()
            engine.runtime.memory.stop_recording()
    assert len(events) > 20
    assert all(event.seconds * 1000 == pytest.approx(round(event.seconds * 1000)) for event in events), "in launches"
    assert events[-1].seconds > 0.1


def test_the_plan_counts_what_cublas_keeps_for_each_thread(machine, monkeypatch):
    resting = []
    for config in ("", ":16:8"):
        monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", config)
        train(machine, mlp(depth=1), budget="1x", each=lambda n, e, step: resting.append(e.plan))
    assert resting[9].resting_bytes - resting[-1].resting_bytes == 3 * (2**25 - 2**17), "two waves and the caller"


def test_choosing_the_number_of_waves_leaves_no_memory_behind(machine, monkeypatch):
    left = []
    monkeypatch.setattr("wavelet.engine.autotune.SECONDS_TO_COMPARE", 0.01)
    monkeypatch.setattr("wavelet.engine.autotune.ROUNDS", 1)
    monkeypatch.setattr("wavelet.engine.autotune.make_device", lambda device, waves: Cuda(device, waves, "auto"))
    machine.cuda.empty_cache = lambda: left.append(machine.memory["all"].allocated)
    model = mlp(depth=1)
    with machine.on(machine.default):
        optimizer = momentum(model.parameters())
        before = machine.memory["all"].allocated
        with wavelet.Wavelet(model, optimizer, loss, waves="auto") as engine:
            engine.step(batches(1)[0])
    assert len(left) == 1 and left[0] - before < 2000, "the copies are gone when the allocator gives its cache back"


def test_a_gpu_that_has_failed_does_not_hide_what_went_wrong(machine):
    def failing(*_):
        raise RuntimeError("CUDA error: every call fails from now on")

    class Breaks(torch.autograd.Function):
        @staticmethod
        def forward(context, value):
            return value.clone()

        @staticmethod
        def backward(context, gradient):
            machine.cuda.Event = failing
            for stream in machine.streams:
                stream.synchronize = failing
            raise ArithmeticError("this is what went wrong")

    def breaks(model, batch):
        is_checked = not all(module.training for module in model.modules())  # as BatchNorm shows
        return loss(model, batch) if is_checked else Breaks.apply(loss(model, batch))

    model = mlp(depth=1)
    with machine.on(machine.default):
        engine = wavelet.Wavelet(model, momentum(model.parameters()), breaks)
        with pytest.raises(ArithmeticError, match="this is what went wrong"):
            for batch in batches(4):
                engine.step(batch)
    with torch.no_grad():
        model(batches(1)[0][0])  # the user's model is the user's again


def test_buffers_are_copied_together(machine):
    """Those of each type; BatchNorm has two, and a kernel for each buffer would cost more than the layer."""
    model = torch.nn.Sequential(*[torch.nn.BatchNorm1d(8) for _ in range(20)])
    copies = []

    def each(number, engine, step):
        engine.runtime._lifecycle.wait_until_idle()
        copies.append(machine.names["aten::_foreach_copy_"])

    data = [(inputs, None) for inputs, _ in batches(6)]
    options = {"update": "neighbour", "resync": None}
    train(machine, model, data=data, loss_function=lambda m, b: m(b[0]).square().mean(), each=each, **options)
    assert copies[5] - copies[4] == 4, "two types, before a forward and after it"


def test_a_drain_and_the_batch_after_it_launch_few_kernels_and_rarely_wait(machine):
    """Eighty parameters: what is small and launched for each of them costs more than a step."""
    layers = 40
    model = torch.nn.Sequential(*[torch.nn.Linear(8, 8) for _ in range(layers)])
    launched = []
    with machine.on(machine.default):
        with wavelet.Wavelet(model, adam(model.parameters()), lambda m, batch: m(batch[0]).square().mean()) as engine:
            for number, batch in enumerate(batches(8, size=6)):
                if number >= 6:
                    engine.drain()
                before = machine.names.copy()
                engine.step(batch)
                engine.runtime._lifecycle.wait_until_idle()
                launched.append(machine.names - before)
            before = machine.names.copy()
            engine.drain()
            drain = machine.names - before
    resume = launched[7] - launched[5]
    for found in (resume, drain):
        assert sum(found.values()) < 40, found
        assert sum(found[name] for name in cuda_stand_in.WAITS_FOR_DEVICE) <= 1, found


@pytest.mark.parametrize("rule", ["neighbour", "predicted"])
def test_the_backwards_of_forced_microbatches_are_ordered_on_their_waves_stream(machine, rule):
    found, overlaps = [], []
    for microbatches in (None, 2):
        torch.manual_seed(3)
        model = mlp(depth=1, dropout=0.0, norm=False)
        options = {"update": rule, "streams": "separate", "microbatches": microbatches}
        assert not train(
            machine,
            model,
            data=batches(6, size=12),
            each=lambda _, engine, __: overlaps.append(engine.schedule.overlap),
            **options,
        )
        found.append(list(model.parameters()))
    assert overlaps == 6 * ["backward"] + 6 * ["exchange"]
    torch.testing.assert_close(*found)
