"""An update that is saved halfway and resumed on another number of ranks covers all its batches."""

import pytest
import torch
from torch import nn

import wavelet
from tests.exchange.ranks import run

pytestmark = [pytest.mark.distributed, pytest.mark.filterwarnings("error::wavelet.CheckpointWarning")]
ACCUMULATE, NUM_SAVED = 4, 2


def new_model():
    torch.manual_seed(0)
    return nn.ModuleDict({"table": nn.Embedding(9, 3), "head": nn.Linear(3, 1), "rare": nn.Linear(3, 1)}).double()


def batch_of(rank, index):
    """The batches have different sizes, and only one of rank 1 uses the rare layer."""
    generator = torch.Generator().manual_seed(10 * rank + index)
    return {"ids": torch.randint(9, (2 + rank + index,), generator=generator), "is_rare": (rank, index) == (1, 0)}


def loss(model, batch):
    return (model["rare" if batch["is_rare"] else "head"](model["table"](batch["ids"])) - 1).square().mean()


def penalty(model):
    return model["head"].weight.square().sum()


def train(rank, size, folder, resumes):
    """Save after the first batches, with a penalty's gradient in ``.grad``, or load that and finish the update."""
    model = new_model()
    engine = wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), loss, accumulate=ACCUMULATE)
    with engine, wavelet.Checkpoints(folder) as checkpoints:
        if resumes:
            checkpoints.load(engine=engine)
        for index in range(NUM_SAVED, ACCUMULATE) if resumes else range(NUM_SAVED):
            engine.step(batch_of(rank, index))
        if not resumes:
            penalty(model).backward()
            checkpoints.save(NUM_SAVED, engine=engine)
    return [weight.detach() for weight in model.parameters()]


def plain_weights(num_saving, num_loading):
    model = new_model()
    batches = [
        batch_of(rank, index)
        for index in range(ACCUMULATE)
        for rank in range(num_saving if index < NUM_SAVED else num_loading)
    ]
    num_samples = sum(len(batch["ids"]) for batch in batches)
    (sum(loss(model, batch) * len(batch["ids"]) for batch in batches) / num_samples + penalty(model)).backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    return [weight.detach() for weight in model.parameters()]


def on_ranks(size, *arguments):
    return run(train, size, *arguments) if size > 1 else [train(0, 1, *arguments)]


@pytest.mark.parametrize(("num_saving", "nums_loading"), [(2, (1, 3)), (1, (2,))], ids=["two", "one"])
def test_the_update_is_that_of_the_plain_loop(num_saving, nums_loading, tmp_path):
    on_ranks(num_saving, tmp_path, False)
    for num_loading in nums_loading:
        for weights in on_ranks(num_loading, tmp_path, True):
            torch.testing.assert_close(weights, plain_weights(num_saving, num_loading))
