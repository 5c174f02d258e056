"""Decides, when an engine is made, whether ``AllReduce(overlap_forward=True)`` can have any effect."""

from __future__ import annotations

from torch import nn
from torch.optim import Optimizer

from wavelet.engine.common.options import Options
from wavelet.engine.optimizers import members
from wavelet.exchange.transport.fsdp import is_sharded
from wavelet.waves.schedules import Optimization

OVERLAPPING = Optimization("overlap with the next forward", is_on=True)


def turned_off(cause: str, remedy: str = "") -> Optimization:
    """Return the line of ``explain()`` for an update that is finished within its call."""
    return Optimization(OVERLAPPING.name, False, cause, remedy)


def lasting_obstacle(options: Options, model: nn.Module, optimizer: Optimizer) -> Optimization | None:
    """Return why an engine that was asked for the overlap uses the ordinary all-reduce, or None if it does not."""
    if not options.overlap_forward:
        return None
    if options.update != "synchronous":
        return turned_off("an asynchronous rule already overlaps its exchange with the next batch")
    if is_sharded(model):
        return turned_off("FSDP2 synchronizes the ranks by itself")
    if options.exchange is None:
        return turned_off("there is no other rank")
    if not members(optimizer):
        return turned_off("a trainer or your own loop steps the optimizer", "Call engine.step in your own loop.")
    if options.exchange.facts()["compress"] is not None:
        return turned_off("compressed gradients are all-reduced in one piece", "Leave compress out.")
    if options.memory_limit is not None:
        return turned_off("a memory budget has no room for a gradient during the forward", "Leave the budget out.")
    if not all(parameter.is_cpu for parameter in model.parameters()):
        return turned_off("it is implemented only for a model on the CPU")
    return None
