"""An output layer fused with its cross-entropy, which keeps one matrix of logits where torch keeps three.

The forward turns each logit into its derivative, in place. Under a frozen layer it multiplies those by the weight at
once, chunk by chunk, so that nothing as wide as the vocabulary is kept.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.interception import apply_own
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.products.calls import LinearCall
from wavelet.devices.products.row_counts import extended
from wavelet.tape.forward import ForwardPass
from wavelet.tape.kernels.products import by_kernel, num_rows_for

MIN_CLASSES = 8192
"""The classes from which a layer is fused. Smaller logits save too little memory for the further operators."""
CHUNK = 512
"""The tokens of a frozen layer's chunk. Smaller chunks take less memory, but each one reads the weight again."""
_BLOCK_ELEMENTS = 2**20
"""The logits that are normalized at a time, so that their temporary results stay in the cache."""


def label_log_probabilities(
    forward: ForwardPass, features: Tensor, weight: Tensor, bias: Tensor | None, labels: Tensor
) -> Tensor:
    """Return each token's log-probability of its label, in float32, for the logits of ``F.linear``."""
    count = len(labels)
    with torch.autocast(features.device.type, enabled=False):
        if (num_rows := num_rows_for(features, len(weight))) > count:
            features, labels = extended(features, num_rows), extended(labels, num_rows)
        scores = apply_own(FusedCrossEntropy, features, weight, bias, labels, forward, torch.is_grad_enabled())
    forward.savings.kernels["fused cross-entropy"] += 1
    return scores[:count]


class FusedCrossEntropy(SelfContainedFunction):
    """Computes ``F.linear(features, weight, bias).log_softmax(1)`` at the ``labels``."""

    @staticmethod
    def forward(
        ctx: Any,
        features: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        labels: Tensor,
        forward: ForwardPass,
        has_gradient: bool,
    ) -> Tensor:
        needs_features, needs_weight, needs_bias = (has_gradient and needs for needs in ctx.needs_input_grad[:3])
        ctx.is_trained = needs_weight or needs_bias
        size = len(labels) if ctx.is_trained else CHUNK
        scores, kept = [], []
        for chunk, chunk_labels in zip(features.split(size), labels.split(size), strict=True):
            logits = _product(forward, chunk, weight.t(), bias)
            scores.append(_normalize(logits, chunk_labels, differentiates=ctx.is_trained or needs_features))
            if ctx.is_trained or needs_features:
                kept.append(logits if ctx.is_trained else _product(forward, logits, weight))
        ctx.forward_pass = forward
        ctx.save_for_backward(features, weight, bias, labels, *kept)
        ctx.set_materialize_grads(False)
        return torch.cat(scores)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> tuple[Tensor | None, ...]:
        others = None, None, None
        if gradient is None:
            return *others, *others
        features, weight, bias, labels, *kept = ctx.saved_tensors
        needs = ctx.needs_input_grad[:3]
        with torch.autocast(features.device.type, enabled=False):
            if torch.is_grad_enabled() or not (is_plain_memory(gradient) or gradient.is_cuda):
                return *_by_autograd((features, weight, bias), labels, gradient, needs), *others
            factors = gradient[:, None]
            if not ctx.is_trained:
                return torch.cat(kept) * factors, None, None, *others
            (derivatives,), forward = kept, ctx.forward_pass
            return (
                _product(forward, derivatives, weight) * factors if needs[0] else None,
                _product(forward, derivatives.t(), (features * factors).to(features.dtype)) if needs[1] else None,
                gradient.to(derivatives.dtype) @ derivatives if needs[2] else None,
                *others,
            )


def _normalize(logits: Tensor, labels: Tensor, *, differentiates: bool) -> Tensor:
    """Return the labels' log-probabilities. With ``differentiates``, replace the logits by the derivatives of those."""
    size = max(1, _BLOCK_ELEMENTS // logits.size(1)) if logits.is_cpu else CHUNK
    scores = []
    for block, block_labels in zip(logits.split(size), labels[:, None].split(size), strict=True):
        log_probabilities = block.log_softmax(1, dtype=torch.float32)
        scores.append(log_probabilities.gather(1, block_labels))
        if differentiates:  # they are one_hot - p, and expm1 keeps 1 - p accurate where p is close to 1
            log_probabilities.exp_().scatter_(1, block_labels, scores[-1].expm1())
            torch.mul(log_probabilities, -1, out=block)
    return torch.cat(scores)[:, 0]


def _product(forward: ForwardPass, left: Tensor, right: Tensor, bias: Tensor | None = None) -> Tensor:
    result = by_kernel(forward, LinearCall(left, right.detach(), bias, transposes=False))
    return F.linear(left, right.t(), bias) if result is None else result


def _by_autograd(operands: Any, labels: Tensor, gradient: Tensor, needs: Any) -> list[Tensor | None]:
    """Compute the gradients with torch's operators, which can be differentiated again, or mapped over a batch."""
    creates_graph = torch.is_grad_enabled()
    with torch.enable_grad():
        # Each alias stops the backward, which must not go on from the features into a tied weight.
        aliases = [
            operand.view_as(operand) if is_needed else operand
            for operand, is_needed in zip(operands, needs, strict=True)
        ]
        scores = F.linear(*aliases).log_softmax(1, dtype=torch.float32).gather(1, labels[:, None])[:, 0]
        inputs = [alias for alias, is_needed in zip(aliases, needs, strict=True) if is_needed]
        found = iter(torch.autograd.grad(scores, inputs, gradient, create_graph=creates_graph))
    return [next(found) if is_needed else None for is_needed in needs]
