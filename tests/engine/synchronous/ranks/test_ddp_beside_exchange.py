"""An exchange runs beside DDP if the user names one, if DDP wraps only a part, or if only the loss has the wrapper."""

import warnings
from itertools import product

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import wavelet
from tests.exchange.ranks import run_all
from tests.support.texts import Text, classify, schedule_as_large, texts
from wavelet._utils._torch import ddp_calls
from wavelet.exchange import AllReduce
from wavelet.exchange.sync.ordered import OrderedAllReduce

pytestmark = pytest.mark.distributed
NUM_BATCHES = 6


def send_as_early_as_possible(patch):
    """Wait for the other rank's share, whose arrival would otherwise decide whether the backward sends anything."""
    send_share = OrderedAllReduce._send_share

    def waiting(exchange, flight, *arguments):
        send_share(exchange, flight, *arguments)
        exchange._channel.wait(flight, lambda: flight.has(1))

    patch.setattr(OrderedAllReduce, "_send_share", waiting)


def with_engine(rank, size, wrapped, options, entry):
    schedule_as_large()
    warnings.filterwarnings("ignore", "microbatches=2 was asked for")
    model, wrapper = Text(), None
    if wrapped == "unnoticed":  # as if a later torch had renamed the method that Wavelet patches
        ddp_calls._noticed = lambda original: original
    if wrapped in ("outside", "unnoticed"):
        wrapper = DistributedDataParallel(model, find_unused_parameters=True)
    elif wrapped == "compiled outside":
        wrapper = torch.compile(DistributedDataParallel(model, find_unused_parameters=True), backend="eager")
    elif wrapped == "part":
        model.layers[1] = DistributedDataParallel(model.layers[1], gradient_as_bucket_view=True)
    else:
        model = DistributedDataParallel(model, find_unused_parameters=True)

    def loss(model, batch):
        return classify(model if wrapper is None else wrapper, batch)

    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    options = dict(options)
    exchange = AllReduce(bucket_mb=1e-4, overlap_forward=options.pop("overlap_forward", False))
    with pytest.MonkeyPatch.context() as patch:
        if rank == 0:
            send_as_early_as_possible(patch)
        else:
            patch.setattr(OrderedAllReduce, "_gather", lambda *_: None)  # as if rank 0's share had come late
        with wavelet.Wavelet(model, optimizer, loss, exchange=exchange, **options) as engine:
            for number in range(NUM_BATCHES):
                getattr(engine, entry)(texts(size * number + rank))
                if entry == "backward":
                    optimizer.step()
                    optimizer.zero_grad()
    return [weight.detach() for weight in model.parameters()]


def in_one_process(size, accumulate):
    model, per_update = Text(), size * accumulate
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for number in range(size * NUM_BATCHES):
        (classify(model, texts(number)) / per_update).backward()
        if (number + 1) % per_update == 0:
            optimizer.step()
            optimizer.zero_grad()
    return list(model.parameters())


@pytest.mark.parametrize("wrapped", ["whole", "part", "outside", "compiled outside", "unnoticed"])
def test_the_update_has_the_mean_gradient_of_the_ranks(wrapped):
    cases = [*product([wrapped], [{"waves": 1}, {}], ["step", "backward"])]
    only_for_steps = {"accumulate": 2}, {"microbatches": 2}, {"overlap_forward": True}
    cases += [(wrapped, options, "step") for options in only_for_steps]
    for (_, options, entry), ranks in zip(cases, run_all(with_engine, 2, cases), strict=True):
        wanted, name = in_one_process(2, options.get("accumulate", 1)), f"{entry} with {options}"
        torch.testing.assert_close({name: list(ranks)}, {name: [wanted, wanted]})
