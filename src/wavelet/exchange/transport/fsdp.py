"""Detects models that ``fully_shard`` (FSDP2) has sharded, and gives them faster collectives on CPUs."""

import sys
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from wavelet.exchange.errors import ExchangeError


def is_sharded(model: nn.Module) -> bool:
    """Return whether ``fully_shard`` (FSDP2) has been applied to the model or to a submodule."""
    return any(True for _ in _sharded_modules(model))


def _sharded_modules(model: nn.Module) -> Any:
    fsdp = sys.modules.get("torch.distributed.fsdp")
    return (module for module in model.modules() if fsdp is not None and isinstance(module, fsdp.FSDPModule))


def sum_over_shards(values: Tensor, parameter: Any) -> Tensor:
    """Return, on the CPU, the sum over the ranks that share a sharded parameter."""
    mesh = parameter.device_mesh
    total = values.to(mesh.device_type, copy=True)
    for dimension in range(mesh.ndim):
        dist.all_reduce(total, group=mesh.get_group(dimension))
    return total.cpu()


def reshard(model: nn.Module) -> None:
    """Free the weights that a forward without a backward has gathered, so that the next forward gathers them again."""
    for module in _sharded_modules(model):
        module.reshard()


def send_both_ways(model: nn.Module) -> None:
    """Replace FSDP2's all-gather and reduce-scatter by versions that send and receive at the same time on CPUs."""
    for number, module in enumerate(_sharded_modules(model)):
        module.set_custom_all_gather(_Gather(number))
        module.set_custom_reduce_scatter(_Reduce(number))


class _Collective:
    """The base class of custom FSDP2 collectives, for the sharded block with the index ``number``."""

    def __init__(self, number: int) -> None:
        self._number = number

    def allocate(self, size: Any, *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def _swap(self, outgoing: Sequence[Tensor], incoming: Sequence[Tensor], group: dist.ProcessGroup) -> None:
        """Send one tensor to each rank, and receive one from each.

        Gloo's own collectives send twice as much, or use one direction at a time: a rank that has not yet announced
        that it is ready to receive must first send all its own data. They also mix up blocks if ranks use different
        ones.

        Raises:
            ExchangeError: A rank does not exchange the same block in time.
        """
        me, tag = group.rank(), self._number
        others = [rank for rank in range(group.size()) if rank != me]
        works = [dist.irecv(incoming[rank], group=group, tag=tag, group_src=rank) for rank in others]
        works += [dist.isend(outgoing[rank], group=group, tag=tag, group_dst=rank) for rank in others]
        incoming[me].copy_(outgoing[me])
        try:
            for work in works:
                assert work is not None
                work.wait()
        except RuntimeError as error:
            raise ExchangeError(
                "a rank has failed, or did not use the same block of the sharded model in time: all must use the same "
                f"blocks for each batch, and have as many batches ({error})."
            ) from error


class _Gather(_Collective):
    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> Any:
        if not input_tensor.is_cpu:
            return dist.all_gather_single(output_tensor, input_tensor, group=group, async_op=async_op)
        self._swap([input_tensor] * group.size(), output_tensor.chunk(group.size()), group)
        return None


class _Reduce(_Collective):
    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False) -> Any:
        if not input_tensor.is_cpu:
            return dist.reduce_scatter_single(output_tensor, input_tensor, op=op, group=group, async_op=async_op)
        average = op == dist.ReduceOp.AVG
        assert average or op == dist.ReduceOp.SUM
        parts = torch.empty_like(input_tensor).view(group.size(), -1)
        self._swap(input_tensor.chunk(group.size()), parts.unbind(), group)
        torch.sum(parts, 0, out=output_tensor.view(-1))
        if average:
            output_tensor /= group.size()
        return None
