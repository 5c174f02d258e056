"""Each optimization that is off gives its own cause, and a refusal ends with its cause."""

import copy
import pickle
import warnings
from unittest import mock

import pytest
import torch
from torch import nn

import wavelet
from tests.exchange import ranks
from tests.optimizations.kernels.convolutional.networks import WITH_KERNELS, Network, classify, images
from tests.support.texts import WORDS, Text, assert_close, gradients, logits, next_token, schedule_as_large, texts
from wavelet.batch import cost
from wavelet.decisions.refusal import Code
from wavelet.engine.runner.choosing import remedies
from wavelet.optimizations.skipping import verdict


def listed(model, loss, batch, steps=1, **options):
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for _ in range(steps):
            engine.backward(batch)
    return {entry.name: entry for entry in engine.schedule.optimizations}


def test_batch_norm_is_not_the_cause_of_the_kernels():
    model = Network()
    model.first.weight.register_hook(lambda gradient: gradient)
    entries = listed(model, classify, images())
    assert "gradient hook" in entries["fast convolutions"].cause
    assert "Remove the hook" in entries["fast convolutions"].remedy

    entries = listed(Network(), classify, images(), fast_convolutions=False)
    assert "BatchNorm" in entries["microbatches"].cause
    assert entries["channels-last"].is_on
    assert entries["fast convolutions"].remedy == "Pass fast_convolutions=True."


def test_a_network_without_the_layers_says_so():
    model = nn.Sequential(nn.Conv1d(3, 32, 3), nn.BatchNorm1d(32), nn.Conv1d(32, 32, 3))
    entries = listed(model, lambda model, batch: model(batch).square().mean(), torch.randn(4, 3, 9))
    assert "fewer than two Conv2d layers" in entries["channels-last"].cause
    assert "skipping" not in entries


def test_small_layers_say_so_in_every_batch():
    for steps in (1, 2, 5):
        with mock.patch.object(cost, "MIN_WORK", 1.5e6):
            entries = listed(Network(), classify, images(), steps)
        assert "too small" in entries["channels-last"].cause
        assert "larger batches" in entries["channels-last"].remedy


def test_the_remedy_for_the_kernels_names_the_layout_that_they_need():
    for options in {}, {"fast_convolutions": True}:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", wavelet.OptionWarning)
            entries = listed(Network(), classify, images(), channels_last=False, **options)
        assert entries["fast convolutions"].remedy == "Pass channels_last=True."


def test_float64_is_not_told_to_take_larger_batches():
    batch = {name: field.double() if field.is_floating_point() else field for name, field in images().items()}
    for steps in 1, 3:
        entry = listed(Network().double(), classify, batch, steps)["channels-last"]
        assert ("float32" in entry.cause, entry.remedy) == (True, "")


def test_a_loss_that_reads_the_padding_keeps_the_other_optimizations():
    def unmasked(model, batch):
        return model(batch["ids"], batch["attention_mask"]).square().mean()

    entries = listed(Text(dropout=0.1), unmasked, texts(), steps=2)
    assert "mask" in entries["skipping"].remedy
    assert entries["chunked loss"].cause == entries["skipping"].cause
    assert not entries["trimming"].is_on
    assert entries["microbatches"].is_on
    assert entries["fast dropout"].is_on


def test_a_shared_remedy_is_printed_once():
    def unmasked(model, batch):
        return model(batch["ids"], batch["attention_mask"]).square().mean()

    with wavelet.Wavelet(Text(), None, unmasked) as engine:
        engine.backward(texts())
    entries = {entry.name: entry for entry in engine.schedule.optimizations}
    skipping, lines = entries["skipping"], engine.schedule.explain().splitlines()
    assert entries["chunked loss"].remedy == skipping.remedy
    assert str(skipping) in lines
    assert f"chunked loss: off, because {skipping.cause}." in lines


def test_the_plain_loop_names_the_options():
    entries = listed(Text(), next_token, texts(), waves=1)
    assert not any(entry.is_on for entry in entries.values())
    assert entries["skipping"].remedy == "Pass skip=True."
    assert entries["microbatches"].remedy == "Pass microbatches='auto'."
    assert "waves=2" in entries["a second wave"].remedy


def test_the_batches_of_an_update_say_whether_they_overlap():
    for budget, is_on in (None, True), ("1GiB", False):
        with wavelet.Wavelet(Text(), None, next_token, microbatches=1, budget=budget) as engine:
            for _ in range(2):
                engine.backward_many([texts(seed) for seed in range(3)])
        (entry,) = (entry for entry in engine.schedule.optimizations if entry.name == "overlapping batches")
        assert (entry.is_on, "budget" in entry.cause) == (is_on, not is_on)
        assert pickle.loads(pickle.dumps(engine.schedule)).explain() == engine.schedule.explain()


@pytest.mark.parametrize(
    ("model", "loss", "batch", "option", "cause"),
    [
        (Text, next_token, texts, "fast_convolutions", "no layer"),
        (Network, classify, images, "skip", "no tokens"),
        (
            lambda: nn.Sequential(Text(), nn.BatchNorm1d(WORDS)),
            lambda model, batch: model[1](logits(model[0], batch).mT)[..., 0].square().mean(),
            texts,
            "skip",
            "BatchNorm",
        ),
    ],
)
def test_an_option_that_cannot_be_honoured_warns_once(model, loss, batch, option, cause):
    with pytest.warns(wavelet.OptionWarning, match=f"{option}=True has no effect, because .*{cause}") as caught:
        listed(model(), loss, batch(), steps=3, **{option: True})
    assert len(caught) == 1


def test_whole_batches_name_what_keeps_them_from_skipping():
    model = Text()
    model.layers[0].register_full_backward_hook(lambda *_: None)
    with pytest.warns(wavelet.OptionWarning, match="skip=True has no effect, because .*hook"):
        listed(model, next_token, texts(), microbatches=1, skip=True)


def test_an_option_that_runs_or_lacks_only_data_does_not_warn():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert listed(Network(), classify, images(), fast_convolutions=True)["fast convolutions"].is_on
        assert not listed(Text(), next_token, texts(padding="none"), skip=True)["skipping"].is_on


def test_each_cause_has_a_remedy_unless_nothing_is_lost():
    harmless = {Code.NOT_WANTED, Code.NOT_FASTER, Code.SLOWER_ON_GPU, Code.TOO_LITTLE_TO_SKIP, Code.MORE_MEMORY}
    passing = {Code.DIFFERENT_PREFIXES, Code.NEW_PATH, Code.UNRECORDED}
    assert set(Code) - remedies._BY_CODE.keys() == harmless | passing


def test_the_kernels_come_back_after_the_loss_has_stopped_taking_a_gradient(monkeypatch):
    monkeypatch.setattr(verdict, "_BATCHES_BEFORE_RETRY", 2)
    monkeypatch.setattr("wavelet.engine.runner.choosing.choice.next_look", lambda number: number + 2)
    model, have_kernels = Network(), []
    plain = copy.deepcopy(model)

    def penalized(model, batch):
        loss = classify(model, batch)
        if len(have_kernels) in (1, 2, 3, 4, 5):
            (gradient,) = torch.autograd.grad(loss, model.first.weight, create_graph=True)
            loss = loss + gradient.square().sum()
        return loss

    with wavelet.Wavelet(model, None, penalized) as engine:
        for seed in range(16):
            engine.backward(images(seed))
            penalized(plain, images(seed)).backward()
            assert_close(gradients(model), gradients(plain))
            have_kernels.append(engine.schedule.rewritten == WITH_KERNELS)
    assert have_kernels[:6] == [True, False, False, False, False, False]
    assert have_kernels[-1]


def test_a_later_batch_names_what_kept_an_earlier_one_from_a_second_wave():
    for steps in 1, 3:
        assert "too little to do" in listed(Network(), classify, images(), steps)["a second wave"].cause


def causes_on_rank(rank, size):
    from torch.distributed.fsdp import fully_shard

    torch.set_num_threads(2)
    schedule_as_large()
    under_ddp = listed(nn.parallel.DistributedDataParallel(Text()), next_token, texts())
    sharded = listed(fully_shard(Network()), classify, images(), budget="4GiB")
    return under_ddp["a second wave"].cause, sharded["channels-last"].cause


@pytest.mark.distributed
def test_ddp_and_fsdp_with_a_budget_name_themselves():
    for of_second_wave, of_kernels in ranks.run(causes_on_rank, 2):
        assert "DistributedDataParallel takes all microbatches through one backward" in of_second_wave
        assert "under FSDP with a budget" in of_kernels
