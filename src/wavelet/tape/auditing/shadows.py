"""Audits the rules: each entry of an audited tape is replayed at once, without a graph, into *shadow* tensors.

The known values are written into each shadow, so every operator is compared on the operands that it really got.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from wavelet.tape.auditing import audit
from wavelet.tape.lazy.parts import KnownPart, Marked
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.arguments import find_arguments, map_arguments
from wavelet.tape.recording.held import HeldTensor
from wavelet.tape.recording.tape import RECORDED, Cell, TapeEntry, as_results


def audit_entry(operator: Any, entry: TapeEntry, results: Sequence[Any]) -> None:
    """Compare all that is computed of an operator's results with torch's. Raises `AuditError` if they differ."""
    if any(
        cell.shadow is None for cell in find_arguments((entry.args, entry.kwargs), Cell)
    ):  # its forward had no audit
        return
    with torch.no_grad():
        args, kwargs = map_arguments((entry.args, entry.kwargs), _shadow_of, RECORDED)
        wanted = entry.func(*args, **kwargs)
        for result, shadow in zip(results, as_results(args[0] if wanted is None else wanted), strict=True):
            if type(result) is LazyTensor:
                _audit_part(operator, result.part, shadow)
                result.cell.shadow = shadow
            elif isinstance(result, Tensor):
                audit.compare(operator, result, shadow, "skip=False")


def _shadow_of(operand: Cell | HeldTensor) -> Tensor:
    if isinstance(operand, HeldTensor):
        return operand.tensor
    assert operand.shadow is not None
    return operand.shadow.clone()  # the operator may write to it


def _audit_part(operator: Any, part: KnownPart, shadow: Tensor) -> None:
    for wanted, values in part.pieces:
        known = part.gathered(wanted, values) if type(part) is Marked else values
        audit.compare(operator, known, part.gathered(wanted, shadow), "skip=False")
    part.write_into(shadow)
