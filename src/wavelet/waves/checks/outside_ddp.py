"""Stopping a loss before it calls a DDP module outside the engine's model.

That module's collectives need one ordinary forward and backward per batch on every rank, so the engine may neither
check, split nor skip.
"""

from __future__ import annotations

from collections.abc import Container

from torch import nn

from wavelet._utils._torch.wrappers import involves_other_ranks
from wavelet.waves.refusal import Code, Refusal, Refused

CALLS_DDP = Refusal(Code.COMMUNICATES, "the loss calls a DistributedDataParallel module outside the model")


class CallsDDP(Refused):
    """The loss was about to call ``wrapper``."""

    def __init__(self, wrapper: nn.Module) -> None:
        super().__init__(*CALLS_DDP)
        self.wrapper = wrapper


def is_outside_ddp(module: nn.Module, model_ids: Container[int]) -> bool:
    """Whether a call of the module would involve other ranks, given the ids of the model's modules."""
    if not isinstance(module, nn.parallel.DistributedDataParallel) or id(module) in model_ids:
        return False
    is_bypassed = "forward" in vars(module) and id(module.module) in model_ids  # by an integration
    return not is_bypassed and involves_other_ranks(module)
