"""Runs a script's Adam and AdamW in torch's fused kernel, where torch would loop over the weights on a CPU.

The patch is below the optimizer, so its groups, its state and its hooks stay as they are.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.patches import Patch, lend_attribute
from wavelet.engine.optimizers.optimizer_step import may_fuse, suits_fused_kernel
from wavelet.tape.forward import here
from wavelet.tape.scopes import leave_alone

_NUM_LISTS = 6
"""The weights, their gradients, three kinds of moments, and the step counters."""


def _adam(original: Callable[..., None], *tensors: list[Tensor], **options: Any) -> None:
    if torch.compiler.is_compiling() or here.scope is leave_alone or not _is_eligible(tensors, options):
        original(*tensors, **options)
        return
    original(*tensors, **{**options, "fused": True})
    torch.autograd.graph.increment_version(tensors[0])  # as the loop does, so that a stale graph still raises


def _is_eligible(tensors: tuple[list[Tensor], ...], options: dict[str, Any]) -> bool:
    """Whether this is a call as ``Adam.step`` makes it, for weights on the CPU."""
    if len(tensors) != _NUM_LISTS or options.get("grad_scale") is not None or options.get("found_inf") is not None:
        return False
    if not may_fuse({**options, "betas": (options.get("beta1"), options.get("beta2"))}):
        return False
    weights, gradients, means, squares, maxima, counters = tensors
    per_weight = zip(weights, gradients, means, squares, *([maxima] if maxima else []), strict=True)
    has_usual_counters = all(counter.dtype is torch.float32 for counter in counters)
    return has_usual_counters and all(group[0].is_cpu and suits_fused_kernel(*group) for group in per_weight)


def _install(stack: ExitStack) -> None:
    module = importlib.import_module("torch.optim.adam")  # the package hides its submodules
    lend_attribute(stack, module, "adam", partial(_adam, module.adam))


FUSED_ADAM = Patch("fused adam", _install)
