"""The side effects and other behaviour of an audit's plain run, which decide what other runs the audit can replace."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import nn

from wavelet._utils._torch.tensors import has_storage, storage_id
from wavelet.devices import tensors_in
from wavelet.safety.checks.sandbox import Sandbox
from wavelet.safety.state.module_changes import ModuleChanges

_DIMENSIONS_OF_FEATURES = 3
"""The dimensions of per-token features. The audit compares an output with fewer dimensions at its padding too."""


class Conduct(NamedTuple):
    """What one plain forward and backward did besides computing their results.

    Args:
        has_dropout: Whether the run had dropout, which the audit turned off.
        needs_sandbox: Whether the run changes a module, a tensor or a generator of its own, other than the model's
            buffers.
        leaves_no_trace: Whether the run changes nothing at all, not even a variable or the random state.
        returns_features: Whether an output may show the values that stand in for skipped tokens.
    """

    has_dropout: bool
    needs_sandbox: bool
    leaves_no_trace: bool
    returns_features: bool


def needs_sandbox(model: nn.Module, sandbox: Sandbox, modules: ModuleChanges) -> bool:
    """Compute `Conduct.needs_sandbox` for a run that has not been undone yet.

    ``sandbox`` has logged the run's writes to tensors and its use of generators. ``modules`` holds the snapshots of the
    modules from before the run.
    """
    buffers = {storage_id(buffer) for buffer in model.buffers() if has_storage(buffer)}
    if sandbox.has_own_generator or not sandbox.written <= buffers:
        return True
    own_names = {name for name, _ in model.named_buffers(remove_duplicate=False)}
    return any(change.name.strip(".") not in own_names for change in modules.changes())


def has_features(outputs: Mapping[str, Any]) -> bool:
    """Whether any output may have a vector for each token."""
    return any(tensor.dim() >= _DIMENSIONS_OF_FEATURES for tensor in tensors_in(dict(outputs)))
