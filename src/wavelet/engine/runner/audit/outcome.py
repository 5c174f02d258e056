"""The results of one run of a batch in an audit, and their relative errors against another run's."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet.devices import tensors_in
from wavelet.engine.runner.audit.spilling import Spill
from wavelet.model.module_contents import Change
from wavelet.model.outputs import leaves_of, needs_padding, without_caches
from wavelet.safety.checks.projection import Comparison, Projection, norm_of
from wavelet.safety.state.module_changes import kept_values

GRADIENT = "gradient"
LOSS = "loss"
"""Two of the names under which `differences` returns errors."""
STATE = "value of "
"""The prefix of the names under which `differences` returns the errors of the user's variables."""

_SMALL = 1e-2
"""A loss or a statistic may be what is left of larger terms, so below this size differences count absolutely."""
_NOT_AVERAGED = 2
"""An output may differ by so many times the tolerance, since it is not averaged as a loss is."""
_TIES = 0.01
"""The share of an output's integers that rounding is taken to change, where two scores are nearly equal."""
_PIECES = 16
"""A large tensor is compared in so many pieces, so that the temporaries stay small beside it."""
_MIN_PIECE = 2**12
"""The fewest elements in a piece. Smaller pieces would only take longer."""

Kept = Callable[[], Tensor]
"""Returns a tensor, which may be in a file until then."""


class BatchOutcome(NamedTuple):
    """The results of a forward and a backward.

    Args:
        loss: The loss of the whole batch.
        outputs: The loss function's other outputs for the whole batch, by name.
        gradient: The projected gradients of the parameters, and of any other trained tensor, such as an input.
        buffers: The model's buffers after the forward.
        state: The numbers that the forward has left in the user's variables and objects, by name.
        attributes: The values that the forward has kept on modules, by name; None if they are not to be compared.
        has_stand_ins: Whether any token was skipped, so that made-up values have stood in for it.
        paddings: The masks of padding that the forward has skipped, and that the batch itself does not show.
        has_image_kernels: Whether the forward has used channels-last or the fast convolutions.
    """

    loss: float
    outputs: Mapping[str, Sequence[Kept]]
    gradient: Projection
    buffers: Sequence[Kept]
    state: Mapping[str, Sequence[Kept]]
    attributes: Mapping[str, Sequence[Kept]] | None
    has_stand_ins: bool = False
    paddings: Sequence[Tensor] = ()
    has_image_kernels: bool = False

    @property
    def is_finite(self) -> bool:
        """Whether the loss and the gradient are finite, so that a comparison with them means something."""
        return math.isfinite(self.loss) and math.isfinite(norm_of(self.gradient))


def kept(tensors: Iterable[Tensor], spill: Spill | None) -> list[Kept]:
    """Keep tensors for a comparison, in a file if one is given."""
    if spill is None:
        return [tensor.detach for tensor in tensors]
    packed = [spill.pack(tensor) for tensor in tensors]
    spill.move_all()  # before any write to them is undone
    return [partial(spill.unpack, tensor) for tensor in packed]


def kept_outputs(outputs: Mapping[str, Any], spill: Spill | None) -> dict[str, list[Kept]]:
    """Keep the numbers in the outputs of a loss function."""
    return {name: kept(_numbers_in(output), spill) for name, output in without_caches(outputs).items()}


def kept_attributes(changes: Iterable[Change], spill: Spill | None) -> dict[str, list[Kept]]:
    """Keep the numbers that a forward has left on modules."""
    return {place: kept(_numbers_in(values), spill) for place, values in kept_values(changes).items()}


def differences(
    model: nn.Module, found: BatchOutcome, wanted: BatchOutcome, paddings: Sequence[Tensor]
) -> dict[str, float]:
    """Return the error of each result. Outputs count only at real tokens, given the ``paddings`` of the batch.

    ``found`` is the outcome that is being audited, and ``wanted`` is the reference that it should match.
    """
    errors = {
        GRADIENT: _gradient_error(model, found, wanted),
        LOSS: abs(found.loss - wanted.loss) / max(abs(wanted.loss), _SMALL),
        "buffers": _largest_error(found.buffers, wanted.buffers, (), has_stand_ins=False),
    }
    paddings = [*paddings, *found.paddings]
    if found.has_stand_ins and needs_padding(wanted.outputs):
        paddings = ()
    for name, output in wanted.outputs.items():
        error = _largest_error(found.outputs.get(name, ()), output, paddings, has_stand_ins=found.has_stand_ins)
        errors[f"output {name!r}"] = error / _NOT_AVERAGED
    errors |= _errors_of_kept_values(found, wanted, paddings)
    # NaN is the worst error of all, but compares as false with any.
    return {name: math.inf if math.isnan(error) else error for name, error in errors.items()}


def keeps_numbers(outcome: BatchOutcome) -> bool:
    """Whether a forward has kept anything on modules, or more than counters in the user's variables."""
    in_variables = (tensor() for tensors in outcome.state.values() for tensor in tensors)
    return any((outcome.attributes or {}).values()) or any(tensor.is_floating_point() for tensor in in_variables)


def unequal_kept_values(first: BatchOutcome, second: BatchOutcome, paddings: Sequence[Tensor]) -> set[str]:
    """Return the names of the kept values that differ at all between two runs with the same features."""
    errors = _errors_of_kept_values(first, second, [*paddings, *first.paddings])
    return {name for name, error in errors.items() if error != 0}


def _errors_of_kept_values(found: BatchOutcome, wanted: BatchOutcome, paddings: Sequence[Tensor]) -> dict[str, float]:
    errors = {}
    for name in found.state.keys() & wanted.state.keys():
        error = _largest_error(found.state[name], wanted.state[name], paddings, has_stand_ins=found.has_stand_ins)
        errors[f"{STATE}{name!r}"] = error / _NOT_AVERAGED
    if found.attributes is not None and wanted.attributes is not None:
        for name in found.attributes.keys() | wanted.attributes.keys():
            # A later forward may read any part of an attribute, so even its padding counts.
            ours, plain = found.attributes.get(name, ()), wanted.attributes.get(name, ())
            errors[f"attribute {name!r}"] = _largest_error(ours, plain, (), has_stand_ins=True) / _NOT_AVERAGED
    return errors


def _gradient_error(model: nn.Module, found: BatchOutcome, wanted: BatchOutcome) -> float:
    """Return the relative error of the whole gradient, or of one parameter's on the same scale if that is larger."""
    if not (found.gradient or wanted.gradient):
        return 0.0
    comparison = Comparison(model, wanted.gradient, [found.gradient], 0.0, has_image_kernels=found.has_image_kernels)
    overall, parameter_error, _ = comparison.errors([1.0])
    return max(overall, parameter_error)


def _numbers_in(output: Any) -> list[Tensor]:
    """Return an output's tensors, plus tensors that hold its Python numbers and the checksums of its strings."""
    leaves = leaves_of(output, 0)
    floats = [leaf for leaf in leaves if isinstance(leaf, float)]
    integers = [leaf % 2**63 for leaf in leaves if isinstance(leaf, int)]
    integers += [zlib.crc32(leaf.encode(errors="replace")) for leaf in leaves if isinstance(leaf, str)]
    return [*tensors_in(output), *(torch.tensor(values, device="cpu") for values in (floats, integers) if values)]


def _largest_error(
    found: Sequence[Kept], wanted: Sequence[Kept], paddings: Sequence[Tensor], *, has_stand_ins: bool
) -> float:
    if len(found) != len(wanted):
        return math.inf
    pairs = zip(found, wanted, strict=True)
    return max((_error(ours(), plain(), paddings, has_stand_ins=has_stand_ins) for ours, plain in pairs), default=0.0)


def _error(ours: Tensor, plain: Tensor, paddings: Sequence[Tensor], *, has_stand_ins: bool) -> float:
    """Return the relative error of a tensor.

    Rounding may change an integer, such as an argmax, altogether. So integers count only if tokens were skipped.
    """
    is_float = plain.is_floating_point()
    if plain.is_nested or plain.layout != torch.strided:
        return 0.0
    if ours.shape != plain.shape:
        return math.inf
    if not is_float and (plain.is_complex() or not has_stand_ins):
        return 0.0
    ours, plain = torch.atleast_1d(ours, plain) if is_float else torch.atleast_1d(ours.double(), plain.double())
    padding = _padding_of(ours, paddings)
    # Skipping may change only the padding of features, such as logits. A caller may well add up any other values.
    if has_stand_ins and not (is_float and ours.dim() == 3):
        padding = None
    ignores_zeros = padding is None and bool(paddings) and ours.dim() > 1  # trimming leaves zeros in outputs

    num_pieces = max(1, min(_PIECES, len(plain), plain.numel() // _MIN_PIECE))
    distance = 0.0
    size = 0.0
    num_different = 0
    for index in range(num_pieces):
        our_piece, plain_piece = ours[index::num_pieces], plain[index::num_pieces]
        is_ignored = (our_piece == plain_piece) | (our_piece.isnan() & plain_piece.isnan())
        if padding is not None:
            is_ignored |= padding[index::num_pieces]
        if ignores_zeros:
            is_ignored |= our_piece == 0
        distance = math.hypot(distance, _norm((our_piece - plain_piece).masked_fill_(is_ignored, 0)))
        size = math.hypot(size, _norm(plain_piece.nan_to_num(0, 0, 0)))
        num_different += 0 if is_float else int((~is_ignored).sum())
    error = math.inf if math.isnan(distance) else distance / max(size, _SMALL)
    return error if is_float else min(error, max(0.0, num_different / max(1, plain.numel()) - _TIES))


def _norm(tensor: Tensor) -> float:
    return float(tensor.norm(dtype=torch.float64))


def _padding_of(output: Tensor, paddings: Sequence[Tensor]) -> Tensor | None:
    """Return which entries of an output belong to padding, in a shape that broadcasts to its own, if that is known."""
    fitting = [padding for padding in paddings if padding.shape == output.shape[:2]]
    if not fitting:
        return None
    padding = torch.stack(fitting).any(0).to(output.device)  # with several, it is not known whose tokens these are
    return padding.view(*padding.shape, *[1] * (output.dim() - 2))
