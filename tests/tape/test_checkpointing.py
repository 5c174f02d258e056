"""A checkpointed block packs, and its recomputation does what its forward has done."""

import gc
import weakref
from functools import partial

import pytest
import torch
from torch.nn import functional as F
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

import wavelet

from .models import BATCH, IDS, MASK, Encoder, assert_close, assert_same, gradients, llama, of_all, of_real, run

both_kinds = pytest.mark.parametrize("reentrant", [False, True])


def checkpointed(reentrant, block=lambda layer, *args: layer(*args)):
    return lambda layer, *args: checkpoint(partial(block, layer), *args, use_reentrant=reentrant)


def reading(layer, hidden, mask):
    return layer(hidden, mask) * hidden.std()


@both_kinds
@pytest.mark.parametrize("is_eager", [False, True])
def test_the_blocks_skip(reentrant, is_eager):
    def program(model):
        return gradients(model, of_real(model(IDS, MASK, checkpointed(reentrant))))

    savings = assert_same(program, lambda: Encoder(is_eager=is_eager), replays=False)
    assert savings.computed == pytest.approx(MASK.float().mean())


@both_kinds
@pytest.mark.parametrize("when", ["in the block", "before the loss", "after the loss", "for half of the loss"])
def test_a_read_of_the_padding(reentrant, when):
    def program(model):
        outputs = model(
            IDS, MASK, checkpointed(reentrant, reading) if when == "in the block" else checkpointed(reentrant)
        )
        loss = of_all(outputs) if when == "before the loss" else of_real(outputs)
        statistic = of_all(outputs)
        return gradients(model, loss + statistic if when == "for half of the loss" else loss), statistic

    assert_same(program, replays=True)


@both_kinds
@pytest.mark.parametrize("reads", [False, True])
def test_the_recomputation_drops_what_the_forward_has_dropped(reentrant, reads):
    def block(layer, hidden, mask):
        return F.dropout(layer(hidden, mask), 0.2)

    results = []
    for call in block, checkpointed(reentrant, block):
        torch.manual_seed(0)
        model = wavelet.optimize(Encoder(dropout=0.3))
        outputs = model(IDS, MASK, call)
        results.append(gradients(model, of_real(outputs) + (of_all(outputs) if reads else 0)))
    assert_close(*results)


@pytest.mark.parametrize("reads_later", [False, True])
def test_a_block_may_capture_a_lazy_tensor(reads_later):
    def program(model):
        other = run(model)[..., :32]
        outputs = model(IDS, MASK, checkpointed(False, lambda layer, hidden, mask: layer(hidden * other, mask)))
        loss = of_real(outputs)
        if reads_later:
            of_all(other)
        return gradients(model, loss)

    assert_same(program, replays=reads_later)


@pytest.mark.parametrize("outer", [False, True])
@pytest.mark.parametrize("inner", [False, True])
def test_nested_blocks(outer, inner):
    def program(model):
        def twice(layer, hidden, mask):
            return checkpointed(inner)(layer, layer(hidden, mask), mask)

        return gradients(model, of_real(model(IDS, MASK, checkpointed(outer, twice))))

    assert_same(program, replays=False)


@both_kinds
def test_a_block_outside_the_model_takes_its_output(reentrant):
    def program(model):
        return gradients(model, checkpoint(of_real, run(model), use_reentrant=reentrant))

    assert_same(program, replays=False)


@both_kinds
def test_a_block_around_the_model_gets_the_same_dropout_twice(reentrant):
    results = []
    for call in (lambda block, scale: block(scale)), partial(checkpoint, use_reentrant=reentrant):
        torch.manual_seed(0)
        model = wavelet.optimize(Encoder(dropout=0.3))
        results.append(
            gradients(
                model, of_real(call(lambda scale, model=model: run(model) * scale, torch.ones(1, requires_grad=True)))
            )
        )
    assert_close(*results)


@both_kinds
def test_a_hook_inside_a_block_holds_the_output_with_its_graph(reentrant):
    def program(model):
        seen = []
        model.layers[0].register_forward_hook(lambda _, __, output: seen.append(output))
        outputs = model(IDS, MASK, checkpointed(reentrant))
        return gradients(model, of_real(outputs) + of_real(seen[0]))

    assert_same(program, replays=False)


def test_selective_checkpointing_is_left_to_torch():
    def program(model):
        contexts = partial(create_selective_checkpoint_contexts, lambda *_, **__: CheckpointPolicy.PREFER_RECOMPUTE)
        outputs = model(IDS, MASK, partial(checkpoint, use_reentrant=False, context_fn=contexts))
        return gradients(model, of_real(outputs))

    assert_same(program)


@both_kinds
def test_the_checkpointing_of_transformers(reentrant):
    def program(model):
        model.gradient_checkpointing_enable({"use_reentrant": reentrant})
        return gradients(model, model.train()(**BATCH).loss)

    assert assert_same(program, llama, replays=False).computed < 0.7


@both_kinds
def test_a_forward_without_a_backward_frees_its_blocks(reentrant):
    model, seen = wavelet.optimize(Encoder()), []
    model.words.register_forward_hook(lambda _, __, output: seen.append(weakref.ref(output.untyped_storage())))
    gc.disable()
    try:
        of_real(model(IDS, MASK, checkpointed(reentrant)))
        assert seen[0]() is None
    finally:
        gc.enable()


def test_composable_checkpointing_that_was_imported_before_wavelet_began():
    from torch.distributed._composable import checkpoint as composable

    def program(model):
        for layer in model.layers:
            composable(layer)
        return gradients(model, of_real(run(model)))

    assert_same(program, replays=False)
