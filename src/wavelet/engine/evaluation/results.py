"""The result of an evaluated function: what its caller gets of it, and what an audit compares of it."""

from __future__ import annotations

from typing import Any

import numpy
import torch
from torch import Tensor

from wavelet._utils._torch.interception import current_mode, without_modes
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices import map_inside
from wavelet.devices.batches import is_array_of_numbers
from wavelet.engine.runner.audit.outcome import ARBITRARY
from wavelet.model.outputs import is_cache
from wavelet.optimizations.shadows.mode import Shadows
from wavelet.optimizations.skipping.deferred import computed


def with_ordinary_tensors(result: Any) -> Any:
    """Compute the deferred tensors in a result, while its forward is still running.

    A view such as ``hidden[:, 0]`` is copied if the rest of its memory holds made-up values, which must not survive.
    """
    shadows = _current_shadows()

    def ordinary(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            return leaf
        tensor = computed(leaf)
        has_shadow = shadows is not None and shadows.has_any([tensor])
        return tensor.clone() if has_shadow and tensor.nbytes < tensor.untyped_storage().nbytes() else tensor

    with without_modes():
        return map_inside(result, ordinary, enters=lambda item: not callable(item))


def comparable_outputs(result: Any) -> dict[str, list[Any]]:
    """Return the tensors, numbers and strings in a result, and which entries of each tensor are arbitrary.

    Those entries are set to zero, so that they do not count as made-up values that survive the forward. The tensors
    are flattened, since an audit would excuse all padding of one that has the shape of the tokens.
    """
    shadows = _current_shadows()
    values: list[Any] = []
    masks: list[Tensor] = []

    def collect(leaf: Any) -> Any:
        is_numeric = isinstance(leaf, (float, numpy.number)) or is_array_of_numbers(leaf)
        value = torch.from_numpy(numpy.array(leaf)) if is_numeric else leaf
        if isinstance(value, Tensor) and is_plain_memory(value):
            is_arbitrary = None if shadows is None else shadows.arbitrary_entries(value)
            values.append((value if is_arbitrary is None else value.masked_fill(is_arbitrary, 0)).detach().flatten())
            masks.append(torch.tensor(False, device="cpu") if is_arbitrary is None else is_arbitrary.flatten())
        elif isinstance(value, (int, str)):
            values.append(value)
        return leaf

    with without_modes():
        map_inside(result, collect, enters=lambda item: not (callable(item) or is_cache(item)))
    return {"result": values, ARBITRARY: masks}


def _current_shadows() -> Shadows | None:
    mode = current_mode()
    return None if mode is None else mode.ledger.shadows
