"""Puts NaN into one sample to find out whether a module mixes samples, in which case it must not run in microbatches.

A NaN survives a factor of zero. So it also shows mixing that has no effect in this batch, such as mixup whose
coefficient happens to be one.

For example, the first of four texts gets embeddings of NaN. After ``1.0 * x + 0.0 * x.flip(0)`` the last has them too.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import EagerDispatchMode
from wavelet._utils.blame import delegate
from wavelet.decisions.faults import is_due_to_the_loss
from wavelet.decisions.refusal import Refused
from wavelet.engine.runner.inside.calls import ModuleCall, leaves_of
from wavelet.safety.checks.sandbox import DroppedActivations, Sandbox


def reaches_other_samples(call: ModuleCall, indexes: Collection[int]) -> bool:
    """Whether NaN in the first sample reaches another sample's outputs.

    On a GPU the answer is no, since a kernel's assertion on NaN ends the process.

    Args:
        call: A recorded call of the module, which can be repeated. Its ``with_rows`` names the batched arguments.
        indexes: The positions of the outputs to examine, in the flattened result. They must have no NaN otherwise.
    """
    with_rows = {name: call.tensors[name] for name in call.with_rows}
    if not all(tensor.is_cpu for tensor in with_rows.values()):
        return False
    ids = [tensor for tensor in with_rows.values() if not tensor.is_floating_point()]
    # A vector of real numbers holds targets or time steps, and no features.
    features = {name: tensor for name, tensor in with_rows.items() if tensor.is_floating_point() and tensor.dim() > 1}
    try:
        with Sandbox(call.module), DroppedActivations(call.module), _PoisonedLookups(ids):
            given = {name: _poisoned(tensor.clone()) for name, tensor in features.items()}
            outputs = leaves_of(call.run(call.piece(list(range(call.size))), given).result)
    except Exception as error:
        if isinstance(error, Refused) or is_due_to_the_loss(error):  # it rejects NaN, so this shows nothing
            return False
        raise
    return any(bool(outputs[index][1:].isnan().any()) for index in indexes)


class _PoisonedLookups(EagerDispatchMode):
    """Makes the first sample's embeddings NaN, wherever some of ``ids`` are looked up."""

    def __init__(self, ids: list[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._ids = ids

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = delegate(func, *args, **(kwargs or {}))
        if func is torch.ops.aten.embedding.default and any(map(args[1].equal, self._ids)):
            return _poisoned(result)
        return result


def _poisoned(tensor: Tensor) -> Tensor:
    tensor[0] = math.nan
    return tensor
