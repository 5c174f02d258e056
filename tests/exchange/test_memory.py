"""Memory budgets hold on several ranks, because the plan includes the exchange's memory."""

import functools
import gc
import warnings
import weakref

import pytest
import torch
from torch import nn

import wavelet
from tests.support import models
from tests.support.held_memory import _peak_of
from wavelet.devices import tensors_in
from wavelet.exchange import BMUF, AllReduce, Alone, DreamDDP

from .ranks import run

pytestmark = pytest.mark.distributed


def wide():
    """Gradients of 2.3 MiB, far more than activations: the exchange is most of what is held."""
    torch.manual_seed(0)
    layers = [nn.Linear(8, 256), *(part for _ in range(9) for part in (nn.ReLU(), nn.Linear(256, 256)))]
    return nn.Sequential(*layers, nn.ReLU(), nn.Linear(256, 4))


def storages():
    """Of all tensors that Python can see, by their addresses: a weak reference to each, and its bytes."""
    gc.collect()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        tensors = [thing for thing in gc.get_objects() if isinstance(thing, torch.Tensor)]
    tensors += [tensor.grad for tensor in tensors if tensor.is_leaf and tensor.grad is not None]
    return {s.data_ptr(): (weakref.ref(s), s.nbytes()) for s in (tensor.untyped_storage() for tensor in tensors)}


def bytes_of(found):
    return sum(size for _, size in found.values())


def measure(rank, size, cases):
    """For each case: promised and measured bytes, at rest and in all, and what was planned for the exchange."""
    return [_measure(rank, *case) for case in cases]


def _measure(rank, update, kind, arguments):
    before = bytes_of(storages())
    model = wide()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    data = models.batches(18, seed=rank)
    before += sum(part.nbytes for batch in data for part in batch)
    engine = wavelet.Wavelet(model, optimizer, models.loss, update=update, budget="1.5x", exchange=kind(**arguments))

    def train(batches):
        for batch in batches:
            engine.step(batch)
        engine.drain()

    with engine:
        train(data[:12])
        at_rest = storages()
        held = bytes_of(at_rest) - before
        own = {each.untyped_storage().data_ptr() for each in tensors_in(engine.runtime.live_state())}
        # What was there before and is replaced meanwhile would count twice.
        replaced = [g for kept in engine.runtime.live_state()["kept"].get("window", []) for g in kept]
        twice = sum(tensor.nbytes for tensor in replaced if tensor is not None)
        del replaced
        peak = _peak_of(functools.partial(train, data[12:]))
        # Gloo lets go of a bucket some time after the drain. One that it still had above would count twice as well.
        twice += sum(size for address, (alive, size) in at_rest.items() if address not in own and alive() is None)
        plan = engine.plan
    return {
        "promised_at_rest": plan.resting_bytes,
        "at_rest": held,
        "promised": plan.resting_bytes + plan.peak_step_bytes,
        "in_all": held - twice + peak,
        "exchange": plan.profile.exchange_bytes,
    }


CASES = [
    ("predicted", AllReduce, {}),
    ("neighbour", AllReduce, {}),
    ("synchronous", AllReduce, {"compress": "bf16"}),
    ("delayed", AllReduce, {"compress": "fp16"}),
    ("neighbour", BMUF, {"period": 2, "nesterov": True}),
    ("neighbour", DreamDDP, {"period": 3}),
]


def test_two_ranks_hold_no_more_than_was_promised(every_nth):
    pytest.importorskip("memray")
    cases = every_nth(2, CASES)
    for case, found in zip(cases, run(measure, 2, cases)[0], strict=True):
        assert found["at_rest"] <= found["promised_at_rest"], case
        assert found["in_all"] <= found["promised"], case
        assert found["in_all"] > found["promised"] / 3, "or nothing was measured"
        if case[2].get("compress") in ("bf16", "fp16") or case[1] is BMUF:
            alone = found["promised_at_rest"] - found["exchange"]
            assert found["at_rest"] > alone, "the errors that are fed back, or W and Δ, are held"


def run_with_a_plan(rank, size):
    """What an engine of several ranks says to plans."""

    def make(**options):
        model = models.conv()
        return wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.05), models.loss, **options)

    plans, said = {}, {}
    for name, exchange in (("alone", Alone()), ("ranks", AllReduce()), ("bf16", AllReduce(compress="bf16"))):
        with make(budget="1.5x", exchange=exchange) as engine:
            for batch in models.batches(8, seed=rank, image=True):
                engine.step(batch)
        plans[name] = engine.plan
    for name, compress in (("alone", None), ("ranks", None), ("ranks", "bf16"), ("bf16", "bf16"), ("bf16", None)):
        try:
            engine = make(plan=plans[name], exchange=AllReduce(compress=compress))
        except ValueError as error:
            said[name, compress] = str(error)
        else:
            engine.close()
    return said


def test_a_plan_that_does_not_count_the_exchange_is_refused():
    for said in run(run_with_a_plan, 2):
        assert set(said) == {("alone", None), ("ranks", "bf16")}
        for text in said.values():
            assert "does not count what the exchange of these ranks holds: give budget=" in text
