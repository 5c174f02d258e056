"""Runs a script's Adam and AdamW in torch's fused kernel, and on a CPU on the used rows alone of a large table.

The patch is below the optimizer, so its groups, its state and its hooks stay as they are.

Each weight's kernel depends on that weight alone. Under exact waves, the ranks divide one step into different calls,
and must still get the same bits.
"""

import importlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet._utils._torch.lookups import finish_all_updates
from wavelet._utils._torch.patches import Patch, lend_attribute
from wavelet.devices.zeros import release_as_zeros_
from wavelet.exact_waves.steps import SURROUNDINGS
from wavelet.optimizers.optimizer_step import may_fuse, suits_fused_kernel
from wavelet.optimizers.table_rows import LARGE_TABLE, few_used_rows, write_step
from wavelet.tape.entry.scopes import Scope, leave_alone
from wavelet.tape.forward import here

_Lists = tuple[list[Tensor], ...]
_NUM_LISTS = 6
"""The weights, their gradients, three kinds of moments, and the step counters."""


def _adam(original: Callable[..., None], *tensors: list[Tensor], **options: Any) -> None:
    is_left_alone = torch.compiler.is_compiling() or here.scope is leave_alone
    if is_left_alone or not (suited := _suited_positions(tensors, options, "cpu")):
        original(*tensors, **options)
        return
    if others := sorted({*range(len(tensors[0]))} - {*suited}):
        original(*_at(tensors, others), **options)
    step = partial(original, **{**options, "fused": True})
    weights = tensors[0]
    dense_positions = []
    for position in suited:
        if weights[position].numel() < LARGE_TABLE or not _step_used_rows(step, _at(tensors, [position]), options):
            dense_positions.append(position)
    step(*_at(tensors, dense_positions))
    if not options.get("fused"):  # as the loop does, so that a stale graph still raises
        torch.autograd.graph.increment_version([weights[position] for position in suited])


def _adam_on_gpu(original: Callable[..., None], *tensors: list[Tensor], **options: Any) -> None:
    """The kernel counts the steps on the GPU. It gets copies, so that the optimizer's own counters stay on the host."""
    is_left_alone = torch.compiler.is_compiling() or here.scope is leave_alone or options.get("fused")
    suited = [] if is_left_alone else _suited_positions(tensors, options, "cuda")
    if not suited or len(suited) < len(tensors[0]) or not _has_counters_on_host(tensors):
        original(*tensors, **options)
        return
    *others, counters = tensors
    weights = tensors[0]
    copies = torch.stack(counters).to(weights[0].device, non_blocking=True).unbind()
    original(*others, list(copies), **{**options, "fused": True})
    foreach.add_(counters, 1)
    torch.autograd.graph.increment_version(weights)


def _has_counters_on_host(tensors: _Lists) -> bool:
    weights, *_, counters = tensors
    has_one_device = len({weight.device for weight in weights}) == 1
    return has_one_device and all(counter.is_cpu and not counter.dim() for counter in counters)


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


def _suited_positions(tensors: _Lists, options: dict[str, Any], device_type: str) -> list[int]:
    """In a call as ``Adam.step`` makes it, find the weights on such a device that may use the fused kernel."""
    if len(tensors) != _NUM_LISTS or options.get("grad_scale") is not None or options.get("found_inf") is not None:
        return []
    group = {**options, "betas": (options.get("beta1"), options.get("beta2"))}
    if not options.get("fused") and not may_fuse(group):
        return []
    weights, gradients, means, squares, maxima, counters = tensors
    per_weight = zip(weights, gradients, means, squares, *([maxima] if maxima else []), strict=True)
    # The kernel advances all counters before it updates any weight. A weight that is listed twice has one counter too.
    num_uses = Counter(counter.data_ptr() for counter in counters)
    return [
        position
        for position, (own, counter) in enumerate(zip(per_weight, counters, strict=True))
        if own[0].device.type == device_type
        and counter.dtype is torch.float32
        and num_uses[counter.data_ptr()] == 1
        and suits_fused_kernel(*own)
    ]


@contextmanager
def _in_scope(scope: Scope | None) -> Iterator[None]:
    outer, here.scope = here.scope, scope
    try:
        yield
    finally:
        here.scope = outer


def _install(replacement: Callable[..., None], stack: ExitStack) -> None:
    module = importlib.import_module("torch.optim.adam")  # the package hides its submodules
    # A deferred step gets the kernel of its own time, since another rank may have made it then.
    finish_all_updates()
    lend_attribute(stack, module, "adam", partial(replacement, module.adam))
    SURROUNDINGS.append(capture := lambda: _in_scope(here.scope))
    stack.callback(SURROUNDINGS.remove, capture)
    stack.callback(finish_all_updates)


FUSED_ADAM = Patch("fused adam", partial(_install, _adam))
FUSED_ADAM_ON_GPU = Patch("fused adam on gpu", partial(_install, _adam_on_gpu))
