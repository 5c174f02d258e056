"""Turns dropout off during a check, and leaves every other random mask as it is.

On a CPU dropout is not a separate operator: it fills a tensor with ``bernoulli_(keep)``. A mask of the user's may be
drawn in the same way, but choose what the loss is a mean over. Turning such a mask off would hide it from the check. So
a mask counts as dropout only by what is done with it:

1. It is drawn inside ``torch.nn``, which also has variants that scale in other ways, such as alpha dropout; or
2. the next operator that uses it divides it by ``keep``, which gives it a mean of one; or
3. that operator multiplies it with another tensor, and the very next one divides the product by ``keep``.

Since that shows only afterwards, each mask first holds ``keep`` everywhere, which the division turns into one. If any
other operator uses it, the mask is drawn after all, and its product is computed again. For example, stochastic depth
draws a mask of shape (batch, 1, 1) with ``keep=0.9`` and calls ``mask.div_(0.9)``, so the check sees ones.
"""

from __future__ import annotations

import math
import sys
import traceback
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.interception import saved_tensor_hooks
from wavelet._utils._torch.tensors import storage_id, tree_leaves
from wavelet.model.program import ENGINE_PACKAGES

_PACKAGES_BELOW_ENGINE = tuple(f"wavelet.{name}." for name in ENGINE_PACKAGES if name != "engine")
"""The search for an operator's caller must end at ``wavelet.engine``, beyond which lies the training loop and not the
forward. That package's own modes pass operators on directly from ``__torch_function__``, which is known by its name."""
_PASSES_OPERATORS_ON = ("torch._", "torch.utils.", *_PACKAGES_BELOW_ENGINE)
"""The modules whose frames lie between an operator's caller and the first dispatch mode."""
_ROUNDING = 1e-6
"""The relative tolerance between ``keep`` and a divisor, since either may have been rounded to float32."""


class _Undecided(NamedTuple):
    """A mask that holds ``keep``, and, once they exist, the operands and the result of its product."""

    mask: Tensor
    keep: float
    factors: tuple[Tensor, ...] = ()
    product: Tensor | None = None


class DropoutMasks:
    """Follows the Bernoulli masks in one sandbox.

    Attributes:
        undecided: The last mask, while it is not yet known whether it is dropout.
        has_drawn: Whether any mask has turned out not to be dropout, and was drawn at random.
    """

    def __init__(self) -> None:
        self.undecided: _Undecided | None = None
        self.has_drawn = False

    def fill(self, mask: Tensor, keep: float) -> Tensor:
        """Stand in for ``mask.bernoulli_(keep)``."""
        self.draw()
        if not _is_called_by_torch_nn():
            self.undecided = _Undecided(mask, keep)
        return mask.fill_(keep)

    def before(self, name: str, args: tuple[Any, ...]) -> None:
        """Decide whether the last mask is dropout, given the operator that is about to run."""
        assert self.undecided is not None
        if name == "detach" and saved_tensor_hooks() is not None:  # a hook saves an operand of the coming operator
            return
        mask, keep, _, product = self.undecided
        if product is None and not _uses(args, mask):  # such as a deferred layer that is computed for the product
            return
        if _divides(name, args, mask if product is None else product, keep):
            self.undecided = None
        elif product is not None or not _multiplies(name, args, mask):
            self.draw()

    def after(self, args: tuple[Any, ...], result: Tensor) -> None:
        """Note the product, which is the only use of the mask that `before` lets pass without a decision."""
        assert self.undecided is not None
        if _uses(args, self.undecided.mask):
            self.undecided = self.undecided._replace(factors=args, product=result)

    def draw(self) -> None:
        """Treat the undecided mask, if any, as not being dropout: draw it at random and recompute its product."""
        if self.undecided is None:
            return
        mask, keep, factors, product = self.undecided
        self.undecided = None
        self.has_drawn = True
        # Through ``.data`` autograd counts no write, although it may have saved these tensors already.
        mask.data.bernoulli_(keep)
        if product is not None:
            torch.mul(factors[0].data, factors[1].data, out=product.data)


def _uses(args: tuple[Any, ...], mask: Tensor) -> bool:
    """Whether an operator gets the memory of a mask, which may be a view of a larger tensor."""
    tensors = (leaf for leaf in tree_leaves(args) if type(leaf) is Tensor and leaf.layout == torch.strided)
    return storage_id(mask) in map(storage_id, tensors)


def _divides(name: str, args: tuple[Any, ...], tensor: Tensor, keep: float) -> bool:
    """Whether an operator divides ``tensor`` by ``keep``, or multiplies it by the inverse."""
    if len(args) != 2 or args[0] is not tensor or not isinstance(args[1], (int, float)):
        return False
    if name in ("div", "div_"):
        return math.isclose(args[1], keep, rel_tol=_ROUNDING)
    return name in ("mul", "mul_") and math.isclose(args[1] * keep, 1, rel_tol=_ROUNDING)


def _multiplies(name: str, args: tuple[Any, ...], mask: Tensor) -> bool:
    """Whether an operator makes a new tensor that is the product of ``mask`` and another."""
    if name != "mul" or not all(isinstance(operand, Tensor) for operand in args):
        return False
    return any(operand is mask for operand in args)


def _is_called_by_torch_nn() -> bool:
    """Whether ``torch.nn`` has called the running operator.

    The answer must not depend on the modes above the sandbox, which differ between the runs that are compared.
    """
    # With this frame in the list, a reference cycle would keep the tensors of all callers alive, beyond a budget.
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]
    modes = [depth for depth, frame in enumerate(frames) if frame.f_code.co_name == "__torch_dispatch__"]
    for frame in frames[max(modes, default=-1) + 1 :]:
        module = str(frame.f_globals.get("__name__"))
        if frame.f_code.co_name != "__torch_function__" and not module.startswith(_PASSES_OPERATORS_ON):
            return module.startswith("torch.nn.")
    return False
