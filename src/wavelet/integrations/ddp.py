"""Reproduces DDP's timeouts and buffer broadcasts where the engine replaces a training framework's DDP wrapper."""

import copy
import inspect
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from wavelet._utils._torch.collectives import has_other_ranks
from wavelet._utils._torch.distributed import broadcast_coalesced, default_timeout
from wavelet._utils._torch.wrappers import ignored_by_ddp, ignores_parameters
from wavelet.engine import Wavelet
from wavelet.exchange import AllReduce, Choice
from wavelet.exchange.factory import averages_all_ranks
from wavelet.exchange.parsing import complete_choice_of

DDP_DEFAULTS = {
    name: parameter.default
    for name, parameter in inspect.signature(nn.parallel.DistributedDataParallel).parameters.items()
    if name != "module"
}
"""DDP's arguments, with their default values."""
_HONOURED = {
    "broadcast_buffers",
    "forward_sync_buffers",
    # The others change how DDP works, but not its result.
    "batched_grad_copy",
    "bucket_cap_mb",
    "bucket_cap_mb_list",
    "check_reduction",
    "dim",
    "find_unused_parameters",
    "gradient_as_bucket_view",
    "output_device",
    "skip_all_reduce_unused_params",
    "static_graph",
}


def obstacle_in(arguments: Mapping[str, Any], model: nn.Module | None, *, has_hook: bool) -> str:
    """Name what only DDP itself can do, given its arguments; empty if the engine can take its place."""
    if has_hook:
        return "a DDP communication hook"
    if model is not None and ignores_parameters(model):
        return "parameters that DDP ignores"
    unmet = (name for name, value in arguments.items() if name not in _HONOURED and value is not DDP_DEFAULTS.get(name))
    return next((f"DDP's {name}" for name in unmet), "")


def with_timeout(options: Mapping[str, Any], timeout: timedelta | None = None) -> dict[str, Any]:
    """Return options with the longer of ``timeout`` and the process group's timeout, unless the user has set one."""
    if not has_other_ranks() or "timeout" in options:
        return dict(options)
    exchange = options.get("exchange") or AllReduce()
    if isinstance(exchange, str):
        exchange = complete_choice_of(exchange)()
    allowed = [limit.total_seconds() for limit in (default_timeout(), timeout) if limit is not None]
    if not (allowed and isinstance(exchange, Choice) and exchange.timeout == Choice.timeout):
        return dict(options)
    exchange = copy.copy(exchange)
    vars(exchange)["timeout"] = max(allowed)  # it is frozen, and a user's subclass may have any constructor
    return {**options, "exchange": exchange, "timeout": max(300.0, 2 * max(allowed))}


def averages_as_ddp(exchange: object) -> bool:
    """Whether the ``exchange`` option asks for nothing but the mean gradient of all ranks."""
    if isinstance(exchange, str):
        exchange = complete_choice_of(exchange)()
    return exchange is None or averages_all_ranks(exchange)


def stands_for_ddp(engine: Wavelet) -> bool:
    """Whether the engine keeps the weights of all ranks equal. Other strategies look after the buffers themselves."""
    exchange = engine.runtime.exchange
    return has_other_ranks() and exchange.alike and exchange.num_ranks == dist.get_world_size()


def keeping(buffers: list[Tensor], start: Callable[[], Wavelet]) -> Wavelet:
    """Start an engine, and give this rank back its own ``buffers``, which the engine has taken from rank 0."""
    own = [(buffer, buffer.detach().clone()) for buffer in buffers if not is_lazy(buffer)] if has_other_ranks() else []
    engine = start()
    with torch.no_grad():
        for buffer, values in own if stands_for_ddp(engine) else ():
            buffer.copy_(values)
    return engine


class Buffers:
    """Broadcasts a model's buffers from rank 0 whenever a DDP with these arguments would.

    That is before the first forward, and before each forward that follows one whose gradients were synchronized.
    """

    def __init__(self, model: nn.Module, arguments: Mapping[str, Any]) -> None:
        self._model, self._is_due = model, True
        newer, older = arguments.get("forward_sync_buffers"), arguments.get("broadcast_buffers")
        self._at_start = newer is not None or older is None or bool(older)
        self._at_forwards = self._at_start if newer is None else bool(newer)

    def local(self) -> list[Tensor]:
        """Return the buffers that DDP would not broadcast even at the start."""
        ignored = ignored_by_ddp(self._model)
        return [buffer for name, buffer in self._model.named_buffers() if name in ignored or not self._at_start]

    def before_batch(self, engine: Wavelet, *, syncs: bool) -> None:
        """Call this before each batch; ``syncs`` says whether the ranks will then average a gradient."""
        is_due, self._is_due = self._is_due, syncs
        if not (is_due and self._at_forwards and stands_for_ddp(engine)):
            return
        ignored = ignored_by_ddp(self._model)
        shared = [buffer for name, buffer in self._model.named_buffers() if name not in ignored and not is_lazy(buffer)]
        if shared:
            if engine.update != "synchronous":
                engine.drain()
            broadcast_coalesced(shared)

    def note_batch(self, *, syncs: bool) -> None:
        """Replace `before_batch` under an asynchronous rule, where a broadcast would have to stop the waves."""
        self._is_due = syncs
