"""Cross-entropy, which needs only the tokens that have a label, and which can fuse with an output layer that waits."""

import threading
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.ambient import Ambient
from wavelet._utils._torch.interception import saved_tensor_hooks
from wavelet.tape.kernels.cross_entropy import MIN_CLASSES, label_log_probabilities
from wavelet.tape.kernels.logits_detour import LinearOperands, with_detour
from wavelet.tape.lazy.parts import Packed, packed_along
from wavelet.tape.lazy.rows import Bypass, LazyRows, RowPiece, SelectedRows
from wavelet.tape.lazy.strides import CONTIGUOUS
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.lazy.tokens import token_dims
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.rulebook import rule
from wavelet.tape.recording.held import HeldTensor
from wavelet.tape.rules.conversions import StepRole
from wavelet.tape.rules.layers import LinearStep


@rule("", F.cross_entropy, F.nll_loss)
def cross_entropy(call: OperatorCall, input: LazyTensor, target: Tensor, **options: Any) -> Any:
    """Return the loss of the labelled tokens. Without a reduction, the padding may have labels too."""
    if type(input) is not LazyTensor or len(call.lazies) > 1 or input.dim() < 2:
        return None
    has_old_options = options["size_average"] is not None or options["reduce"] is not None
    if has_old_options or target.dtype != torch.long or target.shape != (input.shape[0], *input.shape[2:]):
        return None
    part = packed_along(input.part, token_dims(input.shape, (0, *range(2, input.dim()))))
    if part is None:
        return None
    func, num_classes, targets = call.func, input.shape[1], target.flatten()
    if target.device != part.like.device:
        return None
    on_host = targets.cpu()  # the only wait for a GPU
    is_labelled = on_host != options["ignore_index"]
    if bool((is_labelled & ((on_host < 0) | (on_host >= num_classes))).any()):  # torch raises, also at the padding
        return None
    wanted = part.tokens.on_host.row_of[is_labelled]
    if bool((wanted < 0).any()):
        return _for_each_token(call, part, targets) if options["reduction"] == "none" else None
    wanted, labels = part.tokens.beside_rows(wanted), part.tokens.beside_rows(on_host[is_labelled])
    losses = _fused(call, part.rows, wanted, labels) if func is F.cross_entropy else None
    if losses is None:
        scores = part.rows.get(None if len(wanted) == part.tokens.count else wanted)
        losses = func(scores.reshape(len(labels), num_classes), labels, **options)
    if options["reduction"] != "none":
        return losses
    return losses.new_zeros(target.shape).masked_scatter(
        part.tokens.beside_rows(is_labelled).view(target.shape), losses
    )


def _for_each_token(call: OperatorCall, part: Packed, targets: Tensor) -> Packed:
    func, num_classes, shape = call.func, part.shape[1], call.args[1].shape
    options = {name: value for name, value in call.kwargs.items() if name != "weight"}
    dims = token_dims(shape, range(len(shape)))
    units = [1] * (len(shape) - len(dims))

    def losses(_: Any, scores: Tensor, labels: Tensor, weight: Tensor | None) -> Tensor:
        by_token: Tensor = func(scores.reshape(len(labels), num_classes), labels, weight, **options)
        return by_token.view(len(labels), *units)

    rows = call.rows(losses, part.rows, LazyRows(targets[part.tokens.positions]), call.kwargs["weight"])
    return Packed(rows, part.tokens, dims, shape, CONTIGUOUS)


def _fused(call: OperatorCall, logits: LazyRows, wanted: Tensor, labels: Tensor) -> Tensor | None:
    """Return the loss straight from the output layer's input, if the logits still wait and are its plain result."""
    options, num_classes = call.kwargs, logits.like.shape[1:].numel()
    is_worthwhile = call.forward.switches.chunk_loss and num_classes >= MIN_CLASSES and len(labels)
    needs_only_labels = options["weight"] is None and not options["label_smoothing"]
    if not is_worthwhile or not needs_only_labels or saved_tensor_hooks() is not None:
        return None
    chain: list[tuple[LazyRows, Tensor]] = []
    rows, now = logits, Ambient.now()
    while (step := rows.step) is not None and not rows.pieces and rows.like.shape[1:].numel() == num_classes:
        chain.insert(0, (rows, wanted))
        if step.ambient.has_gradient != now.has_gradient:
            return None
        if step.role is not StepRole.KEEPS_VALUES or max(rows.like.shape[1:]) != num_classes:
            break
        source = step.operands[0]
        rows, wanted = (source.source, source.numbers[wanted]) if type(source) is SelectedRows else (source, wanted)
    else:
        return None
    layer, dtype = step.role, rows.like.dtype
    if type(layer) is not LinearStep or layer.was_fused or rows.like.size(-1) != num_classes:
        return None
    inputs, *parameters = step.operands
    if dtype not in (torch.float32, torch.bfloat16) or not all(
        held is None or held.is_current() for held in parameters
    ):
        return None
    weight, bias = (held.tensor if type(held) is HeldTensor else None for held in parameters)
    assert weight is not None
    features, weight = inputs.get(wanted).flatten(0, -2), weight if layer.transposes else weight.t()
    operands = features.to(dtype), weight.to(dtype), None if bias is None else bias.to(dtype)
    scores = _with_bypasses(label_log_probabilities(call.forward, *operands, labels), operands, labels, chain)
    layer.count.add(len(labels), are_all=False)
    layer.was_fused = True
    # Each token has one column left, which is its label's. Autocast computes a cross-entropy in float32.
    loss = F.nll_loss(scores[:, None], torch.zeros_like(labels), reduction=options["reduction"])
    return loss if torch.is_autocast_enabled(loss.device.type) else loss.to(logits.like.dtype)


def _with_bypasses(
    scores: Tensor, layer: LinearOperands, labels: Tensor, chain: Sequence[tuple[LazyRows, Tensor]]
) -> Tensor:
    """Let the logits, and each view or cast of them in the ``chain``, get the gradient of their wanted rows."""
    if not scores.requires_grad:
        return scores
    is_watched = threading.Event()
    scores, stand_ins = with_detour(scores, layer, labels, [rows.like for rows, _ in chain], is_watched)
    for (rows, wanted), stand_in in zip(chain, stand_ins, strict=True):
        rows.bypass = Bypass(RowPiece(wanted, stand_in), is_watched)
    return scores


@rule("", F.ctc_loss)
def ctc_loss(call: OperatorCall, log_probs: LazyTensor, targets: Any, lengths: Any, *args: Any, **options: Any) -> Any:
    """The loss of speech recognition reads each sample's frames only up to its length."""
    if type(log_probs) is not LazyTensor or len(call.lazies) > 1 or log_probs.dim() != 3:
        return None
    values = _known_up_to(log_probs, lengths, batch_first=False)
    return None if values is None else call.func(values, targets, lengths, *args, **options)


@rule("_pack_padded_sequence")
def pack_padded_sequence(call: OperatorCall, input: LazyTensor, lengths: Tensor, batch_first: bool) -> Any:
    """Packing for a recurrent layer reads each sequence only up to its length."""
    if type(input) is not LazyTensor or len(call.lazies) > 1:
        return None
    values = _known_up_to(input, lengths, batch_first=batch_first)
    return None if values is None else call.func(values, lengths, batch_first)


def _known_up_to(sequences: LazyTensor, lengths: Any, *, batch_first: bool) -> Tensor | None:
    """Return the values of some sequences, if each is known up to its length."""
    part = sequences.part.marked()
    if part.unknown is None:
        return part.values
    unknown, device = part.unknown if batch_first else part.unknown.transpose(0, 1), part.values.device
    positions = torch.arange(sequences.size(1 if batch_first else 0), device=device)
    is_read = positions < torch.as_tensor(lengths, device=device)[:, None]
    return None if bool((unknown.reshape(*unknown.shape[:2], -1).any(2) & is_read).any()) else part.values
