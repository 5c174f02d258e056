"""Decides, when an engine is made, whether ``AllReduce(overlap_forward=True)`` can have any effect."""

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from wavelet._utils._torch.collectives import has_other_ranks
from wavelet.engine.common.options import Options
from wavelet.exchange.transport.fsdp import is_sharded
from wavelet.waves.schedules import Optimization

OVERLAPPING = Optimization("overlap with the next forward", is_on=True)


def turned_off(cause: str, remedy: str = "") -> Optimization:
    """Return the line of ``explain()`` for an update that is finished within its call."""
    return Optimization(OVERLAPPING.name, False, cause, remedy)


def overlap_line(obstacle: str) -> Optimization:
    """Return the line of ``explain()`` for running waves, given their present obstacle or an empty string."""
    return turned_off(obstacle) if obstacle else OVERLAPPING


def lasting_obstacle(options: Options, model: nn.Module) -> Optimization | None:
    """Return why an engine that was asked for the overlap uses the ordinary all-reduce, or None if it does not."""
    if not options.overlap_forward:
        return None
    if options.update != "synchronous":
        return turned_off("an asynchronous rule already overlaps its exchange with the next batch")
    if is_sharded(model):
        return turned_off("FSDP2 synchronizes the ranks by itself")
    is_left_to_ddp = has_other_ranks() and any(isinstance(part, DistributedDataParallel) for part in model.modules())
    if options.exchange is None and not is_left_to_ddp:
        return turned_off("there is no other rank")
    if options.exchange is not None and options.exchange.facts()["compress"] is not None:
        return turned_off("compressed gradients are all-reduced in one piece", "Leave compress out.")
    if options.memory_limit is not None:
        return turned_off("a memory budget has no room for a gradient during the forward", "Leave the budget out.")
    if not all(parameter.is_cpu for parameter in model.parameters()):
        return turned_off("it is implemented only for a model on the CPU")
    return None
