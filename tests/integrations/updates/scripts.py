"""An unedited DDP loop, and what the serial oracle makes of the same batches."""

from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from tests.support import models, oracle
from wavelet.engine.common.validation import AUTO_RESYNC
from wavelet.tape.entry.scopes import leave_alone, on_this_thread

RULES = "neighbour", "delayed"


def network():
    return models.mlp(dropout=0.0)


def adam(weights, **options):
    return torch.optim.AdamW(weights, 0.01, eps=1e-3, **options)  # a smaller epsilon would amplify rounding


def momentum(weights):
    return torch.optim.SGD(weights, 0.05, momentum=0.5)


class Script:
    def __init__(self, make_optimizer=adam, model=None, **ddp_options):
        self.model = model or network()
        self.wrapped = DistributedDataParallel(self.model, **ddp_options) if dist.is_initialized() else self.model
        self.optimizer = make_optimizer(self.model.parameters())
        self.batches = iter(batches_of(dist.get_rank() if dist.is_initialized() else 0))

    def backward(self, num_parts=1):
        batch = next(self.batches)
        for number, part in enumerate(zip(*(tensor.chunk(num_parts) for tensor in batch), strict=True), start=1):
            with self.wrapped.no_sync() if number < num_parts else nullcontext():
                loss = models.loss(self.wrapped, part) / num_parts
                loss.backward()
        return loss

    def train(self, num_steps, num_parts=1):
        for _ in range(num_steps):
            self.backward(num_parts)
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self

    def weights(self):
        return models.trained_weights(self.model)


def batches_of(rank, count=80):
    return models.batches(count, seed=rank)


class Oracle:
    """All ranks in one process, for as many steps as it is asked."""

    def __init__(self, rule, size, make_optimizer=adam, model=None, **options):
        resync = AUTO_RESYNC if rule == "neighbour" else None
        self.serial = oracle.Serial(model or network(), make_optimizer, rule=rule, waves=2, resync=resync, **options)
        self._batches = zip(*map(batches_of, range(size)), strict=True)

    @on_this_thread(leave_alone)
    def train(self, num_steps):
        for _ in range(num_steps):
            for rank, batch in enumerate(next(self._batches)):
                self.serial.fold(batch, rank)
            self.serial._update_all(self.serial.advance())
        return self

    def weights(self):
        return [weight.detach().clone() for weight in self.serial.newest[0]]


def assert_close(found, wanted):
    torch.testing.assert_close(found, wanted, rtol=1e-4, atol=1e-5)
