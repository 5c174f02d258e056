"""The schedule says what overlaps under an asynchronous rule, and an option that has no effect gets a warning."""

import pytest
import torch

import wavelet
from tests.exchange import ranks
from tests.support.texts import Text, classify, schedule_as_large, texts

from .test_fast_path import assert_skip, train


def schedule_on_rank(rank, size, has_hook):
    schedule_as_large()
    after_update = (lambda model: None) if has_hook else None
    return train(Text(depth=1), classify, [texts()] * 2, update="neighbour", after_update=after_update)[1][-1]


@pytest.mark.distributed
def test_an_update_with_a_hook_is_said_to_wait():
    (with_hook, _), (without, _) = ranks.run_all(schedule_on_rank, 2, [(True,), (False,)])
    assert_skip([with_hook, without])
    assert "update waits for that batch because it runs a hook" in with_hook.reason
    assert "exchanges and updates" in without.reason
    assert "a second wave: on" in without.explain()


def test_waves_that_take_turns_are_no_second_wave(large_models):
    _, schedules, _ = train(Text(depth=1), classify, [texts()], update="neighbour", microbatches=1, skip=True)
    assert_skip(schedules)
    (entry,) = (entry for entry in schedules[0].optimizations if entry.name == "a second wave")
    assert not entry.is_on
    assert "the waves take turns" in entry.cause


def test_a_second_wave_within_a_batch_is_told_apart_from_the_waves_of_the_rule(large_models):
    _, (schedule,), _ = train(Text(depth=1), classify, [texts()], update="neighbour", microbatches=4)
    assert "a second wave: on" in schedule.explain()
    assert "a second wave runs only within each batch" in schedule.reason


@pytest.mark.parametrize(("options", "cause"), [({"budget": "1GiB"}, "with a budget"), ({}, "too small")])
def test_each_ignored_option_gets_one_warning(options, cause):
    switches = ["channels_last", "fast_attention", "fast_convolutions", "fast_dropout", "fast_products", "skip"]
    with pytest.warns(wavelet.OptionWarning) as caught:
        train(Text(depth=1), classify, [texts()] * 3, update="neighbour", **options, **dict.fromkeys(switches, True))
    messages = [str(warning.message) for warning in caught if warning.category is wavelet.OptionWarning]
    assert [message.partition("=True has no effect")[0] for message in messages] == switches
    assert all(cause in message for message in messages)


@pytest.mark.filterwarnings("error::wavelet.OptionWarning")
def test_an_option_that_only_waits_for_the_first_batches_gets_no_warning(large_models):
    model = Text(depth=1)
    model.table = torch.zeros(())
    _, schedules, _ = train(model, classify, [texts()] * 5, update="neighbour", skip=True)
    assert schedules[0].overlap == "backward"
    assert_skip(schedules[4:])
