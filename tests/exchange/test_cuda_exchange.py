"""Tests the exchange on two emulated GPUs, with a transport that behaves like NCCL.

NCCL's collectives are launches on a stream of the communicator's own: they start after what the current stream had
launched, the host goes on at once, and ``wait`` lets the current stream wait for them. What is summed travels by gloo,
so the numbers are those of two ranks.
"""

import contextlib
import types

import pytest
import torch
import torch.distributed as dist

import wavelet
from tests.devices import cuda_stand_in
from tests.devices.cuda_stand_in import Event, Stream
from tests.support import models, oracle
from wavelet.exchange import BMUF, AllReduce, DreamDDP, LocalSGD, buckets, partial_sync
from wavelet.exchange.transport import ranks as transport
from wavelet.optimizers import optimizer_copy as optimizer_module

from .ranks import run

pytestmark = pytest.mark.distributed

RULES = ("predicted", "synchronous", "neighbour", "delayed")


def on_host(tensor):
    """In these tests headers alone are of this type, and stay on the host."""
    return tensor.dtype == torch.float64


class Future:
    """Of a collective, or of what follows one: done for the host at once, for a stream only after `wait`."""

    def __init__(self, machine, event, finish, value):
        self._machine, self._event, self._finish, self._value = machine, event, finish, value

    def done(self):
        return True

    def wait(self):
        self._machine.current.wait_event(self._event)
        self._finish()
        return self._value

    def value(self):
        return self._value

    def add_done_callback(self, callback):
        callback(self)

    def then(self, callback):
        """``callback`` launches on a stream of its own, as torch lets it."""
        with self._machine.on(Stream(self._machine)):
            self.wait()
            value, event = callback(self), Event(self._machine)
            event.record(self._machine.current)
        return Future(self._machine, event, self._finish, value)


class Work:
    def __init__(self, machine, tensor, event, real):
        self._machine, self._tensor, self._event, self._real = machine, tensor, event, real

    def wait(self):
        self._machine.current.wait_event(self._event)
        self._real.wait()

    def get_future(self):
        return Future(self._machine, self._event, self._real.wait, [self._tensor])


class Communicator:
    """One order of collectives, on one stream."""

    def __init__(self, machine):
        self.machine, self.stream = machine, Stream(machine)
        self.sizes = []  # of what was summed, in that order
        self.by = []  # the stream that each followed

    def all_reduce(self, tensor, group=None, async_op=False):
        real = dist.all_reduce(tensor, group=group, async_op=True)
        if on_host(tensor):
            return real
        assert async_op, "the host must not wait for a GPU"
        self.by.append(self.machine.current)
        self.sizes.append(tensor.numel())
        self.stream.wait_stream(self.machine.current)
        with self.machine.on(self.stream):
            storage = tensor.untyped_storage()
            self.machine.launch("nccl::all_reduce", [storage], [storage], [])
            event = Event(self.machine)
            event.record(self.stream)
        return Work(self.machine, tensor, event, real)


class Distributed:
    def __init__(self, communicator):
        self.all_reduce = communicator.all_reduce

    def __getattr__(self, name):
        return getattr(dist, name)


@contextlib.contextmanager
def gpu():
    """Inside, this process has a GPU that is none, and NCCL."""
    import wavelet.exchange.transport.channel

    with pytest.MonkeyPatch.context() as patch:
        machine = cuda_stand_in.install(patch)
        communicator = Communicator(machine)
        patch.setattr(wavelet.exchange.transport.channel, "dist", Distributed(communicator))
        patch.setattr(torch.Tensor, "is_cpu", property(on_host))
        with machine.on(machine.default):
            yield machine, communicator


@pytest.fixture(autouse=True)
def _oracle_predicts_like_a_gpu(monkeypatch):
    monkeypatch.setattr(optimizer_module, "FUSED_ON_CPU", ())


def net():
    return models.mlp(dropout=0.0, norm=False)


def adam(parameters):
    return torch.optim.Adam(parameters, lr=0.01)


def data(rank, count=11):
    return models.batches(count, seed=100 + rank)


def train(rank, size, cases, on_gpu=True):
    """For each case the weights, what was not ordered, and the order of the collectives on this rank."""
    return [_train(rank, on_gpu, **case) for case in cases]


def _train(
    rank,
    on_gpu,
    *,
    kind=AllReduce,
    exchange=None,
    counts=(11, 11),
    scale=None,
    states=False,
    streams="separate",
    **options,
):
    """``scale``: of fp16 losses, with gradients that are infinite on rank 1 now and then. ``states``: taken midway."""
    if scale:
        options["grad_scaler"] = torch.amp.GradScaler("cpu", init_scale=scale)
    numbers = iter(range(100))

    def loss(model, batch):
        spoilt = scale and rank == 1 and next(numbers) in (3, 4, 7)
        return models.loss(model, batch) * (float("inf") if spoilt else 1.0)

    model = net()
    with gpu() if on_gpu else contextlib.nullcontext((None, None)) as (machine, communicator):
        if not on_gpu:
            torch.set_num_threads(options["waves"])  # one a wave, as on the stand-in
        buckets.LEAST_BYTES = partial_sync.LEAST_BYTES = 256
        optimizer_module.FUSED_ON_CPU = ()  # a GPU predicts as it updates
        choice = kind(**({"bucket_mb": 0.0005} if kind is AllReduce else {}), **(exchange or {}))
        optimizer = adam(model.parameters())
        with wavelet.Wavelet(model, optimizer, loss, exchange=choice, streams=streams, **options) as engine:
            for number, batch in enumerate(data(rank, counts[rank])):
                if states and number in (4, 5):
                    engine.state_dict()
                engine.step(batch)
        weights = models.trained_weights(model)
    if not on_gpu:
        return types.SimpleNamespace(weights=weights)
    faults, launching = sorted(set(machine.faults)), len(set(communicator.by))
    return types.SimpleNamespace(weights=weights, faults=faults, order=communicator.sizes, launching=launching)


def check(cases):
    """On the stand-in all is ordered, ranks agree in the order, and results are bitwise those of the CPU device."""
    on_cpu, _ = run(train, 2, cases, False)
    for mine, right in zip(ordered(cases), on_cpu, strict=True):
        models.assert_same(mine.weights, right.weights)


def ordered(cases):
    """What the stand-in gives, once that is in order and the same on both ranks."""
    first, second = run(train, 2, cases)
    for case, mine, theirs in zip(cases, first, second, strict=True):
        assert mine.faults == theirs.faults == [], case
        assert mine.order == theirs.order and len(mine.order) > 10, case
        models.assert_same(mine.weights, theirs.weights)
    return first


def test_all_that_an_exchange_touches_is_ordered_and_the_result_is_the_oracles(every_nth):
    cases = [
        {"update": rule, "waves": waves, "accumulate": accumulate, "streams": streams, "resync": None}
        for number, rule in enumerate(RULES)
        for waves, accumulate, streams in [(2, 1, "separate"), (1 + number // 2, 1, "shared")]
    ]
    cases = every_nth(3, cases)
    found = ordered(cases)
    torch.set_num_threads(1)
    for case, mine in zip(cases, found, strict=True):
        options = {name: case[name] for name in ("waves", "accumulate")}
        options["bucket_bytes"] = sum(parameter.nbytes for parameter in net().parameters()) // 8
        right = oracle.train_ranks(net(), adam, models.loss, [data(0), data(1)], rule=case["update"], **options)
        models.assert_same(mine.weights, right)
        if case["update"] not in oracle.WHOLE_ROUNDS:
            wanted = case["waves"] if case["streams"] == "separate" else 1
            assert mine.launching == wanted, f"the buckets of each wave follow its own stream: {case}"


def test_options_and_uneven_data_are_ordered_too():
    options = [
        {"scale": 16.0, "exchange": {"compress": "fp16"}},
        {"exchange": {"compress": "bf16"}, "accumulate": 2, "states": True},
        {"counts": (11, 6), "exchange": {"check_every": 1}},
        {"scale": 16.0, "counts": (5, 11), "accumulate": 2},
        {"clip_grad_norm": 0.1, "states": True},
    ]
    check([{"update": RULES[place % 4], "waves": 2, **more} for place, more in enumerate(options)])


def test_strategies_are_ordered_too(every_nth):
    dream = {"period": 3, "measure": False, "fill": True}
    cases = [
        {"kind": kind, "exchange": exchange, "update": rule, "waves": waves}
        for kind, exchange, rule, waves in [
            (LocalSGD, {"period": 2}, "neighbour", 1),
            (LocalSGD, {"period": 2}, "neighbour", 2),
            (LocalSGD, {"period": 2, "warmup": 3, "weights": "samples"}, "synchronous", 2),
            (BMUF, {"period": 2, "nesterov": True}, "delayed", 2),
            (DreamDDP, dream, "neighbour", 2),
            (DreamDDP, dream, "synchronous", 2),
        ]
    ]
    check([*every_nth(3, cases), {**cases[1], "counts": (5, 11)}, {**cases[4], "counts": (11, 4)}])


def between_steps(rank, size, cases):
    """For each case: whether all collectives were launched when a call returned, and whether its stream follows."""
    found = []
    for ordering, update, exchange in cases:
        model, launched, follows = net(), [], []
        with gpu() as (machine, communicator), pytest.MonkeyPatch.context() as patch:
            patch.setattr(transport, "ordering_of", lambda backend, ordering=ordering: ordering)
            options = {"update": update, "exchange": exchange, "streams": "separate"}
            is_serialized = ordering == "execution" and update != "synchronous"
            with (
                pytest.warns(wavelet.ScheduleWarning, match="ORDER_IMPLICIT=1")
                if is_serialized
                else contextlib.nullcontext()
            ):
                engine = wavelet.Wavelet(model, adam(model.parameters()), models.loss, **options)
            with engine:
                for batch in data(rank, 5):
                    step = engine.step(batch)
                    count, is_done = len(communicator.sizes), step.done
                    step.wait()
                    launched.append(is_done and count == len(communicator.sizes))
                    follows.append(communicator.stream.clock <= machine.default.clock)
            assert ("one after the other" in str(engine.schedule)) == is_serialized
            assert count and not machine.faults
            assert communicator.stream.clock <= machine.default.clock | machine.done
        found.append((all(launched), all(follows)))
    return found


def test_a_collective_of_the_user_comes_after_those_of_the_last_call():
    dream = "DreamDDP(period=2, measure=False)"
    cases = [
        *(("execution", rule, None) for rule in RULES),
        ("execution", "synchronous", dream),
        ("execution", "neighbour", dream),
        ("execution", "predicted", "LocalSGD(period=2)"),
    ]
    for *found, launch_only in run(between_steps, 2, [*cases, ("launch", "neighbour", None)]):
        assert found == [(True, True)] * len(cases)
        assert launch_only == (True, False)


@pytest.mark.parametrize(
    ("backend", "implicit", "version", "wanted"),
    [
        ("gloo", "0", (2, 26, 2), "none"),
        ("nccl", "0", (2, 26, 2), "execution"),
        ("nccl", "1", (2, 25, 1), "execution"),
        ("nccl", "1", (2, 26, 2), "launch"),
        ("xccl", "1", (2, 26, 2), "execution"),
    ],
)
def test_which_backends_need_one_order(monkeypatch, backend, implicit, version, wanted):
    monkeypatch.setenv("NCCL_LAUNCH_ORDER_IMPLICIT", implicit)
    monkeypatch.setattr(torch.cuda.nccl, "version", lambda: version)
    assert transport.ordering_of(backend) == wanted


def train_without_waiting(rank, size):
    """With nothing that lets an update's stream wait for the sums."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("wavelet.exchange.transport.channel.Flight.order", lambda self: None)
        return _train(rank, True, update="neighbour", waves=2).faults


def test_an_update_that_does_not_wait_for_the_sums_is_found():
    for faults in run(train_without_waiting, 2):
        assert any("still touches" in fault for fault in faults)


def train_without_holding(rank, size):
    """With nothing that holds what is under way, where the wave's stream does not wait either."""
    with gpu() as (machine, communicator):
        wave, other = Stream(machine), Stream(machine)
        with machine.on(wave):
            for _ in range(50):  # gloo's thread may hold the memory a while, so that it is not given again at once
                communicator.all_reduce(torch.ones(3) * 2, async_op=True)._real.wait()
                torch.ones(3)
        with machine.on(other):
            torch.ones(3)
        return machine.faults


def test_memory_that_is_given_up_while_it_is_summed_is_found():
    for faults in run(train_without_holding, 2):
        assert faults and all("takes memory that" in fault for fault in faults)
