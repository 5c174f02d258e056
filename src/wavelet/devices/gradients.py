"""Accumulates, averages, scales and checks lists of gradients, in which some may be missing."""

import itertools
import math
import operator
from collections.abc import Iterable, Sequence
from itertools import compress

import numpy
import torch
from torch import Tensor, nn

from wavelet._utils._torch import foreach

Gradients = list[Tensor | None]
"""One gradient per parameter, in the order of ``model.parameters()``, with None for a parameter that has none."""


def add_(total: Gradients, newer: Sequence[Tensor | None], owned: Sequence[bool] | None = None) -> None:
    """``total += newer``, in place where possible; a missing gradient counts as zero if the other is there.

    Args:
        total: The running sums, which are updated. A missing entry takes over the tensor from ``newer``, so the caller
            must not use ``newer`` afterwards, unless ``owned`` is given.
        newer: The gradients to add, which this call does not modify.
        owned: Whether each entry of ``total`` may be written in place; the others are replaced. If this is given,
            entries of ``newer`` are copied instead of taken over.
    """
    written: list[Tensor] = []
    added: list[Tensor] = []
    for index, (old, new) in enumerate(zip(total, newer, strict=True)):
        if new is None:
            continue
        if old is None:
            total[index] = new if owned is None else new.clone()
        elif old.layout == new.layout == torch.strided and (owned is None or owned[index]):
            written.append(old)
            added.append(new)
        else:
            total[index] = new + old if old.is_sparse else old + new  # torch adds dense + sparse, but not the reverse
    if written:
        foreach.add_(written, added)


def divide_(gradients: Gradients, divisor: float) -> None:
    """Divide each gradient in place."""
    dense, others = _by_layout(gradients)
    if dense:
        _divide_dense_(dense, divisor)
    for gradient in others:
        gradient.div_(divisor)


def _divide_dense_(gradients: list[Tensor], divisor: float) -> None:
    if gradients[0].is_cpu and float(numpy.float32(divisor)) == divisor:
        # The CPU would convert a Python number to a tensor for each gradient, at three times the cost of dividing.
        foreach.div_(gradients, [torch.tensor(divisor, dtype=torch.float32, device="cpu")] * len(gradients))
    else:
        foreach.div_(gradients, divisor)


def multiply_(gradients: Gradients, factor: float) -> None:
    """Multiply each gradient in place."""
    dense, others = _by_layout(gradients)
    if dense:
        foreach.mul_(dense, factor)
    for gradient in others:
        gradient.mul_(factor)


def _by_layout(gradients: Gradients) -> tuple[list[Tensor], list[Tensor]]:
    present = [gradient for gradient in gradients if gradient is not None]
    dense = [gradient for gradient in present if gradient.layout == torch.strided]
    return dense, [gradient for gradient in present if gradient.layout != torch.strided]


def mean_of_window(window: Sequence[Gradients], size: int) -> Gradients:
    """The sum of ``window``, from the oldest to the newest, divided by ``size``.

    Consumes the oldest entry if the window is full; the others stay as they are.
    """
    if len(window) == size > 1 and all(map(_are_all_dense, window)):
        summed: list[Tensor] = list(window[0])  # type: ignore[arg-type]
        for newer in window[1:]:
            foreach.add_(summed, newer)  # type: ignore[arg-type]
        _divide_dense_(summed, size)
        return list(summed)
    total = list(window[0])
    owned = [len(window) == size and gradient is not None for gradient in total]
    for newer in window[1:]:
        add_(total, newer, owned)
        owned = [is_owned or new is not None for is_owned, new in zip(owned, newer, strict=True)]
    total = [part if is_owned or part is None else part.clone() for is_owned, part in zip(owned, total, strict=True)]
    if size > 1:
        divide_(total, size)
    return total


def midpoints(older: Gradients, newer: Gradients) -> Gradients:
    """Return the mean of a full window of two. It takes one pass over memory and not two, but rounds differently.

    ``older`` and ``newer`` are the window's two lists of gradients. The tensors of ``older`` may be overwritten.
    """
    are_dense = [_are_all_dense([old, new]) for old, new in zip(older, newer, strict=True)]
    if any(are_dense):
        foreach.lerp_(list(compress(older, are_dense)), list(compress(newer, are_dense)), 0.5)  # type: ignore[arg-type]
    pairs = zip(older, newer, are_dense, strict=True)
    return [old if is_dense else mean_of_window([[old], [new]], 2)[0] for old, new, is_dense in pairs]


def _are_all_dense(gradients: Gradients) -> bool:
    """Whether there are gradients, and none of them is missing or sparse."""
    return bool(gradients) and all(g is not None and g.layout is torch.strided for g in gradients)


def all_finite(gradients: Gradients) -> bool:
    """Whether every gradient is finite; waits for the device."""
    values = [g.coalesce().values() if g.is_sparse else g for g in gradients if g is not None]
    values = [value for value in values if value.numel()]
    if not values:
        return True
    # Exact waves know the 2-norm without waiting for the gradient, but it may overflow by itself.
    return any(_are_finite(foreach.norm(values, order)) for order in (2, math.inf))


def _are_finite(norms: Sequence[Tensor]) -> bool:
    return bool(torch.stack([norm.float() for norm in norms]).isfinite().all())


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source into its target, with one fast foreach call for each dtype and device."""
    fitting: dict[tuple[torch.dtype, torch.device], tuple[list[Tensor], list[Tensor]]] = {}
    for target, source in zip(targets, sources, strict=True):
        written, read = fitting.setdefault((target.dtype, target.device), ([], []))
        written.append(target)
        read.append(source)
    for written, read in fitting.values():
        foreach.copy_(written, read)


def of_trained(parameters: Sequence[nn.Parameter], gradients: Gradients) -> Gradients:
    """Return the gradients with None for each frozen parameter, which may still have one from before it was frozen."""
    return [
        gradient if parameter.requires_grad else None for parameter, gradient in zip(parameters, gradients, strict=True)
    ]


def has_gradients(parameters: Iterable[Tensor]) -> bool:
    """Whether any parameter has a ``.grad``. Each step asks, so this makes no Python call for each parameter."""
    return any(map(operator.is_not, map(operator.attrgetter("grad"), parameters), itertools.repeat(None)))


def take_gradients(parameters: Sequence[Tensor]) -> Gradients:
    """Return the parameters' gradients, and set each ``.grad`` to None."""
    gradients: Gradients = []
    for parameter in parameters:
        gradients.append(parameter.grad)
        parameter.grad = None
    return gradients


def give_gradients(parameters: Sequence[Tensor], gradients: Gradients) -> None:
    """Assign gradients from `take_gradients` to the parameters' ``.grad``. An empty list changes nothing."""
    for parameter, gradient in zip(parameters, gradients, strict=False):
        parameter.grad = gradient


def has_nonzero(gradient: Tensor) -> Tensor:
    """Return whether any element is nonzero, as a tensor, so that the host need not wait for a GPU."""
    if gradient.is_cpu and gradient.numel() and not gradient.is_complex():
        has_norm = torch.linalg.vector_norm(gradient) != 0  # which exact waves know, but which may underflow
        return has_norm or torch.stack(gradient.aminmax()).any()  # the CPU's any() is slow for floats
    return gradient.any()
