"""Computes weight gradients outside autograd, from what a node of the graph has saved.

Autograd makes a temporary as large as the weight for each microbatch and then adds it. Here a matrix product adds
straight into ``.grad``, an embedding adds only its rows, and either wave can do the work. The model is not patched.

A product takes the kernel of its forward. oneDNN's is faster than torch's own on AMD processors too, but it keeps
compiled code for every new shape, which no budget would bound.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from wavelet._utils._torch.autograd import has_gradient_hooks, has_hooks, saved
from wavelet.devices.products.function import add_sum_over_tokens, sum_over_tokens
from wavelet.devices.zeros import zero_gradient_for
from wavelet.model.graph import Graph

_CONTINUES = "wavelet: continues a product"
_MIN_SIZE_IF_ALONE = 2**16
"""The smallest weight that a lone backward takes from autograd. It saves only a temporary, and a smaller temporary
takes less time than our Python code."""


class WeightGradient(ABC):
    """The gradients of the parameters that one node uses.

    Args:
        node: The layer's autograd node.
        leaves: The ``AccumulateGrad`` nodes of the weight and, if it is trained, of the bias.
    """

    def __init__(self, node: Any, leaves: list[Any]) -> None:
        self.node, self.leaves = node, leaves
        self.parameters: list[Tensor] = [leaf.variable for leaf in leaves]

    @abstractmethod
    def bind(self, gradient: Tensor) -> Callable[[], None]:
        """Take what the node saved, before it is released, and return the work that adds to ``.grad``."""

    def flops(self) -> int:
        """The number of floating-point operations needed to compute the gradient."""
        return 0


class Product(WeightGradient):
    """A linear layer; ``transposed`` says whether the node multiplies by the transpose of the weight."""

    def __init__(self, node: Any, leaves: list[Any], *, transposed: bool) -> None:
        super().__init__(node, leaves)
        self._transposed = transposed

    def bind(self, gradient: Tensor) -> Callable[[], None]:
        return partial(self._add, gradient, self._inputs())

    def flops(self) -> int:
        return 2 * len(self._inputs()) * self.parameters[0].numel()

    def _inputs(self) -> Any:
        return saved(self.node, "self" if type(self.node).__name__ == "MmBackward0" else "mat1")

    def _multiply(self, left: Tensor, right: Tensor) -> Tensor:
        return left.mm(right)

    def _add_product(self, total: Tensor, left: Tensor, right: Tensor) -> None:
        total.addmm_(left, right)

    def _add(self, gradient: Tensor, inputs: Tensor) -> None:
        weight, *biases = self.parameters
        left, right = (gradient.t(), inputs) if self._transposed else (inputs.t(), gradient)
        if weight.grad is None or weight.grad.is_sparse:
            _accumulate(weight, self._multiply(left, right))
        else:
            self._add_product(weight.grad, left, right)
        for bias in biases:
            _accumulate(bias, gradient.sum_to_size(bias.shape).clone())


class KernelProduct(Product):
    """A linear layer that `wavelet.devices.products` has computed."""

    def bind(self, gradient: Tensor) -> Callable[[], None]:
        self.node.skips_parameters = True  # autograd tells only its own nodes which results it does not need
        return super().bind(gradient)

    def _inputs(self) -> Any:
        return self.node.saved_tensors[0]

    def _multiply(self, left: Tensor, right: Tensor) -> Tensor:
        return sum_over_tokens(self.node.kernel, left, right)

    def _add_product(self, total: Tensor, left: Tensor, right: Tensor) -> None:
        add_sum_over_tokens(self.node.kernel, total, left, right)


class Convolution(WeightGradient):
    """A convolution of any dimension."""

    def bind(self, gradient: Tensor) -> Callable[[], None]:
        names = ("stride", "padding", "dilation", "transposed", "output_padding", "groups")
        return partial(self._add, gradient, saved(self.node, "input"), [saved(self.node, name) for name in names])

    def flops(self) -> int:
        inputs = saved(self.node, "input")
        positions: int = inputs.numel() // max(1, inputs.size(1)) // torch.Size(saved(self.node, "stride")).numel()
        return 2 * positions * self.parameters[0].numel()

    def _add(self, gradient: Tensor, inputs: Tensor, settings: list[Any]) -> None:
        weight, *biases = self.parameters
        shape, wanted = biases[0].shape if biases else None, (False, True, bool(biases))
        _, *found = torch.ops.aten.convolution_backward(gradient, inputs, weight, shape, *settings, wanted)
        for parameter, parameter_gradient in zip(self.parameters, found, strict=False):
            _accumulate(parameter, parameter_gradient)


class Lookup(WeightGradient):
    """An embedding."""

    def bind(self, gradient: Tensor) -> Callable[[], None]:
        return partial(self._add, gradient, saved(self.node, "indices"), saved(self.node, "padding_idx"))

    def _add(self, gradient: Tensor, indices: Tensor, padding: int) -> None:
        (weight,) = self.parameters
        indices, rows = indices.flatten(), gradient.reshape(-1, weight.size(1))
        if 0 <= padding < len(weight):
            used = indices != padding
            indices, rows = indices[used], rows[used]
        weight.grad = total = zero_gradient_for(weight) if weight.grad is None else weight.grad.to_dense()
        total.index_add_(0, indices, rows)


def find_weight_gradients(graph: Graph, microbatches: int = 1, *, is_alone: bool = False) -> list[WeightGradient]:
    """Find the weight gradients that can be computed outside autograd, which must have no other use of their weights.

    A weight that has several products for each of the graph's ``microbatches`` stays with autograd: the next backward
    would have to wait for the last of them. So do small weights and convolutions, if the backward ``is_alone`` in its
    batch: their temporaries take less time than a call of their own.
    """
    min_size = _MIN_SIZE_IF_ALONE if is_alone else 0
    if is_alone and all(leaf.numel() < min_size for leaf in graph.leaves.values()):
        return []
    if graph.python_function:  # it may run a backward of its own, and needs autograd to accumulate everything
        return []
    found = [
        candidate
        for node in graph.nodes
        if (reader := _READERS.get(type(node).__name__))
        and (candidate := reader(node, graph))
        and candidate.parameters[0].numel() >= min_size
        and not (is_alone and isinstance(candidate, Convolution))
        and all(map(_is_plain, candidate.parameters))
        and not has_hooks(node)
    ]
    while True:
        uses = Counter(leaf for candidate in found for leaf in candidate.leaves)
        dense = Counter(
            leaf
            for candidate in found
            if not isinstance(candidate, Lookup) and _CONTINUES not in candidate.node.metadata
            for leaf in candidate.leaves
        )
        kept = [
            candidate
            for candidate in found
            if all(uses[leaf] == graph.uses[leaf] and dense[leaf] <= microbatches for leaf in candidate.leaves)
        ]
        if len(kept) == len(found):
            return kept
        found = kept


def _product(node: Any, graph: Graph) -> WeightGradient | None:
    *biases, _, weight = (below for below, _ in node.next_functions)
    if transposed := type(weight).__name__ == "TBackward0" and graph.uses[weight] == 1:
        weight = weight.next_functions[0][0]
    if weight not in graph.leaves or (biases and (saved(node, "alpha"), saved(node, "beta")) != (1, 1)):
        return None
    return Product(node, [weight, *(bias for bias in biases if bias in graph.leaves)], transposed=transposed)


def _kernel_product(node: Any, graph: Graph) -> WeightGradient | None:
    *biases, _, weight = (below for below, _ in node.next_functions)
    leaves = [weight, *(bias for bias in biases if bias is not None)]  # the node skips both or neither
    if any(leaf not in graph.leaves for leaf in leaves):
        return None
    return KernelProduct(node, leaves, transposed=node.transposes)


def _convolution(node: Any, graph: Graph) -> WeightGradient | None:
    _, weight, bias = (below for below, _ in node.next_functions)
    leaves = [weight] if bias is None else [weight, bias]  # one kernel computes both
    return Convolution(node, leaves) if all(leaf in graph.leaves for leaf in leaves) else None


def _lookup(node: Any, graph: Graph) -> WeightGradient | None:
    weight = node.next_functions[0][0]
    is_plain = weight in graph.leaves and not saved(node, "sparse") and not saved(node, "scale_grad_by_freq")
    return Lookup(node, [weight]) if is_plain else None


_READERS = {
    "AddmmBackward0": _product,
    "MmBackward0": _product,
    "FastProductBackward": _kernel_product,
    "ConvolutionBackward0": _convolution,
    "EmbeddingBackward0": _lookup,
}


def _is_plain(parameter: Tensor) -> bool:
    return (
        type(parameter) is nn.Parameter
        and parameter.is_cpu
        and parameter.requires_grad
        and parameter.dtype in (torch.float32, torch.float64)
        and parameter.layout == torch.strided
        and not has_gradient_hooks(parameter)
    )


def _accumulate(parameter: Tensor, gradient: Tensor) -> None:
    if gradient.stride() != parameter.stride():  # optimizers and buckets expect the parameter's layout
        gradient = torch.empty_like(parameter).copy_(gradient)
    if parameter.grad is None:
        parameter.grad = gradient
    elif parameter.grad.is_sparse:
        parameter.grad = gradient.add_(parameter.grad)
    else:
        parameter.grad.add_(gradient)
