"""Which blocks get programs, what the proof refuses, and that the user's compiler sees nothing of it."""

import logging
import random
from unittest import mock

import pytest
import torch
import torch._inductor.compile_fx
from torch.nn import functional as F

from tests.emulated_cuda.worker import on_cuda, on_each_gpu
from wavelet._utils._torch import dynamo
from wavelet.batch import cost

from .pairs import DENSE, PACKED, Pair, Tagger, batch_of, masked_loss, model_of, own_loss


def positions_of(hidden):
    return torch.arange(hidden.size(1), device=hidden.device)[:, None] / 10


def with_first_cleared(tensor):
    tensor[0].zero_()
    return tensor


MIXING = {
    "a running sum": lambda _, hidden: hidden.cumsum(1),
    "a mean of the tokens": lambda _, hidden: hidden - hidden.mean(1, keepdim=True),
    "a mean of the samples": lambda _, hidden: hidden - hidden.mean(0),
    "a shift": lambda _, hidden: hidden.roll(1, 1),
    "the length": lambda _, hidden: hidden / hidden.size(1),
    "the batch size": lambda _, hidden: hidden * len(hidden),
    "the mean position": lambda _, hidden: hidden + positions_of(hidden).mean(),
    "noise at each position": lambda _, hidden: hidden + torch.rand_like(positions_of(hidden)),
    "unused noise": lambda _, hidden: (torch.rand_like(positions_of(hidden)), hidden)[1],
    "positions that it writes to": lambda _, hidden: hidden + with_first_cleared(positions_of(hidden) + 1),
    "a factor that it writes to": lambda _, hidden: (
        hidden + positions_of(hidden) * with_first_cleared(torch.ones(24, device=hidden.device))
    ),
    "trained positions": lambda block, hidden: hidden + positions_of(hidden) * block.up.bias,
    "the first tokens": lambda _, hidden: hidden[:, :40],
    "exchanged sizes": lambda _, hidden: hidden.view(hidden.size(1), len(hidden), -1).transpose(0, 1),
    "noise": lambda _, hidden: hidden + torch.rand(24, device=hidden.device),
    "attention without a mask": lambda _, hidden: F.scaled_dot_product_attention(*[hidden[:, None]] * 3)[:, 0],
}


@pytest.mark.parametrize("kind", MIXING)
@on_each_gpu
def test_a_block_that_mixes_tokens_is_not_packed(kind):
    pair = Pair(Tagger(MIXING[kind]))
    for seed in 0, 1:
        pair.step(batch_of("bert", seed), masked_loss)
    pair.assert_only(DENSE, 6)


@on_cuda
def test_a_short_run_is_not_traced():
    pair = Pair(model_of("bert"))
    with mock.patch.object(cost, "MIN_WORK", 200), mock.patch.object(dynamo.GuardedForward, "trace") as trace:
        for _ in range(20):
            own_loss(pair.optimized, batch_of("bert", 0))
    assert not trace.called
    assert pair.savings.without_programs == {"programs begin only in a longer run": 40}
    with mock.patch.object(cost, "MIN_WORK", 200):
        own_loss(pair.optimized, batch_of("bert", 0))
    assert pair.savings.programs == {PACKED: 2}


@on_each_gpu
def test_a_block_that_cannot_be_traced_runs_its_python_once():
    seen = []

    def reading(_, hidden):
        seen.append(hidden.dim())
        return hidden * 2 if hidden[:, 0].sum() > 0 else hidden

    pair = Pair(Tagger(reading))
    pair.step(batch_of("bert", 0), masked_loss)
    assert len(seen) == 6
    ((cause, count),) = pair.savings.without_programs.items()
    assert count == 3
    assert cause.startswith("Dynamo cannot trace the block")


EFFECTS = {
    "a write": lambda block, hidden: hidden * block.count.add_(1),
    "a write through data": lambda block, hidden: hidden * block.count.data.add_(1),
    "statistics that it also reads": lambda block, hidden: (
        block.count + F.batch_norm(hidden.flatten(0, 1), block.count, block.count * 0, training=True).view_as(hidden)
    ),
    "Python's generator": lambda _, hidden: hidden * random.uniform(1, 2),
}


@pytest.mark.parametrize("kind", EFFECTS)
@on_each_gpu
def test_an_effect_of_a_block_happens_once(kind):
    def two_steps(model):
        random.seed(0)
        for _ in range(2):
            masked_loss(model, batch_of("bert", 0)).backward()
        return [*model.buffers(), torch.tensor(random.random())]

    model = Tagger(EFFECTS[kind])
    for block in model.blocks:
        block.register_buffer("count", torch.ones(24).cuda())
    pair = Pair(model)
    pair.compare(two_steps)
    assert not pair.savings.programs
    assert all("writes to" in cause or "Python's random" in cause for cause in pair.savings.without_programs)


@on_cuda
def test_packing_pauses_if_its_packed_rows_reach_blocks_without_programs():
    pair = Pair(Tagger())
    for model in pair.models:
        model.blocks[1].up.register_forward_hook(lambda *_: print(end=""))
    for _ in range(3):
        pair.step(batch_of("bert", 0), masked_loss)
    assert pair.savings.programs == {PACKED: 2, DENSE: 4}


@pytest.mark.parametrize("kept", ["an input", "an intermediate result"])
@on_each_gpu
def test_what_a_hook_stores_has_its_values_and_its_gradient(kept):
    def inspect(model):
        stored = {}

        def store(_, inputs, output):
            stored["tensor"] = inputs[0] if kept == "an input" else output

        handle = model.blocks[1].up.register_forward_hook(store)
        loss = masked_loss(model, batch_of("bert", 0))
        handle.remove()
        (loss + stored["tensor"].square().mean()).backward(retain_graph=True)
        return [stored["tensor"], *torch.autograd.grad(loss, stored["tensor"], allow_unused=False)]

    Pair(Tagger()).compare(inspect)


@on_each_gpu
def test_the_users_compiler_sees_nothing():
    from torch._dynamo.utils import counters

    def state():
        counts = {name: dict(counts) for name, counts in counters.items() if counts}
        return counts, torch._dynamo.config.get_config_copy(), logging.getLogger("torch._dynamo").level

    pair, before = Pair(Tagger()), state()
    pair.step(batch_of("bert", 0), masked_loss)
    pair.assert_only(PACKED, 3)
    assert state() == before


@pytest.mark.parametrize("family", ["bert", "llama"])
@on_each_gpu
def test_a_fused_program_is_compiled_once_for_all_buckets(family):
    graphs, compile = [], torch.compile

    def without_triton(function, *, options=None, **others):
        """The emulated GPU cannot run Inductor's kernels, so it runs the graphs that Inductor would get."""
        if options is None:
            return compile(function, **others)

        def backend(graph, examples):
            graphs.append(graph)
            if torch.cuda.get_device_name() == "emulated GPU":
                return torch._dynamo.lookup_backend("aot_eager")(graph, examples)
            return torch._inductor.compile_fx.compile_fx(graph, examples, config_patches=options)

        return compile(function, backend=backend, **others)

    pair = Pair(model_of(family, lora=family == "llama"), "bf16")
    with mock.patch.object(torch, "compile", without_triton):
        for seed, size, width in (0, 6, 24), (1, 6, 40), (2, 3, 300):
            pair.step(batch_of(family, seed, size=size, width=width), fuses=True)
    pair.assert_only("packed and fused, from CUDA graphs", 6)
    assert len(graphs) == (2 if family == "llama" else 1)  # with LoRA, the first block's input needs no gradient


@on_each_gpu
def test_without_a_compiler_programs_run_unfused():
    def missing(*_):
        raise RuntimeError("Cannot find a working triton installation.")

    pair = Pair(Tagger())
    with mock.patch.object(dynamo, "fused", lambda _: missing):
        for _ in range(3):
            pair.step(batch_of("bert", 0), masked_loss, fuses=True)
    pair.assert_only(PACKED, 9)
