"""The gradient edge of a lazy tensor whose pieces are already part of a loss.

The edge names the true tensor's node, which such a loss does not reach. So it also carries the pieces, and asks for
``torch.autograd.grad`` as a tensor subclass does.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NamedTuple

from torch import Tensor
from torch.autograd.graph import GradientEdge

from wavelet._utils._torch.patches import lend_attribute


class Source(NamedTuple):
    """What gets a share of a lazy tensor's gradient, and the function that gives that share the right shape."""

    target: Tensor | GradientEdge
    spread: Callable[[Tensor], Tensor]


class OutputNumber(int):
    """A lazy tensor's ``output_nr``, which is all that a new edge learns of the tensor beside its node."""

    pieces: list[Source]


class EdgeWithPieces(GradientEdge):
    """An edge whose ``output_nr`` is an `OutputNumber`. `wavelet.tape.operators.gradients` handles its calls."""

    __slots__ = ()

    def alone(self) -> GradientEdge:
        """Return the true tensor's edge."""
        return GradientEdge(self.node, int(self.output_nr), *self[2:])


def install(stack: ExitStack) -> None:
    """Give new edges their class, until ``stack`` closes. A program may have imported ``get_gradient_edge`` by name."""
    original = GradientEdge.__new__

    def new(kind: type[GradientEdge], /, *args: Any, **kwargs: Any) -> GradientEdge:
        edge = original(kind, *args, **kwargs)
        return EdgeWithPieces._make(edge) if type(edge.output_nr) is OutputNumber else edge

    lend_attribute(stack, GradientEdge, "__new__", staticmethod(new))
