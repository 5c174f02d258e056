"""Compares each call of a kernel with torch's operator, during an audit.

In a deep network, other rounding switches a few ReLUs, which moves the gradient by a percent. So a comparison from end
to end would fail a sound kernel, or need a tolerance in which a wrong one could hide. Instead:

1. Each replaced operator is compared with torch's, on the operands that it really gets.
2. If they differ by more than `TOLERANCE`, float64 decides, since torch may be the less accurate one.
3. The forward goes on with torch's values. No ReLU switches then, and the audit's own comparison covers all the rest.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from wavelet.decisions.refusal import Feature
from wavelet.devices.convolutional.strides import is_channels_last, with_usual_strides
from wavelet.optimizations.ledger import Ledger

TOLERANCE = 1e-4
"""The relative error that one result may have. The kernels have about 1e-6."""

_MARGIN = 16
"""Where large terms cancel, a result may be so many times as far from float64 as torch's. Winograd's is about five."""

Results = Sequence[Tensor | None]


class OwnResults:
    """Compares the results of one call of a fast kernel with torch's.

    Args:
        ledger: The record of the audited run. A wrong result is noted there, and fails the audit.
        feature: The kernel that is blamed for a wrong result.
    """

    def __init__(self, ledger: Ledger, feature: Feature) -> None:
        self._ledger = ledger
        self._feature = feature
        self._is_in_our_layout = ledger.is_in_our_layout

    @classmethod
    def in_audit(cls, ledger: Ledger, feature: Feature) -> OwnResults | None:
        """Return an instance if the ledger's run is compared with the plain loop, and otherwise None."""
        return None if ledger.stand_ins is None else cls(ledger, feature)

    def replace(self, name: str, found: Tensor, in_torch: Callable[..., Tensor], *operands: Any) -> None:
        """Compare the result of a forward, and write torch's over it, unseen by autograd."""
        (wanted,) = self.compare(name, [found], lambda *plain: [in_torch(*plain)], *operands)
        assert wanted is not None
        found.data.copy_(wanted)

    @torch.no_grad()
    def compare(self, name: str, found: Results, in_torch: Callable[..., Results], *operands: Any) -> Results:
        """Compare the ``found`` results with ``in_torch(*operands)``, and return torch's results."""
        plain = list(map(self._as_in_plain_loop, operands))
        wanted = [_laid_out_like(*pair) for pair in zip(found, in_torch(*plain), strict=True)]
        if max(map(_error, found, wanted)) <= TOLERANCE and not self._ledger.is_measuring:
            return wanted
        for ours, torch_result, exact in zip(found, wanted, in_torch(*map(_widened, plain)), strict=True):
            error = _error(ours, exact)
            if error > max(TOLERANCE, _MARGIN * _error(torch_result, exact)):
                self._ledger.note_wrong_result(self._feature, name, error)
        return wanted

    def _as_in_plain_loop(self, operand: Any) -> Any:
        """Return an operand in the plain loop's layout. Vectors are copied, since they may be running statistics."""
        if not isinstance(operand, Tensor):
            return operand
        if operand.dim() == 1:
            return operand.clone()
        is_users_layout = operand.dim() != 4 or (is_channels_last(operand) and not self._is_in_our_layout)
        return operand if is_users_layout else with_usual_strides(operand)


def _laid_out_like(found: Tensor | None, wanted: Tensor | None) -> Tensor | None:
    if found is None or wanted is None or found.stride() == wanted.stride():
        return wanted
    return torch.empty_like(found).copy_(wanted)


def _widened(operand: Any) -> Any:
    return operand.double() if isinstance(operand, Tensor) and operand.is_floating_point() else operand


def _error(found: Tensor | None, wanted: Tensor | None) -> float:
    if found is None or wanted is None:
        return 0.0 if found is wanted else math.inf
    distance = float(torch.dist(found, wanted))
    if not math.isfinite(distance) and torch.equal(found.isfinite(), wanted.isfinite()):
        found, wanted = (tensor.double().nan_to_num(0.0, 0.0, 0.0) for tensor in (found, wanted))
        distance = float(torch.dist(found, wanted))
    if not distance:
        return 0.0
    size = float(wanted.norm())
    return distance / size if size and math.isfinite(distance) else math.inf
