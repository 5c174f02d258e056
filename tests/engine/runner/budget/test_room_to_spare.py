"""A batch that fits its budget runs as it would without one."""

import io

import pytest
import torch

import wavelet
from tests.docs.test_together import JOBS, loss
from tests.support.models import assert_same
from tests.support.texts import Text, assert_plain, gradients, next_token, texts

from .test_choices import MIB, peak  # noqa: F401


@pytest.mark.parametrize("job", JOBS)
def test_an_ample_budget_changes_neither_the_schedule_nor_a_bit(job):
    def train(**options):
        make_model, make_batch = JOBS[job]
        model = make_model()
        with wavelet.Wavelet(model, None, loss, **options) as engine:
            for seed in range(3):
                torch.manual_seed(seed)
                engine.backward(make_batch())
                found = gradients(model)
        schedule = engine.schedule
        return (schedule.actions, schedule.saved, schedule.optimizations), found

    (free, wanted), (bounded, found) = train(), train(budget="4GiB")
    assert bounded == free
    assert_same(found, wanted)


def test_a_batch_that_only_just_fits_is_not_split(peak):  # noqa: F811
    model = Text(width=64)
    with pytest.MonkeyPatch.context() as patch, wavelet.Wavelet(model, None, next_token, budget=4 * MIB) as engine:
        patch.setattr("wavelet.batch.cost.MIN_WORK", 1.5e6)
        engine.backward(texts(0, 8, longest=60))
        assert engine.schedule.microbatches == 1
        engine.backward(texts(0, 80, longest=60))
        assert engine.schedule.microbatches > 1
    assert peak() <= 4 * MIB


def test_small_and_large_batches_take_turns_within_the_budget_and_resume(peak):  # noqa: F811
    def engine_for(model):
        return wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), 0.1), next_token, budget=32 * MIB)

    batches = [texts(seed, size, longest=100) for seed, size in enumerate([6, 160, 6, 160, 6])]
    model, resumed, stored, are_bounded = Text(width=64), Text(width=64), io.BytesIO(), []
    with engine_for(model) as engine:
        for index, batch in enumerate(batches):
            if index == 2:
                torch.save([model.state_dict(), engine.state_dict()], stored)
            engine.step(batch)
            are_bounded.append("no room for the replay" in engine.schedule.explain())
    assert are_bounded == [False, True, False, True, False]
    assert peak() <= 32 * MIB

    weights, state = torch.load(io.BytesIO(stored.getvalue()))
    resumed.load_state_dict(weights)
    with engine_for(resumed) as engine:
        engine.load_state_dict(state)
        for batch in batches[2:]:
            engine.step(batch)
    assert_same(list(resumed.parameters()), list(model.parameters()))


def test_a_longer_path_through_the_model_ends_the_room_to_spare(peak):  # noqa: F811
    repeats = [1]

    def repeated(model, batch):
        return sum(next_token(model, batch) for _ in range(repeats[0]))

    model, batch = Text(width=64), texts(0, 16, longest=60)
    with wavelet.Wavelet(model, None, repeated, budget=40 * MIB) as engine:
        assert_plain(engine, model, repeated, batch, path="whole skipping")
        assert "no room for the replay" not in engine.schedule.explain()
        repeats[0] = 16
        engine.backward(batch)
        assert "no room for the replay" in engine.schedule.explain()
    assert peak() <= 40 * MIB
