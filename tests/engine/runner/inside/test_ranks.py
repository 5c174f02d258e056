"""Budgets on two ranks: the model-parallel schedule over FSDP2, and losses that call the other ranks."""

import gc

import pytest
import torch
import torch.distributed as dist
import transformers
from torch.distributed.fsdp import fully_shard

import wavelet
from tests.exchange.ranks import run, run_all
from tests.support.texts import Text, assert_close, next_token, pooled, schedule_as_large, texts
from wavelet._utils.native.compilers import find_compiler
from wavelet.devices import allocator
from wavelet.exchange.transport.fsdp import send_both_ways

from .test_same_gradient import MIB, in_batch, negatives

pytestmark = pytest.mark.distributed
STEPS = 3


def of_gpt2(model, batch):
    return model(batch["ids"], attention_mask=batch["attention_mask"], labels=batch["labels"]).loss


def made(how):
    """The model, its units and its loss."""
    if "GPT-2" not in how:
        model = Text(width=32, depth=8)
        del model.unused
        return model, model.layers, negatives if "negatives" in how else next_token
    torch.manual_seed(0)
    rates = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0)
    config = transformers.GPT2Config(
        vocab_size=24, n_positions=64, n_embd=16, n_layer=6, n_head=2, bos_token_id=1, eos_token_id=2, **rates
    )
    model = transformers.GPT2LMHeadModel(config)
    return model, model.transformer.h, of_gpt2


def batch_of(rank, step, how):
    return texts(10 * step + rank, 4 if (rank, how) == (1, "one rank fits") else 48, longest=30)


def over_fsdp(rank, size, how):
    """Returns the gradient, the peak and the collectives of the last step, for FSDP2 alone and under half its peak."""
    schedule_as_large()
    model, units, loss = made(how)
    for each in (*units, model):
        fully_shard(each)
    if "our collectives" in how:
        send_both_ways(model)
    reuse = allocator.MemoryReuse()
    reuse.start()

    def measured(function):
        gc.collect()
        allocator.reset_peak()
        before = allocator.pool_stats().allocated
        for step in range(STEPS - 1):
            function(batch_of(rank, step, how))
        with torch.profiler.profile() as profile:
            function(batch_of(rank, 0, how))
        peak = allocator.pool_stats().peak - before
        function(batch_of(rank, STEPS - 1, how))
        events = profile.profiler.kineto_results.events()  # profile.events() would take longer than the steps
        names = [each.name() for each in events if each.name().startswith("c10d::")]
        found = [each.grad.full_tensor() for each in model.parameters()]
        model.zero_grad()
        return found, peak, [sum(kind in name for name in names) for kind in ("allgather", "reduce_scatter", "send")]

    alone = measured(lambda batch: loss(model, batch).backward())
    dist.all_reduce(most := torch.tensor(alone[1]), dist.ReduceOp.MAX)
    with wavelet.Wavelet(model, None, loss, budget=int(most) // 2) as engine:
        return alone, measured(engine.backward), int(most) // 2, engine.schedule


@pytest.mark.ci_cases("GPT-2", "one rank fits")
@pytest.mark.parametrize("how", ["GPT-2", "negatives", "our collectives", "one rank fits"])
def test_sharded_models_fit_half_the_memory_and_gather_no_more_often(how):
    if find_compiler() is None:
        pytest.skip("the pool, which counts the bytes, cannot be built here")
    for rank, (alone, (found, peak, own_traffic), budget, schedule) in enumerate(run(over_fsdp, 2, how)):
        wanted, _, traffic = alone
        assert_close(found, wanted)
        assert own_traffic == traffic
        assert peak <= budget
        assert schedule.name == ("serial" if (rank, how) == (1, "one rank fits") else "model parallel")
    assert any(traffic)


def too_small(rank, size):
    model, units, loss = made("")
    for each in (*units, model):
        fully_shard(each)
    with pytest.raises(ValueError, match="in bytes"):
        wavelet.Wavelet(model, None, loss, budget="1x")
    with wavelet.Wavelet(model, None, loss, budget=4 * MIB) as engine:
        with pytest.raises(wavelet.BudgetError) as raised:
            engine.backward(texts(0, 600 if rank else 4, longest=30))
        engine.backward(texts(0, 48, longest=30))
    return str(raised.value), engine.schedule.name


def test_a_batch_that_fits_on_one_rank_only_raises_on_both_and_training_goes_on():
    (first, name), (second, _) = run(too_small, 2)
    assert "another rank" in first
    assert "allow at least" in second
    assert name == "model parallel"


def across_ranks(rank, size, budget):
    """The other rank's texts are negatives too. Their lengths differ, so the ranks measure unequally often."""
    schedule_as_large()
    model = made("")[0]

    def loss(model, batch):
        left, right = pooled(model, batch).chunk(2)
        everyones = [torch.empty_like(right) for _ in range(size)]
        dist.all_gather(everyones, right.detach().contiguous())
        return in_batch(left, torch.cat([right, everyones[1 - rank]]))

    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.01), loss, budget=budget) as engine:
        for step in range(STEPS):
            engine.step(texts(10 * step + rank, 48, longest=20 + 12 * rank * step))
    return list(model.parameters()), engine.schedule.name


def test_a_loss_with_collectives_is_measured_without_the_other_ranks():
    (plain, _), ranks = run_all(across_ranks, 2, [(None,), (5 * MIB,)])
    for weights, name in ranks:
        assert name == "inside modules"
        assert_close(weights, plain[0], 1e-6)
