"""Fuses the GELU that transformers writes as eight operators, as in GPT-2, ALBERT and T5 v1.1.

The eight keep four tensors of a model's widest size for the backward, and torch's own operator keeps one.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any

from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch.patches import NoticingPatch, wrap_attribute
from wavelet._utils.blame import delegate
from wavelet.decisions.refusal import Feature
from wavelet.optimizations.kernels.interface import Handler, Kernel

_WRITTEN_OUT = "NewGELUActivation", "FastGELUActivation", "AccurateGELUActivation"
"""All three compute the approximation by tanh."""


class FusedGelu(Kernel):
    """Replaces the forward of the written-out GELU modules with ``F.gelu``."""

    feature = Feature.FUSED_GELU
    added_operators = frozenset({"GeluBackward0"})

    @staticmethod
    def suits(modules: Sequence[nn.Module]) -> bool:
        return not set(_classes()).isdisjoint(map(type, modules))

    def handlers(self) -> dict[Any, Handler]:
        """Return no handlers, since no single operator shows that it belongs to the formula."""
        return {}

    def replacing_modules(self, is_in_reach: Callable[[], bool]) -> AbstractContextManager[Any]:
        def takes_call() -> bool:
            if not is_in_reach():
                return False
            self._ledger.used.add(self.feature)
            return True

        return _PATCH.reporting_to(takes_call)


def _classes() -> list[type]:
    activations = sys.modules.get("transformers.activations")
    return [getattr(activations, name) for name in _WRITTEN_OUT if hasattr(activations, name)]


def _fused(written_out: Callable[[nn.Module, Tensor], Tensor]) -> Callable[[nn.Module, Tensor], Tensor]:
    def forward(module: nn.Module, input: Tensor) -> Tensor:  # callers may pass it by this name
        if any(takes_call() for takes_call in _PATCH.listeners):
            return F.gelu(input, approximate="tanh")
        return delegate(written_out, module, input)

    return forward


def _install(stack: ExitStack) -> None:
    for kind in _classes():
        wrap_attribute(stack, kind, "forward", _fused)


_PATCH = NoticingPatch("activations", _install)
