"""A way for the gradient of a fused cross-entropy to pass its logits, which the forward has never kept.

The logits have stand-ins in the graph, which take no memory and usually get no gradient. Once the program asks for the
logits' gradient, the backward leaves the fused kernel out, and goes through the stand-ins as the plain loop's would.
"""

import threading
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.interception import apply_own

LinearOperands = tuple[Tensor, Tensor, Tensor | None]
"""The arguments of ``F.linear``."""


def with_detour(
    scores: Tensor, layer: LinearOperands, labels: Tensor, forms: Sequence[Tensor], is_taken: threading.Event
) -> tuple[Tensor, list[Tensor]]:
    """Return the labels' log-probabilities with a second way back to the layer, and the stand-ins on that way.

    ``forms`` has the dtype and the shape of a row for the layer's result, and then for each view or cast of that.
    """
    stand_ins = [apply_own(Logits, *layer)]
    for form in forms:
        stand_ins.append(apply_own(Conversion, stand_ins[-1], (len(labels), *form.shape[1:]), form.dtype))
    return apply_own(Fork, scores, stand_ins[-1], *layer, labels, is_taken), stand_ins[1:]


class Logits(SelfContainedFunction):
    """Stands for ``F.linear`` with zeros, and has its backward."""

    @staticmethod
    def forward(ctx: Any, features: Tensor, weight: Tensor, _bias: Tensor | None) -> Tensor:
        ctx.save_for_backward(features, weight)
        ctx.set_materialize_grads(False)
        return features.new_zeros(()).expand(len(features), len(weight))

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> tuple[Tensor | None, ...]:
        if gradient is None:
            return None, None, None
        features, weight = ctx.saved_tensors
        needs_features, needs_weight, needs_bias = ctx.needs_input_grad
        return (
            gradient @ weight if needs_features else None,
            gradient.t() @ features if needs_weight else None,
            gradient.sum(0) if needs_bias else None,
        )


class Conversion(SelfContainedFunction):
    """Stands for a view or a cast of the logits. Torch's cast would fill their whole shape."""

    @staticmethod
    def forward(ctx: Any, logits: Tensor, shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
        ctx.shape = logits.shape
        ctx.set_materialize_grads(False)
        return logits.new_zeros((), dtype=dtype).expand(shape)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> tuple[Tensor | None, ...]:
        return None if gradient is None else gradient.reshape(ctx.shape), None, None


class Fork(SelfContainedFunction):
    """Passes the scores on. Their gradient goes back either to the fused kernel, or to the last stand-in."""

    @staticmethod
    def forward(ctx: Any, scores: Tensor, *others: Any) -> Tensor:
        *tensors, ctx.is_taken = others
        ctx.save_for_backward(*tensors)
        ctx.set_materialize_grads(False)
        return scores.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> tuple[Tensor | None, ...]:
        others = (None,) * 5  # for the features, the weight, the bias, the labels and the event
        if gradient is None or not ctx.is_taken.is_set():
            return gradient, None, *others
        stand_in, features, weight, bias, labels = ctx.saved_tensors
        with torch.autocast(features.device.type, enabled=False):
            # A second derivative must pass the stand-in too.
            logits = F.linear(features, weight, bias).detach() + stand_in.flatten(1)
            derivatives = -logits.softmax(1, dtype=torch.float32)
            derivatives = derivatives.scatter_add(1, labels[:, None], torch.ones_like(derivatives[:, :1]))
        return None, (derivatives * gradient[:, None]).reshape(stand_in.shape), *others
