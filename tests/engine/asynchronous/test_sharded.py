"""The asynchronous rules train a model that `fully_shard` has sharded over several ranks."""

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

import wavelet
from tests.exchange.ranks import run, run_all
from tests.support.models import assert_same
from wavelet.exchange import Alone, LocalSGD

pytestmark = pytest.mark.distributed


def whole(dropout=0.0):
    """Of sizes that two ranks cannot share evenly."""
    torch.manual_seed(0)
    return nn.Sequential(
        *(nn.Sequential(nn.Linear(9, 17), nn.ReLU(), nn.Dropout(dropout), nn.Linear(17, 9)) for _ in range(3))
    )


def sharded(dropout=0.0):
    model = whole(dropout)
    for module in (*model, model):
        fully_shard(module)
    return model


def loss(model, batch):
    return (model(batch) - batch.flip(1)).square().mean()


def batches(rank, count=12):
    generator = torch.Generator().manual_seed(rank + 1)
    return [torch.randn(8, 9, generator=generator) for _ in range(count)]


def adamw(model):
    return torch.optim.AdamW(model.parameters(), lr=0.01)


def weights(model):
    return [parameter.full_tensor().detach() for parameter in model.parameters()]


def engine_of(model, optimizer, **options):
    return wavelet.Wavelet(model, optimizer, loss, resync=None, **options)


def equals_one_rank_with_all_samples(rank, size):
    """Parts of a batch have the samples of both ranks there."""
    model = sharded()
    with engine_of(model, adamw(model), clip_grad_norm=0.2) as engine:
        norms = [engine.step(batch).grad_norm for batch in batches(rank)]
    alone = whole()
    with wavelet.Wavelet(alone, adamw(alone), loss, exchange=Alone(), clip_grad_norm=0.2) as engine:
        for together in zip(*map(batches, range(size)), strict=True):
            step = engine.step(torch.cat([batch[half] for half in (slice(4), slice(4, 8)) for batch in together]))
    for mine, theirs in zip(weights(model), alone.parameters(), strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-4, atol=1e-6)
    assert norms[-1] == pytest.approx(step.grad_norm, rel=1e-4)


def equals_ranks_that_hold_it_whole(rank, size):
    torch.set_num_threads(1)  # a sharded backward gets all threads, and a staggered one its share
    for update in ("neighbour", "delayed"):
        model, other = sharded(), whole()
        with engine_of(model, adamw(model), update=update) as engine:
            for batch in batches(rank):
                engine.step(batch)
        with wavelet.Wavelet(other, adamw(other), loss, update=update, resync=None) as engine:
            for batch in batches(rank):
                engine.step(batch)
        assert_same(weights(model), [parameter.detach() for parameter in other.parameters()])


def the_users_objects_are_the_newest(rank, size):
    """Evaluating, changed rates, written weights and states that are read: as in a plain loop of FSDP2."""

    def train(model, optimizer, step):
        seen = []
        for number, batch in enumerate(batches(rank)):
            step(batch)
            if number % 5 == 4:
                with torch.no_grad():
                    seen.append(loss(model, batch).item())
                optimizer.param_groups[0]["lr"] /= 2
            if number == 7:
                states = optimizer.state_dict()["state"]
                seen.append(sum(state["exp_avg"].full_tensor().norm().item() for state in states.values()))
                model.reshard()
                with torch.no_grad():
                    for parameter in model.parameters():
                        parameter.mul_(0.9)
        return seen, weights(model)

    model = sharded()
    optimizer = adamw(model)
    with engine_of(model, optimizer, waves=1) as engine:
        seen, mine = train(model, optimizer, engine.step)
    plain = sharded()
    optimizer = adamw(plain)

    def step(batch):
        optimizer.zero_grad()
        loss(plain, batch).backward()
        optimizer.step()

    also, theirs = train(plain, optimizer, step)
    assert seen == pytest.approx(also, rel=1e-5)
    assert_same(mine, theirs)


def goes_on_bitwise(rank, size, folder):
    def make():
        model = sharded(0.2)
        optimizer = adamw(model)
        torch.manual_seed(rank)
        made = wavelet.Wavelet(model, optimizer, loss)
        return model, optimizer, made

    model, optimizer, engine = make()
    with wavelet.Checkpoints(f"{folder}/run") as checkpoints, engine:
        for number, batch in enumerate(batches(rank)):
            if number == 5:
                checkpoints.save(5, engine=engine)
                engine.drain()
                state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
                dcp.save(state, checkpoint_id=f"{folder}/plain")
                at_five = weights(model)
                model.reshard()
            engine.step(batch)
    never_stopped = weights(model)
    model, _, engine = make()
    with wavelet.Checkpoints(f"{folder}/run") as checkpoints, engine:
        assert checkpoints.load(engine=engine).step == 5
        for batch in batches(rank)[5:]:
            engine.step(batch)
    assert_same(weights(model), never_stopped)
    plain = sharded(0.2)
    optimizer = adamw(plain)
    state = dict(zip(("model", "optimizer"), get_state_dict(plain, optimizer), strict=True))
    dcp.load(state, checkpoint_id=f"{folder}/plain")
    set_state_dict(plain, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    assert_same(weights(plain), at_five)


def counts_tokens_of_all_ranks(rank, size):
    """Each rank's parts count what the loss says, as one rank with all of them would have it."""

    def counted(model, batch):
        x, mask = batch
        each = (model(x) - x.flip(1)).square().mean(1)
        return {"loss": (each * mask).sum() / mask.sum(), "weight": mask.sum().item()}

    generator = torch.Generator().manual_seed(5)
    masks = [[(torch.rand(8, generator=generator) < 0.7).float() for _ in range(10)] for _ in range(2)]
    for each in (*masks[0], *masks[1]):
        each[0] = each[4] = 1.0
    model, alone = sharded(), whole()
    with wavelet.Wavelet(model, adamw(model), counted) as engine:
        for batch in zip(batches(rank, 10), masks[rank], strict=True):
            engine.step(batch)
    with wavelet.Wavelet(alone, adamw(alone), counted, exchange=Alone()) as engine:
        for both in zip(batches(0, 10), batches(1, 10), *masks, strict=True):
            halves = [torch.cat([one[:4], other[:4], one[4:], other[4:]]) for one, other in (both[:2], both[2:])]
            engine.step(tuple(halves))
    for mine, theirs in zip(weights(model), alone.parameters(), strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-4, atol=1e-6)


def counts_samples_of_all_ranks(rank, size):
    """Rank 1 has half as many in each batch."""
    model, alone = sharded(), whole()
    with engine_of(model, adamw(model), waves=1) as engine:
        for batch in batches(rank):
            engine.step(batch[: 4 if rank else 8])
    with wavelet.Wavelet(alone, adamw(alone), loss, waves=1, exchange=Alone()) as engine:
        for one, other in zip(batches(0), batches(1), strict=True):
            engine.step(torch.cat([one, other[:4]]))
    for mine, theirs in zip(weights(model), alone.parameters(), strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-4, atol=1e-6)


def refuses_ranks_that_train_other_weights(rank, size):
    """Of one block, where the bytes are as many."""

    class Heads(nn.Module):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.one, self.other = nn.Linear(9, 9), nn.Linear(9, 9)

        def forward(self, x):
            return (self.other if rank else self.one)(x)

    model = fully_shard(Heads())
    with pytest.raises(ValueError, match="the ranks have trained different parameters of a sharded model"):
        with wavelet.Wavelet(model, adamw(model), loss) as engine:
            for batch in batches(rank):
                engine.step(batch)
    dist.barrier()


def refuses(rank, size):
    partly = whole()
    fully_shard(partly[1])
    with pytest.raises(ValueError, match="call fully_shard on the whole model too"):
        wavelet.Wavelet(partly, adamw(partly), loss)
    model = sharded()
    for options, message in (
        ({"exchange": LocalSGD(2)}, "leave exchange out"),
        ({"budget": "1x"}, "budget='1x' is not supported for sharded models"),
        ({"waves": "auto"}, "waves='auto' is not supported"),
    ):
        with pytest.raises(ValueError, match=message):
            wavelet.Wavelet(model, adamw(model), loss, **options)


def _each(rank, size, folder):
    """One after the other, in processes that start once."""
    equals_ranks_that_hold_it_whole(rank, size)
    for rule in ("synchronous", "predicted"):  # the refusals below are those of an asynchronous rule
        wavelet.Wavelet.__init__.__kwdefaults__["update"] = rule
        equals_one_rank_with_all_samples(rank, size)
        the_users_objects_are_the_newest(rank, size)
        goes_on_bitwise(rank, size, f"{folder}/{rule}")
        counts_tokens_of_all_ranks(rank, size)
        counts_samples_of_all_ranks(rank, size)
    refuses(rank, size)
    dist.barrier()
    refuses_ranks_that_train_other_weights(rank, size)


@pytest.mark.only_in_test_all("the same runs on two ranks")
def test_on_four_ranks():
    run(equals_one_rank_with_all_samples, 4)


def test_on_two_ranks(tmp_path):
    run_all(_each, 2, [(str(tmp_path),)])
