"""A budget chooses microbatches and recomputation. The allocator's own count is the reference for memory."""

import copy
import gc
import logging
import random
import re
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import wavelet
from tests.support import models
from tests.support.logs import Log
from tests.support.models import assert_same
from tests.support.texts import Text, assert_close, gradients, joined, next_token, texts
from tests.waves.test_executor import sleeping
from wavelet.budget.footprint import Footprint
from wavelet.devices import allocator
from wavelet.devices.available_memory import available_bytes
from wavelet.tools.report import timeline

MIB = 2**20


@pytest.fixture
def peak():
    """Returns the most that torch has had allocated since the test began."""
    reuse = allocator.MemoryReuse()
    reuse.start()
    if not allocator.pool_in_use():
        pytest.skip("the pool, which counts the bytes, cannot be built here")
    gc.collect()
    allocator.reset_peak()
    before = allocator.pool_stats().allocated
    yield lambda: allocator.pool_stats().peak - before
    reuse.stop()


def residual():
    torch.manual_seed(0)
    blocks = [
        nn.Sequential(nn.Conv2d(16, 16, 3, padding=1), nn.BatchNorm2d(16), nn.Tanh(), nn.Dropout(0.1)) for _ in range(8)
    ]
    return nn.Sequential(nn.Conv2d(1, 16, 1), *blocks, nn.Flatten(), nn.Linear(1024, 4))


def test_the_bound_holds_over_200_batches_with_the_longest_last(peak):
    model, draw, waves = Text(width=64, depth=1), random.Random(0), set()
    sleeping(model.layers[0].attention, 1)
    with wavelet.Wavelet(model, torch.optim.AdamW(model.parameters()), next_token, budget=2 * MIB) as engine:
        for seed, longest in enumerate([*(draw.randint(5, 70) for _ in range(199)), 150]):
            engine.step(texts(seed, 12 if seed == 199 else 6, longest=longest))
            waves.add(engine.schedule.waves)
    assert 2 in waves
    assert peak() <= 2 * MIB
    next_token(model, texts(199, 12, longest=150)).backward()
    assert peak() > 6 * MIB


@pytest.mark.parametrize("size", [16, 160])
def test_any_batch_fits_with_the_same_gradient(peak, size):
    model, batch = Text(width=64), texts(0, size, longest=60, prompts=True)
    with wavelet.Wavelet(model, None, next_token, budget=3 * MIB) as engine:
        engine.backward(batch)
    assert peak() <= 3 * MIB
    found = gradients(model)
    next_token(model, batch).backward()
    assert_close(found, gradients(model))


def test_one_long_text_does_not_cost_the_short_ones_their_second_wave(peak):
    model, sizes = Text(width=64, depth=4), Log()
    batch = joined([texts(0, 24, longest=16), texts(1, 1, longest=190, padding="none")])
    sleeping(model.layers[0].attention, 1)

    def loss(model, batch):
        if not engine.checking:
            sizes.append(batch["ids"].numel())
        return next_token(model, batch)

    with wavelet.Wavelet(model, None, loss, budget=4 * MIB) as engine:
        engine.backward(batch)
    assert 4 * MIB - engine.plan.resting_bytes < 1.2 * engine.plan.one_wave_step_bytes
    assert engine.schedule.waves == 2
    assert sizes[0] == max(sizes)
    assert engine.plan.profile.samples == round(25 / len(sizes))
    assert peak() <= 4 * MIB
    found = gradients(model)
    next_token(model, batch).backward()
    assert_close(found, gradients(model))


def test_the_timeline_draws_each_microbatch_at_its_own_size():
    batch = joined([texts(0, 24, longest=16), texts(1, 1, longest=190, padding="none")])
    with wavelet.Wavelet(Text(width=64, depth=4), None, next_token, budget=4 * MIB) as engine:
        events = engine.runtime.record()
        engine.backward(batch)
        engine.runtime.stop_recording()
    profile = engine.plan.profile
    spans = timeline.measured_spans(events, num_waves=2, num_blocks=profile.num_blocks)
    curves = timeline.memory_curve(spans, profile, 2)
    moments = sorted(moment for curve in curves for moment, _ in curve)
    tick, tock = (timeline.level_at(curve, moments) for curve in curves)
    assert max(tock) < 0.7 * max(tick)
    assert max(map(sum, zip(tick, tock, strict=True))) <= engine.plan.peak_step_bytes


def test_the_bound_from_one_unpadded_text_holds_for_several_padded_ones():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 72, "intermediate_size": 192, "num_attention_heads": 9, "num_key_value_heads": 3}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, num_hidden_layers=4, **sizes))

    def loss(model, batch):
        return model(batch["ids"], batch["attention_mask"], labels=batch["labels"], use_cache=False).loss

    def profile(batch):
        with wavelet.Wavelet(model, None, loss, budget="1x", microbatches=1) as engine:
            engine.backward(batch)
        return engine.plan.profile

    text = texts(0, 1, longest=300, padding="none")
    one, padded = profile(text), profile(joined([text, texts(1, 3, longest=99)]))
    assert padded.peak <= Footprint(measured=[(one.shapes[0], one.bytes)]).peak(padded.shapes[0])


def test_a_model_that_rejects_padding_is_measured_without():
    def loss(model, batch):
        assert batch["attention_mask"].all()
        return next_token(model, batch)

    model, batch = Text(), texts(padding="none")
    with wavelet.Wavelet(model, None, loss, budget=2 * MIB) as engine:
        engine.backward(batch)
    found = gradients(model)
    loss(model, batch).backward()
    assert_close(found, gradients(model))


def test_a_large_embedding_does_not_make_the_microbatches_smaller(peak):
    counts = []
    for rows in (200, 20_000):
        model = Text(width=64)
        model.positions = nn.Embedding(rows, 64)
        budget = 3 * MIB + 2 * model.positions.weight.nbytes
        with wavelet.Wavelet(model, None, next_token, budget=budget) as engine:
            engine.backward(texts(0, 32, longest=40))
        counts.append(engine.schedule.microbatches)
    assert peak() <= budget
    assert counts[0] == counts[1] < 16


def test_a_whole_batch_recomputes_as_few_blocks_as_suffice(peak):
    (batch,), counts, found = models.batches(1, size=64, image=True), [], []
    for budget in (6, 8, 20):
        model = residual()
        with wavelet.Wavelet(model, None, models.loss, budget=budget * MIB, fast_dropout=False) as engine:
            engine.backward(batch)
        assert peak() <= budget * MIB
        counts += map(int, re.findall(r"(\d) of 8 blocks", engine.schedule.reason) or [0])
        found.append([*gradients(model), *model.buffers()])
    assert 8 > counts[0] > counts[1] > counts[2] == 0
    plain = residual()
    models.loss(plain, batch).backward()
    wanted = [*gradients(plain), *plain.buffers()]
    for each in found:
        assert_same(each, wanted)


def test_recomputed_blocks_repeat_the_masks_of_the_fast_dropout(peak):
    """Its masks are not torch's, so the reference is a run that recomputes nothing."""
    (batch,), found = models.batches(1, size=64, image=True), []
    for budget, recomputes in ((6, True), (20, False)):
        model = residual()
        with wavelet.Wavelet(model, None, models.loss, budget=budget * MIB) as engine:
            engine.backward(batch)
        assert peak() <= budget * MIB
        assert ("blocks recomputed" in engine.schedule.reason) == recomputes
        assert "fast dropout" in engine.schedule.rewritten
        found.append([*gradients(model), *model.buffers()])
    assert_close(*found)


def test_a_sample_that_is_too_large_is_recomputed(peak):
    model, batch = Text(width=32, depth=12), texts(0, 4, longest=150, padding="none")
    with wavelet.Wavelet(model, None, next_token, budget=3 * MIB + MIB // 2) as engine:
        engine.backward(batch)
    assert peak() <= 3.5 * MIB
    assert re.search("4 microbatches.*blocks recomputed", str(engine.schedule))
    found = gradients(model)
    next_token(model, batch).backward()
    assert_close(found, gradients(model))


@pytest.mark.parametrize("whole", [False, True])
def test_if_nothing_fits_the_error_names_a_budget_that_does(whole):
    model, loss, batch = (
        (residual(), models.loss, models.batches(1, size=64, image=True)[0])
        if whole
        else (Text(width=64), next_token, texts(longest=90))
    )
    before, optimizer = copy.deepcopy(model.state_dict()), torch.optim.Adam(model.parameters())
    with wavelet.Wavelet(model, optimizer, loss, budget=MIB) as engine, pytest.raises(wavelet.BudgetError) as raised:
        engine.step(batch)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    (needed,) = re.findall(r"allow at least ([\d.]+) MiB", str(raised.value))
    with wavelet.Wavelet(model, optimizer, loss, budget=f"{needed} MiB") as engine:
        assert engine.step(batch).loss > engine.step(batch).loss
    with (
        wavelet.Wavelet(model, optimizer, loss, budget=int(0.7 * float(needed) * MIB)) as engine,
        pytest.raises(wavelet.BudgetError),
    ):
        engine.step(batch)


@pytest.mark.parametrize(("limit", "wanted"), [("max", 8_192_000), ("5000000", 2_500_000)])
def test_available_memory_respects_an_enclosing_cgroup(monkeypatch, tmp_path, limit, wanted):
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=8_192_000))
    group = "sys/fs/cgroup/job/memory."
    files = {
        "proc/self/cgroup": "0::/job/task",
        f"{group}max": limit,
        f"{group}current": "3000000",
        f"{group}stat": "inactive_file 500000",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert available_bytes(torch.device("cpu"), tmp_path) == wanted


def test_an_automatic_budget_is_logged_and_resumed_while_it_fits(monkeypatch, caplog):
    budgets, state = [], None
    for free in (40, 80, 20):
        monkeypatch.setattr("wavelet.budget.budget.available_bytes", lambda device, free=free: free * MIB)
        model = Text()
        with (
            caplog.at_level(logging.INFO),
            wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), next_token, budget="auto") as engine,
        ):
            if state:
                engine.load_state_dict(state)
            engine.step(texts())
            state = engine.state_dict()
        budgets.append(engine.plan.budget_bytes // MIB)
    assert budgets == [30, 30, 15]
    assert "budget='auto' takes 30.0 MiB" in caplog.messages
