"""Runs a script's Adam and AdamW in torch's fused kernel on a CPU, and on the used rows alone of a large table.

The patch is below the optimizer, so its groups, its state and its hooks stay as they are.
"""

import importlib
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.patches import Patch, lend_attribute
from wavelet.devices.zeros import release_as_zeros_
from wavelet.engine.optimizers.optimizer_step import may_fuse, suits_fused_kernel
from wavelet.engine.optimizers.table_rows import LARGE_TABLE, few_used_rows, write_step
from wavelet.tape.forward import here
from wavelet.tape.scopes import leave_alone

_Lists = tuple[list[Tensor], ...]
_NUM_LISTS = 6
"""The weights, their gradients, three kinds of moments, and the step counters."""


def _adam(original: Callable[..., None], *tensors: list[Tensor], **options: Any) -> None:
    if torch.compiler.is_compiling() or here.scope is leave_alone or not _is_eligible(tensors, options):
        original(*tensors, **options)
        return
    step = partial(original, **{**options, "fused": True})
    weights = tensors[0]
    dense_positions = []
    for position, weight in enumerate(weights):
        if weight.numel() < LARGE_TABLE or not _step_used_rows(step, _at(tensors, [position]), options):
            dense_positions.append(position)
    step(*_at(tensors, dense_positions))
    if not options.get("fused"):
        torch.autograd.graph.increment_version(weights)  # as the loop does, so that a stale graph still raises


def _at(tensors: _Lists, positions: list[int]) -> _Lists:
    """Select some of the weights. The list of maxima is empty without ``amsgrad``."""
    return tuple([of_kind[position] for position in positions] if of_kind else [] for of_kind in tensors)


def _step_used_rows(step: Callable[..., None], tensors: _Lists, options: dict[str, Any]) -> bool:
    """Update one weight through a copy of its used rows, if that pays, and return whether it was updated."""
    table, gradient, *moments, counter = (of_kind[0].data for of_kind in tensors if of_kind)
    rows = few_used_rows(table, [gradient, *moments], options)
    if rows is None:
        return False
    stepped, used_gradient, *used_moments = (tensor.index_select(0, rows) for tensor in (table, gradient, *moments))
    is_first_step = counter.item() == 0
    step([stepped], [used_gradient], used_moments[:1], used_moments[1:2], used_moments[2:], [counter])
    write_step(table, rows, stepped, options)
    for moment, used in zip(moments, used_moments, strict=True):
        if is_first_step:  # torch has written zeros to all rows, which take memory and are slow to search
            release_as_zeros_(moment)
        moment.index_copy_(0, rows, used)
    return True


def _is_eligible(tensors: _Lists, options: dict[str, Any]) -> bool:
    """Whether this is a call as ``Adam.step`` makes it, for weights on the CPU, and may use the fused kernel."""
    if len(tensors) != _NUM_LISTS or options.get("grad_scale") is not None or options.get("found_inf") is not None:
        return False
    group = {**options, "betas": (options.get("beta1"), options.get("beta2"))}
    if not options.get("fused") and not may_fuse(group):
        return False
    weights, gradients, means, squares, maxima, counters = tensors
    per_weight = zip(weights, gradients, means, squares, *([maxima] if maxima else []), strict=True)
    has_usual_counters = all(counter.dtype is torch.float32 for counter in counters)
    return has_usual_counters and all(own[0].is_cpu and suits_fused_kernel(*own) for own in per_weight)


def _install(stack: ExitStack) -> None:
    module = importlib.import_module("torch.optim.adam")  # the package hides its submodules
    lend_attribute(stack, module, "adam", partial(_adam, module.adam))


FUSED_ADAM = Patch("fused adam", _install)
