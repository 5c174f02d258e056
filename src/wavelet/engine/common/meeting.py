"""Connects to the other ranks, checks that their settings agree, and copies the initial state from rank 0."""

import copy
import zlib
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch.collectives import has_other_ranks
from wavelet._utils.text.warnings import OptionWarning, warn
from wavelet._version import __version__
from wavelet.devices import tensors_in
from wavelet.engine.common.forward_overlap import lasting_obstacle
from wavelet.engine.common.options import Options
from wavelet.exchange import Alone, Exchange, connect
from wavelet.optimizers import Numbers, kind, read_hyper_parameters


def meet_ranks(
    options: Options, model: nn.Module, optimizer: Optimizer, device: torch.device, num_waves: int
) -> Exchange:
    """Connect to the other ranks, if there are any, and take the weights, buffers and optimizer state of rank 0.

    Raises:
        ValueError: The ranks differ in their settings or models.
    """
    obstacle = lasting_obstacle(options, model)
    if obstacle is not None and has_other_ranks():
        warn(f"overlap_forward=True has no effect, because {obstacle.cause}. {obstacle.remedy}".rstrip(), OptionWarning)
    if options.exchange is None:
        return Alone()
    parameters, buffers = list(model.parameters()), list(model.buffers())
    trained_facts, states = shared_state(parameters, optimizer)
    facts = {
        "the version of wavelet": __version__,
        "waves": "auto" if options.chosen else num_waves,
        "update": options.update,
        "accumulate": options.settings.accumulate,
        "resync": options.settings.resync,
        "clip_grad_norm": options.settings.clip_grad_norm,
        **trained_facts,
        "buffers": len(buffers),
    }
    choice = options.exchange
    if obstacle is not None:
        choice = copy.copy(choice)
        vars(choice)["overlap_forward"] = False  # it is frozen, and a user's subclass may have any constructor
    return connect(choice, device, facts, [*parameters, *buffers, *states])


def shared_state(parameters: list[nn.Parameter], optimizer: Optimizer) -> tuple[dict[str, Any], list[Tensor]]:
    """Return the facts of some weights and their optimizer that all ranks must share, and the optimizer's tensors."""
    known = optimizer.state
    states = [
        (index, *entry) for index, weight in enumerate(parameters) if weight in known for entry in known[weight].items()
    ]
    # Strides too: gradients and weights travel in the order in which they lie in memory.
    shapes = [(tuple(weight.shape), weight.stride(), str(weight.dtype)) for weight in parameters]
    outline = [
        (*place, value if isinstance(value, (int, float)) else [tuple(tensor.shape) for tensor in tensors_in(value)])
        for *place, value in states
    ]
    facts = {
        "optimizer": kind(optimizer),
        "numbers in its groups": Numbers(read_hyper_parameters(optimizer)).count,
        "parameters": f"{len(shapes)} of shapes and strides with checksum {_checksum(shapes)}",
        "state of the optimizer": f"{len(states)} entries with checksum {_checksum(outline)}",
    }
    return facts, list(tensors_in([value for *_, value in states]))


def _checksum(values: list[Any]) -> str:
    return f"{zlib.crc32(repr(values).encode()):08x}"
