"""Microbatches over FSDP2, against one process on the joined batches."""

import copy
import warnings
from contextlib import nullcontext

import pytest
import torch
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import wavelet
from tests.exchange.ranks import run, run_all
from tests.support.models import assert_same
from tests.support.texts import Text, assert_close, joined, next_token, schedule_as_large, texts

pytestmark = pytest.mark.distributed
STEPS = 4


def batch_of(rank, step, how=""):
    if how == "cast":  # unchecked microbatches count by their samples
        return texts(10 * step + rank, 12, padding="none")
    batch = texts(10 * step + rank, 1 if (how, rank, step) == ("odd batch", 1, 2) else 24 + 3 * rank)
    if (how, rank, step) == ("no targets", 1, 2):
        batch["labels"].fill_(-100)
    return batch


def model_for(how):
    model = Text(dropout=0.2 * (how == "dropout"), reentrant=False if how == "checkpointed" else None)
    return model


def sharded(how):
    schedule_as_large()
    model = model_for(how)
    for each in (*model.layers, model):
        fully_shard(each, mp_policy=MixedPrecisionPolicy(param_dtype=torch.float32 if how == "cast" else None))
    return model


def train(rank, size, how):
    model = sharded(how)
    if how == "cast":
        warnings.filterwarnings("ignore", "microbatches=3 was asked for", wavelet.ScheduleWarning)
    count = {"given": 2 + rank, "checkpointed": 2, "cast": 3, "whole": None}.get(how, 4)
    options = {"microbatches": count}
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.3), next_token, **options) as engine:
        for step in range(STEPS):
            with torch.no_grad():  # an evaluation in between goes through FSDP as usual
                next_token(model, texts())
            with torch.profiler.profile() if step == STEPS - 1 else nullcontext() as profile:
                engine.step(batch_of(rank, step, how))
    names = [each.name for each in profile.events() if each.name.startswith("c10d::")]
    traffic = [sum(kind in name for name in names) for kind in ("allgather", "reduce_scatter")]
    return [each.full_tensor().detach() for each in model.parameters()], engine.schedule.trimmed, traffic


def test_ranks_train_as_one_process_and_weights_travel_once():
    """There are three groups of weights. A whole batch gathers the two layers again for its backward."""
    once = True, [3, 3]
    cases = {"four": once, "given": once, "odd batch": once, "checkpointed": once, "no targets": once}
    cases |= {"whole": (False, [5, 3]), "cast": (False, [3, 9])}
    for how, ranks in zip(cases, run_all(train, 2, [(each,) for each in cases]), strict=True):
        plain = model_for(how)
        optimizer = torch.optim.SGD(plain.parameters(), lr=0.3)
        for step in range(STEPS):
            next_token(plain, joined([batch_of(rank, step, how) for rank in range(2)])).backward()
            optimizer.step()
            optimizer.zero_grad()
        for weights, *found in ranks:
            assert tuple(found) == cases[how], how
            assert_close(weights, list(plain.parameters()), 1e-6)


def resume(rank, size):
    found, state = [], None
    for first in (0, 3):
        model = sharded("dropout")
        with wavelet.Wavelet(
            model, torch.optim.AdamW(model.parameters()), next_token, accumulate=2, microbatches=2
        ) as engine:
            if first:
                engine.load_state_dict(state)
            for step in range(first, 6):
                state = copy.deepcopy(engine.state_dict()) if step == 3 else state
                engine.step(batch_of(rank, step))
        assert engine.schedule.trimmed
        found.append([each.full_tensor().detach() for each in model.parameters()])
    return found


def test_a_resumed_run_has_the_same_bits():
    for whole, resumed in run(resume, 2):
        assert_same(whole, resumed)
