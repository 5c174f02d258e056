"""An audit leaves no trace, and audits less where the memory or the disk is too small."""

import errno
import logging
import shutil
import tempfile
import warnings
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.engine.runner.budget.test_choices import MIB, peak  # noqa: F401
from tests.support.models import assert_same
from tests.support.texts import Text, assert_close, assert_plain, classify, gradients, next_token, texts
from wavelet.decisions.refusal import Code, Refused
from wavelet.engine.runner.attempts.shares import Shares
from wavelet.engine.runner.audit import comparison, spilling

from .test_faults import convolutions, of_images


@pytest.fixture
def all_spilled(monkeypatch):
    monkeypatch.setattr(spilling, "MIN_SPILLED_BYTES", 0)


@pytest.mark.parametrize("options", [{}, {"autocast": torch.bfloat16}, {"accumulate": 2}, {"budget": MIB}])
def test_training_has_the_same_bits_with_it(options, all_spilled):
    def train(audit):
        model = Text(dropout=0.2, reentrant=False)
        optimizer = torch.optim.AdamW(model.parameters())
        with wavelet.Wavelet(model, optimizer, classify, audit=audit, **options) as engine:
            for seed in range(2):
                engine.step(texts(seed))
        assert (engine.schedule.audit is not None) == bool(audit)
        return [*model.parameters(), torch.get_rng_state()]

    assert_same(train(1), train(None))


def test_running_statistics_are_updated_once():
    model, plain, images = convolutions(), convolutions(), torch.randn(4, 3, 8, 8)
    with wavelet.Wavelet(model, None, of_images, audit=1) as engine:
        engine.backward(images)
    of_images(plain, images).backward()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert engine.schedule.rewritten == ("channels-last", "fast convolutions")
    assert engine.schedule.audit.error < 5e-5


def test_a_graph_from_before_the_call_is_left_for_the_real_backward():
    stem, model, images = nn.Conv2d(3, 3, 1), convolutions(), torch.randn(4, 3, 8, 8)
    of_images(model, stem(images).tanh()).backward()
    wanted = gradients(stem)
    with wavelet.Wavelet(model, None, of_images, audit=1) as engine:
        engine.backward(stem(images).tanh())
    assert_close(gradients(stem), wanted)
    assert engine.schedule.audit is None
    assert not engine.schedule.rewritten
    assert "channels-last is off because the batch could not be audited, as the loss uses" in engine.schedule.reason


def test_a_kernel_that_has_waited_for_an_audit_comes_back_with_one():
    model, images = convolutions(), torch.randn(4, 3, 8, 8)
    with wavelet.Wavelet(model, None, of_images) as engine:
        engine.backward(images * torch.nan)
        assert not engine.schedule.rewritten
        model.zero_grad()
        engine.backward(images)
    assert engine.schedule.rewritten == ("channels-last", "fast convolutions")
    assert "is off" not in engine.schedule.reason


def test_the_plain_loop_takes_less_memory_than_the_batch_in_microbatches(peak, monkeypatch):  # noqa: F811
    def train(audit):
        # The peak of two waves depends on how their threads interleave. That of one is lower, and always the same.
        with wavelet.Wavelet(model, None, next_token, audit=audit, waves=1, microbatches="auto") as engine:
            engine.backward(batch)
        assert engine.schedule.microbatches == 4
        model.zero_grad()
        assert (engine.schedule.audit is None) == (audit is None)
        return peak()

    model, batch = Text(width=64, depth=8), texts(size=32, longest=64)
    without_audit = train(None)
    assert train("auto") <= 1.1 * without_audit
    monkeypatch.setattr(spilling, "MIN_SPILLED_BYTES", 2**30)
    assert train("auto") > 2 * without_audit


def test_the_backward_of_a_cross_entropy_holds_two_tensors_of_the_logits_size(peak):  # noqa: F811
    model, batch = nn.Linear(2, 4096), (torch.randn(256, 2), torch.randint(4096, (256,)))
    with wavelet.Wavelet(model, None, lambda model, batch: F.cross_entropy(model(batch[0]), batch[1])) as engine:
        engine.backward(batch)
    assert engine.schedule.audit.error < 5e-5
    assert peak() < 2.5 * 256 * 4096 * 4


def test_under_a_budget_it_takes_the_samples_that_fit(peak):  # noqa: F811
    model, batch, shares = Text(width=32), texts(size=96, longest=30), []
    for budget in (2 * MIB, 32 * MIB):
        with wavelet.Wavelet(model, None, classify, budget=budget) as engine:
            engine.backward(batch)
        assert peak() <= budget
        shares.append(engine.schedule.audit.share)
        assert ("% of batch 0 passed" in str(engine.schedule.audit)) == (shares[-1] < 1)
    assert 0.1 < shares[0] < shares[1] == 1


def test_an_attempt_that_fails_on_a_part_of_the_batch_does_not_fail_the_real_one(monkeypatch):
    def add(shares, result, weight):
        if engine.checking and shares._shares:
            raise Refused(Code.OUTPUT, "these samples are unlucky")
        return original(shares, result, weight)

    model, original = Text(width=32), Shares.add
    monkeypatch.setattr(Shares, "add", add)
    with wavelet.Wavelet(model, None, classify, budget=2 * MIB) as engine:
        assert_plain(engine, model, classify, texts(size=96, longest=30), path="split trimmed")
    assert engine.schedule.audit is None
    assert engine.runtime.chooser.splitter.num_checks == 1


def test_a_small_disk_makes_it_audit_fewer_samples(all_spilled, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: mock.Mock(free=200_000))
    model = Text()
    with wavelet.Wavelet(model, None, classify) as engine:
        assert_plain(engine, model, classify, texts(), path="split skipping")
    assert 0 < engine.schedule.audit.share < 1


def test_a_disk_that_fills_while_a_budget_is_measured_makes_it_audit_fewer_samples(all_spilled, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: mock.Mock(free=MIB))
    model = Text(width=32)
    with wavelet.Wavelet(model, None, classify, budget=2 * MIB) as engine:
        assert_plain(engine, model, classify, texts(size=96, longest=30), path="split skipping")
    assert 0 < engine.schedule.audit.share < 1


def test_a_full_disk_costs_only_the_audit_and_lets_the_forward_end(all_spilled, monkeypatch, caplog):
    def loss(model, batch):
        running.append(batch)
        result = classify(model, batch)
        running.pop()
        return result

    full = mock.Mock()
    full.write.side_effect = full.close.side_effect = OSError(errno.ENOSPC, "No space left on device")
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda dir: full)
    model, running = Text(), []
    with caplog.at_level(logging.INFO, "wavelet"), wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path="split trimmed")
    assert engine.schedule.audit is None
    assert "Batch 0 is not audited, because [Errno 28] No space left" in caplog.text
    assert not running


def test_it_leaves_no_file_open_or_behind(all_spilled, monkeypatch, tmp_path):
    def opened(dir):
        files.append(original(dir=tmp_path))
        return files[-1]

    files, original = [], tempfile.TemporaryFile
    monkeypatch.setattr(tempfile, "TemporaryFile", opened)
    with wavelet.Wavelet(convolutions(), None, of_images) as engine:
        engine.backward(torch.randn(4, 3, 8, 8))
        assert len(files) == 2
        assert all(file.closed for file in files)
    assert not list(tmp_path.iterdir())


def test_a_temporary_folder_in_memory_is_recognized(tmp_path):
    mounts = tmp_path / "mounts"
    mounts.write_text("/dev/sda / ext4 rw 0 0\ntmpfs /scratch tmpfs rw 0 0\n/dev/sdb /scratch/disk xfs rw 0 0\n")
    types = [spilling._file_system_of(folder, mounts) for folder in ("/home", "/scratch/a", "/scratch/disk/a")]
    assert types == ["ext4", "tmpfs", "xfs"]
    with mock.patch.object(spilling, "_file_system_of", lambda folder: "tmpfs" if folder == "/scratch" else "ext4"):
        with mock.patch.object(spilling, "_ON_DISK", str(tmp_path)):
            assert spilling._folder_on_disk.__wrapped__("/scratch") == str(tmp_path)
        assert spilling._folder_on_disk.__wrapped__("/home") == "/home"


def test_saved_tensor_hooks_of_the_users_own_apply_to_the_plain_loop_too(all_spilled):
    model, images = convolutions(), torch.randn(4, 3, 8, 8)
    shrinking = torch.autograd.graph.saved_tensors_hooks(lambda tensor: 0.9 * tensor.detach(), lambda tensor: tensor)
    with shrinking, wavelet.Wavelet(model, None, of_images) as engine:
        engine.backward(images)
    assert engine.schedule.audit.batch == 0
    assert "an audit has found" not in engine.schedule.reason


def test_an_empty_buffer_does_not_stop_an_audit():
    """Quantization-aware training leaves one in each layer that is never called."""
    model, images = convolutions(), torch.randn(4, 3, 8, 8)
    model.register_buffer("minima", torch.empty(0))
    with wavelet.Wavelet(model, None, of_images, audit=1) as engine:
        for _ in range(3):
            engine.backward(images)
    assert (engine.schedule.audit.batch, engine.schedule.rewritten) == (2, ("channels-last", "fast convolutions"))


def test_the_plain_loop_of_an_audit_follows_a_weight_whose_data_is_swapped_back():
    def loss(model, images):
        weight = model[-1].weight
        exact, weight.data = weight.data, weight.data.sign()
        value = of_images(model, images)
        weight.data = exact
        return value

    model, plain, images = convolutions(), convolutions(), torch.randn(4, 3, 8, 8)
    loss(plain, images).backward()
    with wavelet.Wavelet(model, None, loss) as engine:
        engine.backward(images)
    assert engine.schedule.rewritten == ("channels-last", "fast convolutions")
    torch.testing.assert_close(model[0].weight.grad, plain[0].weight.grad, rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize("reentrant", [None, False, True])
def test_a_model_with_dropout_is_audited_also_where_its_masks_are_recomputed(reentrant):
    model = Text(dropout=0.3, reentrant=reentrant)
    with wavelet.Wavelet(model, None, classify) as engine:
        engine.backward(texts())
    assert engine.schedule.audit.share == 1
    assert "fast dropout" in engine.schedule.rewritten


def test_dropout_adds_nothing_to_what_the_plain_loop_spills():
    def num_spilled(rate):
        packing = mock.patch.object(spilling.Spill, "pack", autospec=True, side_effect=spilling.Spill.pack)
        with packing as pack, wavelet.Wavelet(Text(dropout=rate), None, classify) as engine:
            engine.backward(texts())
        return pack.call_count

    assert num_spilled(0.3) == num_spilled(0.0) > 0


@pytest.mark.parametrize("num_fitting", [1, 0], ids=["one sample", "none"])
def test_an_audit_without_room_for_two_microbatches_has_the_split_checked_again(num_fitting):
    """The loss begins to mix samples in a batch that is audited for its width, and it calls nothing new."""

    def loss(model, batch):
        features = model(batch).mean(1)
        largest = features.detach().abs().max()
        return (features / (largest if batch.size(1) > 4 else torch.ones(()))).square().mean()

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 8))
    with (
        mock.patch.object(comparison.BatchComparison, "_num_fitting", return_value=num_fitting),
        wavelet.Wavelet(model, None, loss, budget="1x") as engine,
    ):
        for _ in range(3):
            engine.backward(torch.randn(8, 4, 8))
        assert engine.schedule.microbatches > 1
        model.zero_grad()
        wider = torch.randn(8, 12, 8)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", wavelet.ScheduleWarning)
            engine.backward(wider)
    found = gradients(model)
    loss(model, wider).backward()
    assert_close(found, gradients(model))
