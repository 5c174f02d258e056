"""Dropout's masks are the same inside a program, outside of one, in a recomputation and in a replay."""

import copy
from contextlib import nullcontext

import pytest
import torch

import wavelet
from tests.emulated_cuda.worker import on_each_gpu

from .pairs import PACKED, Pair, batch_of, before_programs, model_of, own_loss


@on_each_gpu
def test_masks_outside_attention_are_torchs_own():
    pair = Pair(model_of("llama", lora=True, dropout=0.3, attention_dropout=0))
    for seed in 0, 1, 0:
        pair.step(batch_of("llama", seed))
    pair.assert_only(PACKED, 6)


@pytest.mark.parametrize("precision", ["float32", "bf16"])
@pytest.mark.parametrize(("family", "side"), [("bert", "right"), ("gpt2", "left")])
@pytest.mark.parametrize("checkpoints", [False, True])
@on_each_gpu
def test_masks_do_not_change_when_programs_begin(family, side, precision, checkpoints):
    pair = Pair(model_of(family, dropout=0.3), precision)
    if checkpoints:
        pair.optimized.gradient_checkpointing_enable({"use_reentrant": False})
    before_programs(pair.plain)

    def two_steps(model):
        losses = []
        for _ in range(2):
            with pair.autocast():
                losses.append(own_loss(model, batch_of(family, 0, side=side)))
            losses[-1].backward()
        assert losses[0] != losses[1]  # a graph must not freeze its masks
        return [*losses, torch.rand(4, device="cuda")]

    pair.compare(two_steps)
    pair.assert_only(PACKED, 4)
    assert not wavelet.savings(pair.plain).programs


@pytest.mark.parametrize("precision", ["float32", "bf16"])
@on_each_gpu
def test_a_replay_and_a_second_backward_have_the_forwards_masks(precision):
    pair = Pair(model_of("bert", dropout=0.3).bert, precision)
    before_programs(pair.plain)
    batch = batch_of("bert", 0)
    del batch["labels"]

    def read_padding_late(model):
        with pair.autocast():
            output = model(**batch)
        output.pooler_output.sum().backward(retain_graph=True)
        (output.pooler_output.square().sum() + output.last_hidden_state[..., 0].square().mean()).backward()
        return output.last_hidden_state

    pair.compare(read_padding_late)
    assert pair.savings.programs == {PACKED: 2}
    assert pair.savings.replays.total() == 1


@on_each_gpu
def test_a_forward_without_a_graph_has_the_same_masks():
    """A gradient cache relies on that."""
    pair, losses = Pair(model_of("bert", dropout=0.3), "bf16"), []
    twin = copy.deepcopy(pair.optimized)
    pair.models = twin, pair.optimized

    def loss_in_own_mode(model):
        with torch.no_grad() if model is twin else nullcontext(), pair.autocast():
            losses.append(model(**batch_of("bert", 0)).logits.float())
        return losses[-1]

    pair.compare(loss_in_own_mode)
    pair.assert_only(PACKED, 2)


@on_each_gpu
def test_without_the_fast_dropout_attention_has_torchs_masks():
    pair = Pair(model_of("bert", dropout=0.3), fast_dropout=False)
    pair.step(batch_of("bert", 0))
    assert not pair.savings.programs
