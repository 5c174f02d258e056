"""The waves of a model that FSDP2's ``fully_shard`` has sharded, of which each trains a copy of this rank's shards."""

import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from wavelet.devices.gradients import Gradients, copy_all, has_gradients
from wavelet.devices.shards import local
from wavelet.engine.asynchronous.tensors import Lend, WaveTensors
from wavelet.exchange.groups import private_group
from wavelet.exchange.transport.fsdp import reshard


def sharded_tensors(model: nn.Module, lend: Lend, num_waves: int) -> list[WaveTensors]:
    """Return the tensors of each wave."""
    reshard(model)
    weight: Any = next(model.parameters())
    group = weight.device_mesh.get_group()
    for_updates = private_group(group)
    return [ShardedTensors(model, lend, group, for_updates) for _ in range(num_waves)]


class ShardedTensors(WaveTensors):
    """Its parameters are plain copies of this rank's shards. FSDP2 gathers from fixed storage, into which they go.

    Args:
        group: The ranks that share the weights.
        for_updates: Another group of those ranks, for the collectives of updates, which run in the waves' threads.
    """

    def __init__(self, model: nn.Module, lend: Lend, group: dist.ProcessGroup, for_updates: dist.ProcessGroup) -> None:
        self._dtensors = list(model.parameters())
        self._group, self._for_updates = group, for_updates
        super().__init__(model, lend)

    @contextmanager
    def installed(self) -> Iterator[None]:
        with super().installed():
            reshard(self.model)
            shards = [local(dtensor).detach() for dtensor in self._dtensors]
            own = [parameter.detach() for parameter in self.parameters]
            copy_all(shards, own)
            try:
                yield
            finally:
                reshard(self.model)
                copy_all(own, shards)  # ``after_update`` may have written to them

    def _copy_tensors(self) -> list[nn.Parameter]:
        self._copy_buffers()
        return [_plain(dtensor, self._for_updates) for dtensor in self._dtensors]

    def tied(self, loss: Tensor, weight: float | None) -> tuple[Tensor, float | None]:
        """Connect the loss to the local shards, and scale it by its weight relative to the ranks' mean weight.

        The scaling is needed because FSDP2 reduces gradients with an unweighted mean.
        """
        if has_gradients(self._dtensors):
            raise ValueError("a loss of a sharded model must not run a backward of its own: return all of the loss.")
        if weight is not None:
            total = torch.tensor(weight, dtype=torch.float64, device=loss.device)
            dist.all_reduce(total, group=self._group)
            mean = total.item() / self._group.size()
            loss, weight = loss * (weight / mean) if mean else loss, mean
        through: Any = _ShardLoss.apply
        held: Tensor = through([loss], self, loss.detach(), *self.parameters)
        return held, weight

    def take_gradients(self) -> Gradients:
        """Remove and return this rank's shards of the gradients.

        Raises:
            ValueError: The ranks have trained different parameters, whose gradients FSDP2 has then mixed up.
        """
        gradients = [None if dtensor.grad is None else local(dtensor.grad) for dtensor in self._dtensors]
        checksum = zlib.crc32(bytes(gradient is not None for gradient in gradients)) % 2**20
        checksums = torch.tensor([checksum, checksum * checksum], dtype=torch.float64, device=self.parameters[0].device)
        dist.all_reduce(checksums, group=self._group)
        total, squares = checksums.tolist()
        if total * total != self._group.size() * squares:
            raise ValueError(
                "the ranks have trained different parameters of a sharded model with one batch, and FSDP2 mixes up "
                "their gradients: let all ranks use the same ones, or give them the whole model."
            )
        for parameter in self._dtensors:
            parameter.grad = None
        return gradients


class _ShardLoss(torch.autograd.Function):
    """Presents a loss as a function of the local shards. Its backward runs the model's, and returns their gradients."""

    @staticmethod
    def forward(ctx: Any, loss: list[Tensor], tensors: ShardedTensors, value: Tensor, *_: nn.Parameter) -> Tensor:
        ctx.loss, ctx.tensors = loss, tensors
        return value.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        loss = ctx.loss.pop()
        with torch.enable_grad():
            loss.backward(gradient)
        return None, None, None, *ctx.tensors.take_gradients()


def _plain(spread: nn.Parameter, ranks: dist.ProcessGroup) -> nn.Parameter:
    parameter = nn.Parameter(local(spread).detach().clone(), requires_grad=spread.requires_grad)
    parameter.ranks = ranks  # type: ignore[attr-defined]
    return parameter
