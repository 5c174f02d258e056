"""The known hazards of CUDA graphs: memory that is shared, values that are frozen, and captures that fail."""

import gc
import weakref
from unittest import mock

import pytest
import torch

import wavelet
from tests.emulated_cuda import gpu
from tests.emulated_cuda.worker import on_cuda, on_each_gpu
from wavelet.devices.graphs import GraphPool
from wavelet.tape.programs import recordings

from .pairs import DENSE, PACKED, Pair, Tagger, batch_of, masked_loss, model_of, own_loss, with_programs


def counting_captures():
    return mock.patch.object(GraphPool, "capture", autospec=True, side_effect=GraphPool.capture)


@on_each_gpu
def test_many_lengths_share_few_recordings():
    pair = Pair(model_of("bert"), "bf16")
    batches = [batch_of("bert", seed, width=14 + seed) for seed in range(10)]
    for batch in batches:
        pair.step(batch)
    for batch in batches:  # the pool was made anew for each larger batch
        pair.step(batch)
    with counting_captures() as capture:
        for batch in batches:
            pair.step(batch)
    assert not capture.called
    pair.assert_only(PACKED, 60)


@on_each_gpu
def test_the_number_of_recordings_is_bounded():
    with mock.patch.object(recordings, "_MAX_RECORDINGS", 2), counting_captures() as capture:
        pair = Pair(Tagger())
        for width in 60, 48, 36, 24, 12:
            pair.step(batch_of("bert", 0, width=width), masked_loss)
    assert capture.call_count == 2 * 3 * 2
    assert pair.savings.programs[PACKED] == 6
    assert any("vary too much" in way for way in pair.savings.programs)


@pytest.mark.parametrize("precision", ["float32", "bf16"])
@on_each_gpu
def test_a_text_longer_than_all_before_is_not_cut(precision):
    """Both batches have as many rows."""
    pair = Pair(model_of("llama"), precision)
    for lengths in [100, 100, 90], [280, 5, 5]:
        batch = batch_of("llama", 0, size=3, width=max(lengths))
        mask = (torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]).cuda()
        ids = batch["input_ids"][:1].expand(3, -1).where(mask, 1)
        pair.step({"input_ids": ids, "attention_mask": mask.long(), "labels": ids.where(mask, -100)})
    pair.assert_only(PACKED, 4)


@on_each_gpu
def test_kept_results_and_gradients_stay_through_later_steps():
    def keep(model):
        kept = []
        for seed in 0, 1, 0, 0:
            batch = batch_of("bert", seed)
            hidden = model(**batch)[batch["attention_mask"].bool()]
            kept += [hidden, *torch.autograd.grad(hidden.square().sum() * (1 + len(kept)), list(model.parameters()))]
        return kept

    pair = Pair(Tagger())
    pair.compare(keep)
    pair.assert_only(PACKED, 12)


@pytest.mark.parametrize("num_forwards", [2, 4])
@on_each_gpu
def test_several_forwards_before_one_backward(num_forwards):
    def contrast(model):
        pooled = [model(**batch_of("bert", seed % 3)).logits for seed in range(num_forwards)]
        loss = sum((pooled[0] * (number + 1) - other).square().sum() for number, other in enumerate(pooled))
        loss.backward()
        return loss

    pair = Pair(model_of("bert"))
    for _ in range(2):
        pair.compare(contrast)
    assert pair.savings.programs[PACKED] == 2 * 2 * min(num_forwards, 3)


@on_each_gpu
def test_a_forward_without_a_backward_frees_its_lane():
    pair = Pair(Tagger())
    with with_programs():
        for _ in range(5):
            pair.optimized(**batch_of("bert", 0))
    pair.step(batch_of("bert", 0), masked_loss)
    pair.assert_only(PACKED, 18)


@pytest.mark.parametrize("kind", ["twice", "second derivative", "in part", "in another order"])
@on_each_gpu
def test_unusual_backwards(kind):
    def differentiate(model):
        loss = masked_loss(model, batch_of("bert", 0))
        weights = list(model.parameters())
        if kind == "twice":
            loss.backward(retain_graph=True)
            masked_loss(model, batch_of("bert", 1)).backward()
            (2 * loss).backward()
            with pytest.raises(RuntimeError, match="a second time"):
                loss.backward()
        elif kind == "second derivative":
            sum(found.square().sum() for found in torch.autograd.grad(loss, weights, create_graph=True)).backward()
        elif kind == "in part":
            loss.backward(inputs=weights[-2:], retain_graph=True)
            loss.backward(inputs=weights[:3])
        else:
            later = masked_loss(model, batch_of("bert", 1))
            loss.backward()
            later.backward()
        return loss

    pair = Pair(Tagger())
    pair.compare(differentiate)
    pair.assert_only(PACKED)


@on_each_gpu
def test_a_skipped_block_and_a_late_change_of_a_flag_a_hook_or_a_frozen_layer():
    pair, batch = Pair(Tagger()), batch_of("bert", 0)
    changes = [
        lambda model: setattr(model.blocks[1], "gain", 0.5),
        lambda model: model.blocks[0].up.requires_grad_(False),
        lambda model: model.blocks[0].up.requires_grad_(True),
        lambda model: model.blocks[2].down.register_forward_hook(lambda _, __, output: output * 3),
        lambda model: model.blocks[1].register_forward_hook(lambda _, __, output: output * 2),
        lambda model: model.blocks[1].down.weight.register_hook(lambda gradient: gradient * 5),
        lambda model: setattr(model.blocks[2].up.weight, "data", model.blocks[2].up.weight.data * 2),
    ]
    for change in changes:
        pair.step(batch, masked_loss)
        for model in pair.models:
            change(model)
        pair.step(batch, masked_loss)
    before = pair.savings.programs[PACKED]
    pair.step(batch, masked_loss)
    assert pair.savings.programs[PACKED] == before + 3
    pair.step({**batch, "skipped": (1,)}, masked_loss)
    assert not pair.savings.without_programs


@on_each_gpu
def test_kept_outputs_leave_the_weights_in_place_and_show_the_old_padding():
    pair = Pair(Tagger())

    def train(model):
        optimizer, batch = torch.optim.SGD(model.parameters(), 0.5), batch_of("bert", 0)
        for _ in range(3):
            hidden = model(**batch)
            optimizer.zero_grad()
            (hidden * batch["attention_mask"][..., None]).square().mean().backward()
            optimizer.step()
        return hidden.mean(1)

    with counting_captures() as capture:
        pair.compare(train)
    assert capture.call_count == 6
    assert pair.savings.programs == {PACKED: 9}


WRITES = {
    "through data": lambda weight: weight.data.mul_(1.5),
    "new memory": lambda weight: setattr(weight, "data", weight.data * 1.5),
    "in place": lambda weight: weight.detach().mul_(1.5),
}


@pytest.mark.parametrize("precision", ["float32", "bf16"])
@pytest.mark.parametrize("kind", ["packed", "dense"])
@pytest.mark.parametrize("write", WRITES)
@on_each_gpu
def test_a_write_before_the_backward_has_the_plain_loops_effect(write, kind, precision):
    """Under autocast the backward reads casts of the old weights. Otherwise it reads the new ones, or raises."""
    pair = Pair(Tagger((lambda _, hidden: hidden.cumsum(1) / 9) if kind == "dense" else lambda _, x: x), precision)

    def write_too_early(model):
        with pair.autocast():
            loss = masked_loss(model, batch_of("bert", 0))
        WRITES[write](model.blocks[1].down.weight)
        if (write, precision) == ("in place", "float32"):
            with pytest.raises(RuntimeError, match="modified by an inplace operation"):
                loss.backward()
            model.zero_grad()
        else:
            loss.backward()
        return loss

    pair.compare(write_too_early)
    pair.assert_only(PACKED if kind == "packed" else DENSE, 3)


@on_each_gpu
def test_an_evaluation_between_two_training_forwards_reads_the_statistics_as_torch_does():
    def block():
        return torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Tanh())

    def three_forwards(model):
        inputs = torch.randn(3, 16, 8, generator=torch.Generator().manual_seed(0)).cuda()
        loss = sum(model.train(number != 1)(batch + number).square().sum() for number, batch in enumerate(inputs))
        loss.backward()
        return [loss, *model.buffers()]

    pair = Pair(torch.nn.Sequential(block(), block()).cuda())
    with mock.patch("wavelet.tape.entry.modules._MIN_LAYER_WORK", 0):
        pair.compare(three_forwards)
    pair.assert_only(DENSE, 6)


@pytest.mark.parametrize("error", ["out of memory", "a read on the host"])
@pytest.mark.parametrize("failing_capture", [2, 5])
@on_each_gpu
def test_the_step_goes_on_after_a_failed_capture(error, failing_capture):
    capture, calls = GraphPool.capture, []

    def failing(pool, work):
        def fail():
            work()
            if error == "out of memory":
                raise torch.OutOfMemoryError("CUDA out of memory.")
            torch.ones(1, device="cuda").item()

        calls.append(work)
        return capture(pool, fail if len(calls) == failing_capture else work)

    pair = Pair(Tagger(lambda _, hidden: torch.nn.functional.dropout(hidden, 0.2)))
    with mock.patch.object(GraphPool, "capture", failing):
        pair.step(batch_of("bert", 0), masked_loss)
    assert len(calls) == failing_capture
    before = pair.savings.programs[PACKED]
    pair.step(batch_of("bert", 0), masked_loss)
    assert pair.savings.programs[PACKED] == before + 3


@on_each_gpu
def test_a_full_gpu_gets_packed_programs_without_graphs():
    pair = Pair(model_of("bert"))
    with mock.patch.object(torch.cuda, "max_memory_allocated", lambda _: 2**50):
        pair.step(batch_of("bert", 0))
    pair.assert_only("packed, without graphs, since the GPU has too little free memory", 2)


@on_each_gpu
def test_a_deleted_model_frees_its_weights_and_its_graphs_and_spares_anothers():
    first, second = Pair(model_of("bert")), Pair(model_of("bert"))
    for pair in first, second:
        pair.step(batch_of("bert", 0))
    stacks = vars(second.optimized)["_wavelet"].state.stacks
    kept = weakref.ref(second.optimized.bert.encoder.layer[0].output.dense.weight), weakref.ref(stacks)
    del pair, second, stacks
    gc.collect()
    torch.cuda.empty_cache()
    assert [reference() for reference in kept] == [None, None]
    first.step(batch_of("bert", 0))
    first.assert_only(PACKED, 4)


@pytest.mark.parametrize("family", ["bert", "llama"])
@on_cuda
def test_a_steady_forward_waits_three_times_and_launches_few_kernels(family):
    pair, batch = Pair(model_of(family, dropout=0.1, num_hidden_layers=6), "bf16"), batch_of(family, 0)
    counts = []
    for model in pair.plain, pair.optimized, pair.optimized:
        with with_programs(), gpu.counting() as found:
            with pair.autocast():
                loss = own_loss(model, batch)
            loss.backward()
        counts.append(found)
    plain, _, steady = counts
    assert steady.waits.total() <= plain.waits.total() + 3, steady.waits
    assert (steady.captures, steady.replays) == (0, 12)
    assert steady.launches < 0.7 * plain.launches, (steady.launches, plain.launches)
    assert wavelet.savings(pair.optimized).programs == {PACKED: 12}
