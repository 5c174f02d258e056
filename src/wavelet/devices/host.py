"""Reading a GPU's tensors on the host with few waits, since each wait leaves the GPU idle until the next launch.

A batch's integer fields are copied once, and what a step must verify is read once, after its backward.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from wavelet._utils._torch.tensors import version_of


class _Copies(threading.local):
    """The current batch's fields that are yet to be copied to the host, and the copies with their sources' versions."""

    waiting: Sequence[Tensor] = ()
    known: WeakIdKeyDictionary | None = None


_copies = _Copies()


@contextmanager
def host_copies(fields: Sequence[Tensor]) -> Iterator[None]:
    """Surround the work on one batch. Inside, the first `on_host` of one of these ``fields`` copies all of them."""
    before = _copies.waiting, _copies.known
    _copies.waiting = [field for field in fields if field.is_cuda and describes_samples(field)]
    _copies.known = WeakIdKeyDictionary()
    try:
        yield
    finally:
        _copies.waiting, _copies.known = before


def describes_samples(field: Tensor) -> bool:
    """Whether a field may hold token ids, masks, labels or weights, as opposed to images or features."""
    is_plain = type(field) is Tensor and field.layout == torch.strided and not field.is_nested
    return is_plain and field.dim() <= (2 if field.is_floating_point() else 3)


def on_host(tensor: Tensor) -> Tensor:
    """Return a read-only CPU version of a tensor. This waits for the GPU unless a host copy is cached."""
    if tensor.is_cpu:
        return tensor
    if any(tensor is field for field in _copies.waiting):
        fields, _copies.waiting = _copies.waiting, ()
        copies = [field.detach().to("cpu", non_blocking=True) for field in fields]
        for device in {field.device for field in fields}:
            torch.cuda.current_stream(device).synchronize()
        for field, values in zip(fields, copies, strict=True):
            remember(field, values)
    if (found := known_values(tensor)) is None:
        remember(tensor, found := tensor.detach().cpu())
    return found


def known_values(tensor: Tensor) -> Tensor | None:
    """Return the cached host copy of a GPU tensor, or None if there is none or it is stale."""
    version, values = _copies.known.get(tensor, (-1, None)) if _copies.known else (-1, None)
    return values if version == version_of(tensor) else None


def remember(tensor: Tensor, values: Tensor) -> None:
    """Cache ``values`` as the host copy of a GPU tensor's current version."""
    if _copies.known is not None and describes_samples(tensor):
        _copies.known[tensor] = version_of(tensor), values


def derived(tensor: Tensor, change: Callable[[Tensor], Tensor]) -> Tensor:
    """Return ``change(tensor)``. If ``tensor`` has a host copy, apply ``change`` to it too and cache the result."""
    result = change(tensor)
    if tensor.is_cuda and result is not tensor:
        values = on_host(tensor) if any(tensor is field for field in _copies.waiting) else known_values(tensor)
        if values is not None:
            remember(result, change(values))
    return result


def rows_of(tensor: Tensor, rows: Sequence[int]) -> Tensor:
    """Return ``tensor[rows]``. On a GPU that expression would wait while it copies the list."""
    index = torch.tensor(rows, dtype=torch.long, device="cpu")
    return derived(tensor, lambda field: field[send(index, field.device)])


def send(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a tensor on ``device``. A copy to a CUDA device does not wait, and its source may be written at once."""
    if device.type != "cuda":  # MPS and the host would read memory that is not complete yet
        return tensor.to(device)
    if not tensor.is_cpu or tensor.layout != torch.strided or tensor.requires_grad:
        return tensor.to(device, non_blocking=True)
    pinned = torch.empty_like(tensor, pin_memory=True, device="cpu").copy_(tensor)  # torch keeps it until it is read
    remember(sent := pinned.to(device, non_blocking=True), pinned)
    return sent
