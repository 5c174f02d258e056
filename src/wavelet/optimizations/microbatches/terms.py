"""Reads from the autograd graph which terms a loss adds up, and what each of them is multiplied by.

The reader walks down from the loss, by these rules:

1. It passes through reshapes, sums, means, additions and scalar factors, and keeps track of the coefficient.
2. It stops at the elements that are summed, such as the losses of single tokens. They make one `Term`. Coefficients do
   not depend on the elements' values, so a term that is zero for now shows too.
3. A term that no sample can reach is a penalty on the parameters.
4. Any other operator between the reductions and the loss, such as the root of a mean, makes the loss nonlinear.

For example, if ``errors`` has shape (8, 4), then ``errors.square().mean() + 0.1 * weight.square().sum()`` has the terms
``Term(ELEMENTS, factor=1, divisor=32, elements=32)`` and ``Term(PARAMETERS, factor=0.1, divisor=1)``.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import GradientEdge

from wavelet._utils._torch.autograd import ActivationDropped, is_recomputed, saved, shape_of
from wavelet._utils._torch.tensors import is_python_integer
from wavelet.model.graph import Graph
from wavelet.safety.checks.sandbox import MAX_KEPT_ELEMENTS

# The kinds of term, besides the names of torch's loss functions. These strings are stored in checkpoints.
ELEMENTS = "a sum of elements"
PARAMETERS = "a function of the parameters"
OPAQUE = "a fused loss"
"""The kind of a term whose divisor cannot be read, as inside a custom autograd function."""
_NONLINEAR = ""

_MAX_WEIGHTS = MAX_KEPT_ELEMENTS
"""The longest vector of loss weights that is read."""

_RESHAPES = frozenset({"View", "UnsafeView", "ReshapeAlias", "Clone", "Alias", "Squeeze", "Unsqueeze", "Permute"})
_VALUE_PRESERVING = _RESHAPES | {"T", "Transpose", "ToCopy"}
_SUMS = frozenset({"Sum", "Nansum", "Mean"})
_BINARY = frozenset({"Add", "Sub", "Rsub", "Mul", "Div"})
_PENALTY_OPERATORS = {
    *(_VALUE_PRESERVING | _SUMS | _BINARY),
    *("Abs", "Clamp", "ClampMax", "ClampMin", "Exp", "Log", "Log1P", "Neg", "Pow", "Reciprocal", "Relu", "Sqrt"),
    *("LogSoftmax", "Sigmoid", "Softmax", "Softplus", "Tanh", "LinalgVectorNorm", "Norm", "Std", "Var", "MseLoss"),
    *("Cat", "Diagonal", "Dot", "Mm", "Select", "Slice", "Stack", "Trace", "Tril", "Triu", "Unbind"),
}
"""Operators that penalties use. Samples can enter them only through an operand that has no gradient."""

# Torch's codes for the reduction of a loss function.
_REDUCTION_NONE = 0
_REDUCTION_MEAN = 1

_ROUNDING = 2e-5
"""The relative error allowed to a coefficient. It must cover a few float32 operations, and yet show a wrong count."""
_ROUNDING_IN_EPSILONS = 2
"""The allowed error for a 16-bit number, in its dtype's epsilons. Both compared coefficients may be rounded."""
_MAX_STEPS = 100_000
"""Bounds the time of a walk, which visits a node once for each path to it. A longer one counts as nonlinear."""


class Term(NamedTuple):
    """A part of the loss: the sum of some elements, times ``factor``, over ``divisor``.

    Args:
        kind: `ELEMENTS`, `PARAMETERS`, `OPAQUE`, or the name of a loss function's autograd node.
        elements: The number of summed elements, or None if it is unknown.
        ones: The number of tensor divisors that equal 1, as a count of zero does after clamping.
        python_ones: The number of divisors that are Python numbers and equal 1.
        rounding: The relative error that the coefficient may have.
    """

    kind: str = ""
    factor: float = 1.0
    divisor: float = 1.0
    elements: int | None = None
    ones: int = 0
    python_ones: int = 0
    rounding: float = _ROUNDING

    @property
    def coefficient(self) -> float:
        """What each element is multiplied by; NaN for a mean of nothing."""
        return self.factor / self.divisor if self.divisor else math.nan

    @property
    def uses_samples(self) -> bool:
        """Whether the batch adds to the gradient through this term."""
        return self.kind != PARAMETERS and self.factor != 0


class Terms(NamedTuple):
    """What a loss consists of.

    Args:
        terms: The terms that the loss adds up, in a fixed order.
        nonlinear: The name of a nonlinear operator between the reductions and the loss, or an empty string.
        hidden: The number of reductions to a scalar inside the terms' elements.
    """

    terms: list[Term]
    nonlinear: str = ""
    hidden: int = 0

    @property
    def kinds(self) -> list[str]:
        """The kind of each term."""
        return [term.kind for term in self.terms]

    @property
    def divisor(self) -> float | None:
        """The divisor of the first term that uses samples."""
        for term in self.terms:
            if term.uses_samples:
                return abs(term.divisor)
        return None


def read_terms(loss: Tensor, graph: Graph, *, per_sample: bool = False) -> Terms:
    """Read the terms of a loss before its backward. On a GPU this waits for the forward if a divisor is a tensor.

    Args:
        per_sample: Whether to treat the first addition or stack as a sum over samples, as in a loss that loops over
            them.
    """
    walk = _Walk(loss, per_sample=per_sample)
    return Terms(walk.terms, walk.nonlinear, _count_hidden_reductions(graph, walk))


def term_gradients(loss: Tensor) -> list[tuple[GradientEdge, Tensor]]:
    """For each term that uses samples, return where a backward of that term alone starts, and with which gradient."""
    return [
        (edge, loss.new_full(shape_of(edge.node, edge.output_nr), coefficient))
        for edge, coefficient in _Walk(loss, per_sample=False).starts
    ]


def _count_hidden_reductions(graph: Graph, walk: _Walk) -> int:
    """Count the scalars that are reduced from samples below the terms, such as a batch's mean that centres them."""
    reducing_types = {kind for kind in graph.kinds if _name(kind) in _SUMS or hasattr(kind, "_saved_reduction")}
    count = 0
    for node in graph.nodes:
        if type(node) not in reducing_types or node in walk.visited:
            continue
        is_scalar = not shape_of(node)
        if is_scalar and not walk.uses_only_parameters(node):
            count += 1
    return count


class _Step(NamedTuple):
    """A position of the walk: one output of an autograd node.

    Args:
        node: The autograd node, or None for an operand that has no gradient.
        output: The index of the node's output.
        term: The partial term, with the coefficient collected on the path from the loss.
        is_reduced: Whether a sum or mean lies on the path from the loss, so that any operator here computes elements.
        is_mean: Whether a mean lies on the path from the loss.
    """

    node: Any
    output: int
    term: Term
    is_reduced: bool = False
    is_mean: bool = False

    @property
    def shape(self) -> tuple[int, ...]:
        return shape_of(self.node, self.output)

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    def below(self, operand: int = 0, factor: float = 1.0) -> _Step:
        """Return the step at the node's operand with this index, which the node multiplies by ``factor``."""
        node, output = self.node.next_functions[operand]
        term = self.term._replace(factor=self.term.factor * factor)
        return self._replace(node=node, output=output, term=term)

    def with_term(self, **changes: Any) -> _Step:
        """Return the same position with some fields of the term replaced."""
        return self._replace(term=self.term._replace(**changes))


class _Walk:
    """Walks depth first from a loss down to its terms, when it is constructed.

    Attributes:
        terms: The terms that were found, in the order of the operands.
        starts: The edge at which each summand that uses samples ends, and the loss's gradient there.
        visited: The nodes that the walk has reached.
        nonlinear: The name of a nonlinear operator above the reductions, or an empty string.
    """

    def __init__(self, loss: Tensor, *, per_sample: bool) -> None:
        self.terms: list[Term] = []
        self.starts: list[tuple[GradientEdge, float]] = []
        self.visited: set[Any] = set()
        self.nonlinear = ""
        self._per_sample = per_sample
        self._last_term_is_sum = False
        self._parameter_only_nodes: set[Any] = set()

        pending = [_Step(loss.grad_fn, loss.output_nr, Term())]
        for _ in range(_MAX_STEPS):
            if not pending:
                return
            step = pending.pop()
            if step.node is not None:
                self.visited.add(step.node)
                pending.extend(reversed(self._descend(step)))
        self.nonlinear = "too many additions"

    def uses_only_parameters(self, root: Any) -> bool:
        """Whether no sample can reach a node."""
        pending = [root]
        seen = {root}
        while pending:
            node = pending.pop()
            if node in self._parameter_only_nodes:
                continue
            name = _name(type(node))
            if name == "AccumulateGrad":
                continue
            if name not in _PENALTY_OPERATORS:
                return False
            edges = [edge for edge in node.next_functions if edge[0] is not None]
            if _constant_may_hold_samples(node, name, edges):
                return False
            pending.extend(operand for operand, _ in edges if operand not in seen)
            seen.update(pending)
        self._parameter_only_nodes |= seen
        return True

    def _descend(self, step: _Step) -> list[_Step]:
        """Return the steps below a node; none if it ends a term."""
        node = step.node
        name = _name(type(node))
        if isinstance(node, BackwardCFunction):
            # A custom function that returns a scalar may have divided by anything.
            returns_elements = step.is_reduced and bool(step.shape)
            return self._end_term(step, ELEMENTS if returns_elements else OPAQUE)
        if name in _VALUE_PRESERVING:
            return [step.below()]
        if name == "Neg":
            return [step.below(factor=-1)]
        if name in _SUMS:
            return [_below_reduction(step, name)]
        if self._per_sample and name in ("Add", "Stack", "Cat"):
            return self._end_term(step, name)
        if name in ("Stack", "Cat") and step.is_reduced:
            return [step.below(index) for index in range(len(node.next_functions))]
        if name in ("Add", "Sub", "Rsub"):
            return self._addition(step, name)
        if name in ("Mul", "Dot") and (weighted_losses := self._weighted_stack(step, name)):
            return weighted_losses
        if name in ("Mul", "Div"):
            return self._product(step, name)
        if hasattr(node, "_saved_reduction") and saved(node, "reduction") != _REDUCTION_NONE:
            return self._loss_function(step, name)
        if step.is_reduced:
            return self._end_term(step, ELEMENTS)
        return self._end_term(step, name if _is_implicit_sum(node, name) else _NONLINEAR)

    def _addition(self, step: _Step, name: str) -> list[_Step]:
        """Follow both operands of an addition or subtraction, unless it only computes the elements of a sum."""
        alpha = saved(step.node, "alpha")
        factors = {"Add": (1, alpha), "Sub": (1, -alpha), "Rsub": (-alpha, 1)}[name]
        operands = [step.below(index, factors[index]) for index in range(len(step.node.next_functions))]
        operands = [operand for operand in operands if operand.node is not None]
        if step.is_reduced and all(operand.shape for operand in operands):
            return self._end_term(step, ELEMENTS)

        steps = []
        for operand in operands:
            if operand.shape:
                steps.append(operand)
            else:  # a scalar that is added to each element counts that often
                steps.append(operand.with_term(factor=operand.term.factor * step.size / max(1, operand.size)))
        return steps

    def _weighted_stack(self, step: _Step, name: str) -> list[_Step]:
        """Read ``(torch.stack(losses) * weights).sum()`` or their dot product; no steps for anything else."""
        operands = [operand for operand, _ in step.node.next_functions]
        is_summed = step.is_reduced or name == "Dot"
        if self._per_sample or len(operands) < 2 or not is_summed:
            return []

        second_name = "tensor" if name == "Dot" else "other"  # what autograd saves the second operand as
        for index, weights_name in ((0, second_name), (1, "self")):
            stack = step.below(index)._replace(is_reduced=True)
            if _name(type(stack.node)) != "Stack":
                continue
            shape = shape_of(stack.node)
            if len(shape) != 1 or shape[0] > _MAX_WEIGHTS:
                continue
            if not self._is_free_of_samples(operands[1 - index]) or is_recomputed(step.node, weights_name):
                continue
            weights = _saved_number(step.node, weights_name, any_shape=True)
            if getattr(weights, "shape", None) == shape:
                losses = [stack.below(position, weight) for position, weight in enumerate(weights.tolist())]
                return [_with_rounding_of(loss, weights) for loss in losses]
        return []

    def _product(self, step: _Step, name: str) -> list[_Step]:
        """Follow a multiplication or division by a scalar.

        The scalar must be constant or, like a learned loss weight, depend on parameters alone.
        """
        node = step.node
        operands = [operand for operand, _ in node.next_functions]
        # The index of the operand to follow, and the name under which autograd saves the other one.
        readings = [(0, "other")]
        if name == "Mul" and len(operands) > 1:  # a quotient is linear only in its numerator
            readings.append((1, "self"))

        for index, scalar_name in readings:
            scalar_node = operands[1 - index] if len(operands) > 1 else None
            if operands[index] is None or not self._is_free_of_samples(scalar_node):
                continue
            if is_recomputed(node, scalar_name):  # reading it would run the checkpointed block again
                return self._end_term(step, ELEMENTS if step.is_reduced else OPAQUE)
            scalar = _saved_number(node, scalar_name, any_shape=not step.is_reduced)
            if scalar is None:
                break
            below = _with_rounding_of(step.below(index), scalar)
            if name == "Mul":
                return [below.with_term(factor=below.term.factor * _to_float(scalar))]
            return [_divided_by_scalar(below, scalar, is_constant=scalar_node is None)]
        return self._end_term(step, ELEMENTS if step.is_reduced else _NONLINEAR)

    def _is_free_of_samples(self, operand: Any) -> bool:
        """Whether an operand has no gradient, or has it from parameters alone."""
        return operand is None or self.uses_only_parameters(operand)

    def _loss_function(self, step: _Step, name: str) -> list[_Step]:
        """End a term at one of torch's loss functions, with the count that its mean divides by."""
        node = step.node
        if saved(node, "reduction") != _REDUCTION_MEAN:
            return self._end_term(step, name)

        if name.startswith("NllLoss"):  # its count leaves out ignored targets, and includes class weights
            if is_recomputed(node, "total_weight"):
                return self._end_term(step, OPAQUE)
            count = _saved_number(node, "total_weight", any_shape=True)
            if count is None:
                return self._end_term(step, OPAQUE)
            step = _with_rounding_of(step, count)
        else:
            shape = shape_of(*next(edge for edge in node.next_functions if edge[0] is not None))
            if name in ("MultiMarginLoss", "MultilabelMarginLoss"):  # they have one loss for all classes of a sample
                shape = shape[:-1]
            count = math.prod(shape)
        return self._end_term(_averaged(step, _to_float(count)), name, gradient=step.term.coefficient)

    def _end_term(self, step: _Step, kind: str, gradient: float | None = None) -> list[_Step]:
        """Record the term that ends at ``step``, and return no further steps.

        ``gradient`` is the loss's gradient at the node. It differs from the coefficient if the node itself divides.
        """
        if self.uses_only_parameters(step.node):
            kind = PARAMETERS
        elif kind == _NONLINEAR and not self.nonlinear:
            self.nonlinear = _name(type(step.node))

        term = step.term._replace(kind=kind, elements=step.size if kind == ELEMENTS else None)
        if term.uses_samples:
            if gradient is None:
                gradient = term.coefficient
            self.starts.append((GradientEdge(step.node, step.output), gradient))

        may_divide = step.is_mean or kind == OPAQUE
        self._add_term(term, is_sum=kind == PARAMETERS or not may_divide)
        return []

    def _add_term(self, term: Term, *, is_sum: bool) -> None:
        """Append a term, or merge it into the last one if both are sums with one coefficient.

        A loss that works in chunks has more such sums in a larger batch, and must still have the same terms.
        """
        if is_sum and self._last_term_is_sum and _is_alike(self.terms[-1], term):
            last = self.terms[-1]
            self.terms[-1] = last._replace(
                elements=None, ones=max(last.ones, term.ones), python_ones=max(last.python_ones, term.python_ones)
            )
        else:
            self.terms.append(term)
        self._last_term_is_sum = is_sum


def _is_alike(first: Term, second: Term) -> bool:
    return (first.kind, first.factor, first.divisor) == (second.kind, second.factor, second.divisor)


def _constant_may_hold_samples(node: Any, name: str, edges: list[Any]) -> bool:
    """Whether a node has an operand without gradient that may be data. ``edges`` lead to its other operands."""
    has_constant = len(edges) < len(node.next_functions)
    if not has_constant or name == "MseLoss":
        return False
    if name not in _BINARY:
        return True
    # A constant that broadcasts a parameter to a larger shape may have a row for each sample.
    return shape_of(node) != shape_of(*edges[0])


def _below_reduction(step: _Step, name: str) -> _Step:
    """Return the step at the operand of a sum or a mean."""
    below = step.below()._replace(is_reduced=True)
    if name == "Mean":
        return _averaged(below, below.size / max(1, step.size))
    return below


def _averaged(step: _Step, count: float) -> _Step:
    """Account for a mean over ``count`` elements."""
    return step.with_term(divisor=step.term.divisor * count)._replace(is_mean=True)


def _divided_by_scalar(step: _Step, scalar: Any, *, is_constant: bool) -> _Step:
    """Account for a division. A constant divisor of one is counted, since it may be a clamped count of zero."""
    number = _to_float(scalar)
    is_python_number = not isinstance(scalar, Tensor) or is_python_integer(scalar)
    step = step.with_term(divisor=step.term.divisor * number)
    if number != 1 or not is_constant:
        return step
    if is_python_number:
        return step.with_term(python_ones=step.term.python_ones + 1)
    return step.with_term(ones=step.term.ones + 1)


def _with_rounding_of(step: _Step, value: Any) -> _Step:
    """Allow the coefficient a larger error if ``value``, which is a part of it, was stored in 16 bits."""
    if isinstance(value, Tensor) and value.is_floating_point() and value.element_size() == 2:
        return step.with_term(rounding=_ROUNDING_IN_EPSILONS * torch.finfo(value.dtype).eps)
    return step


def _saved_number(node: Any, name: str, *, any_shape: bool) -> Any:
    """Return a real operand that a node has saved, or None if it cannot be used.

    Unless ``any_shape`` is allowed it must have no dimensions, since a tensor of shape (1,) may be the data of a
    microbatch with a single sample.
    """
    try:
        value = saved(node, name)
    except ActivationDropped:  # the check drops the saved tensors that are too large to be factors
        return None
    if not isinstance(value, Tensor):
        return None if isinstance(value, complex) else value
    if value.is_complex():
        return None
    if value.dim() and not any_shape:
        return None
    return value


def _to_float(value: Any) -> float:
    return float(value.detach() if isinstance(value, Tensor) else value)


def _is_implicit_sum(node: Any, name: str) -> bool:
    """Whether a node is a sum by another name: a dot product, an L1 norm or a squared L2 norm."""
    if type(node).__name__ == "PowBackward0" and saved(node, "exponent") == 2:
        base = node.next_functions[0][0]
        return _name(type(base)) == "LinalgVectorNorm" and saved(base, "ord") == 2
    if name == "LinalgVectorNorm":
        return bool(saved(node, "ord") == 1)
    return name == "Dot"


def _name(node_type: type) -> str:
    """Return the operator of an autograd node, such as ``Mul`` for ``MulBackward0``."""
    return node_type.__name__.rstrip("0123456789").removesuffix("Backward")
