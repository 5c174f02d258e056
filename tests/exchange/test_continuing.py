"""A run over ranks that is saved and continued is bitwise the same."""

import pytest
import torch

import wavelet
from tests.support import models
from wavelet.exchange import AllReduce

from .ranks import run_all
from .training import sgd, wide

pytestmark = pytest.mark.distributed


def resume(rank, size, compress, update, cut):
    """Weights of an undisturbed run, and of one that was saved after ``cut`` batches and continued."""
    data = models.batches(24, seed=rank)

    def engine():
        model = wide()
        options = {"update": update, "exchange": AllReduce(compress=compress), "accumulate": 2}
        return model, wavelet.Wavelet(model, sgd(model.parameters()), models.loss, **options)

    model, whole = engine()
    with whole:
        for batch in data:
            whole.step(batch)
    undisturbed = models.trained_weights(model)
    _, first = engine()
    with first:
        for batch in data[:cut]:
            first.step(batch)
        state = first.state_dict()
    model, second = engine()
    with second:
        second.load_state_dict(state)
        for batch in data[cut:]:
            second.step(batch)
    return undisturbed, models.trained_weights(model)


def test_a_run_that_is_continued_is_bitwise_the_same(every_nth):
    rules = ("predicted", "synchronous", "neighbour", "delayed")
    cases = every_nth(3, [(compress, update, 9) for compress in (None, "bf16") for update in rules])
    cases += [("bf16", "predicted", 2)]
    for case, ranks in zip(cases, run_all(resume, 2, cases), strict=True):
        for undisturbed, continued in ranks:
            assert all(map(torch.equal, undisturbed, continued, strict=True)), case
