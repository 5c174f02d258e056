"""The paper's rule as a user could write it on top of two default engines, which shows what the built-in one costs.

It sends whole embeddings in one all-reduce, and neither passes buffers on nor averages its replicas.
"""

from __future__ import annotations

from collections import deque
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from papers.two_hosts.models import Training
from papers.two_hosts.systems import NUM_WAVES, System
from wavelet import Wavelet
from wavelet.exchange import Alone


class _Replica:
    """A model whose update waits for an all-reduce."""

    def __init__(self, training: Training) -> None:
        model, self._optimizer = training.build()
        self._weights = list(model.parameters())
        self._sizes = [weight.numel() for weight in self._weights]
        self.engine = Wavelet(model, None, training.loss, exchange=Alone())
        self.gradient, self._mean = torch.zeros(sum(self._sizes)), torch.zeros(sum(self._sizes))
        self._all_reduce: dist.Work | None = None

    def compute_and_send(self, batch: Any, neighbours_gradient: Tensor) -> None:
        self.engine.backward(batch, scale=1 / (NUM_WAVES * dist.get_world_size()))
        torch.cat([weight.grad.flatten() for weight in self._weights], out=self.gradient)
        torch.add(self.gradient, neighbours_gradient, out=self._mean)
        self._all_reduce = dist.all_reduce(self._mean, async_op=True)

    def update_if_due(self) -> None:
        if self._all_reduce is None:
            return
        self._all_reduce.wait()
        self._all_reduce = None
        for weight, mean in zip(self._weights, self._mean.split(self._sizes), strict=True):
            weight.grad = mean.view_as(weight)
        self._optimizer.step()
        self._optimizer.zero_grad()


class ByHand(System):
    """Two replicas that take turns on the caller's thread."""

    def __init__(self, training: Training) -> None:
        super().__init__(self._step, is_asynchronous=True)
        self._replicas = deque(_Replica(training) for _ in range(NUM_WAVES))

    @property
    def num_checks(self) -> int:
        return sum(replica.engine.runtime.num_checks for replica in self._replicas)

    def drain(self) -> None:
        for replica in self._replicas:
            replica.update_if_due()

    def _step(self, batch: Any) -> None:
        current, neighbour = self._replicas
        current.update_if_due()
        current.compute_and_send(batch, neighbour.gradient)
        self._replicas.rotate()
