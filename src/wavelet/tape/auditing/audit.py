"""Compares a result of Wavelet's with torch's on the same operands, for ``audit=N``."""

from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch import processor
from wavelet.tape.errors import AuditError
from wavelet.tape.savings import ReplayCause

_TOLERANCE = 1e-3
"""The relative error that one result may have in float32. Rounding gives about 1e-6, and more where terms cancel."""
_TOLERANCE_IN_16_BITS = 5e-2
"""One rounding to bfloat16 errs by 4e-3, and the waiting rows of a last layer are compared after a dozen."""


def compare(operator: Any, found: Tensor, wanted: Tensor, switch: str) -> None:
    """Raise `AuditError` if two results differ by more than rounding. Entries that torch makes infinite do not count.

    Args:
        operator: The function that has made the result, or its name.
        found, wanted: Wavelet's result and torch's.
        switch: The argument of `wavelet.optimize` that leaves the operator to torch.
    """
    if (found.shape, found.dtype) != (wanted.shape, wanted.dtype):
        _fail(operator, f"is {found.dtype} {tuple(found.shape)} for {wanted.dtype} {tuple(wanted.shape)}", switch)
    if not found.is_floating_point():  # rounding may flip a comparison or an argmax
        return
    is_rounded = torch.is_autocast_enabled(found.device.type) or processor.current().rounds_any_float32()
    tolerance = _TOLERANCE_IN_16_BITS if is_rounded or found.dtype in processor.HALVES else _TOLERANCE
    is_finite = wanted.isfinite()
    found, wanted = (tensor.detach().double().where(is_finite, 0.0) for tensor in (found, wanted))
    distance, size = float(torch.dist(found, wanted)), float(wanted.norm())
    if not distance <= tolerance * size:  # NaN fails too
        _fail(operator, f"differs from torch's by {distance:.2g}, where its norm is {size:.2g}", switch)


def _fail(operator: Any, finding: str, switch: str) -> None:
    cause = ReplayCause.of(operator)
    raise AuditError(
        f"Wavelet's result of {cause.operator} at {cause.file}:{cause.line} {finding}. Please report this, and pass "
        f"{switch} to wavelet.optimize until it is mended."
    )
