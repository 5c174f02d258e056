"""Replicas of a model that FSDP2's ``fully_shard`` has sharded, of which each wave trains this rank's shards."""

import zlib
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from wavelet.devices.gradients import has_gradients
from wavelet.devices.shards import local
from wavelet.engine.asynchronous.replica import Replica
from wavelet.exchange.exchange import Gradients
from wavelet.exchange.groups import private_group
from wavelet.exchange.transport.fsdp import send_both_ways


def in_shards(replicas: Sequence[Replica], timeout: float) -> list[Replica]:
    """Wrap the replicas of a sharded model. Their collectives wait up to ``timeout`` seconds for another rank."""
    ranks = new_group(replicas[0].parameters[0])
    return [ShardedReplica(replica.model, ranks, timeout) for replica in replicas]


class ShardedReplica(Replica):
    """A replica whose parameters are this rank's shards, as plain parameters in the same memory.

    Each wave gathers weights and reduces gradients in its own process group. The collectives of different waves
    therefore need no common order, and their threads run independently on each rank.

    Args:
        ranks: The process group for collectives inside updates. All waves share it, since updates run one at a time.
    """

    def __init__(self, model: nn.Module, ranks: dist.ProcessGroup, timeout: float) -> None:
        super().__init__(model)
        self._dtensors = self.parameters
        self.parameters = [_plain(parameter, ranks) for parameter in self._dtensors]
        self._group = new_group(self._dtensors[0])
        send_both_ways(model, self._group, timeout)

    def set_modes(self, *, training: list[bool], trainable: list[bool]) -> None:
        super().set_modes(training=training, trainable=trainable)
        for parameter, requires_grad in zip(self._dtensors, trainable, strict=True):
            parameter.requires_grad_(requires_grad)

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
    def forward(ctx: Any, loss: list[Tensor], replica: ShardedReplica, value: Tensor, *_: nn.Parameter) -> Tensor:
        ctx.loss, ctx.replica = loss, replica
        return value.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        loss = ctx.loss.pop()
        with torch.enable_grad():
            loss.backward(gradient)
        return None, None, None, *ctx.replica.take_gradients()


def new_group(spread: Any) -> dist.ProcessGroup:
    """Create another process group of the ranks over which the parameter ``spread`` is sharded."""
    return private_group(spread.device_mesh.get_group())


def _plain(spread: nn.Parameter, ranks: dist.ProcessGroup) -> nn.Parameter:
    parameter = nn.Parameter(local(spread), requires_grad=spread.requires_grad)
    parameter.ranks = ranks  # type: ignore[attr-defined]
    return parameter
