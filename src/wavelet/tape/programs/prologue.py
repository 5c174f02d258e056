"""The part of a block that reads no activation, and so runs before its packed rows do, on the padded batch.

A handwritten block often reshapes its own attention mask, or slices a table of rotations for its positions. Such code
need not treat each token by itself. The packed program takes its results as inputs.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx

from wavelet._utils._torch.dynamo import example_of, expression_of
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.programs.program import Program
from wavelet.tape.programs.refusals import NoProgramError, require_no_writes
from wavelet.tape.recording.held import TensorMemo
from wavelet.tape.recording.tape import as_results
from wavelet.tape.savings import name_of

_BROADCASTING = frozenset({"add", "sub", "mul", "div", "truediv", "iadd", "isub", "imul", "add_", "mul_"})
"""To these operators it makes no difference if an operand gets leading dimensions of size 1."""


class _Result(NamedTuple):
    """``compute`` takes the batch size, the length and the operands at ``places``. None passes the only one on."""

    places: list[int]
    compute: Callable[..., Tensor] | None


class Prologue:
    """Divides a program's nodes into the prologue and the body.

    Args:
        symbols: Those of the batch size and of the length.
        has_rows: Whether a tensor of some symbolic shape has one row for each token.

    Attributes:
        nodes: The prologue's, which the body leaves out.
        shapes: The nodes that the body takes as inputs, with the symbolic shapes in which `run` returns them.

    Raises:
        NoProgramError: The prologue cannot run apart from the body.
    """

    def __init__(self, program: Program, symbols: Sequence[Any], has_rows: Callable[[list[Any]], bool]) -> None:
        self._program, self._symbols = program, symbols
        for_masks = self._with_ancestors(given.attn_mask for _, given in program.attentions if given.attn_mask)
        self.nodes = {node for node in program.inputs[1:] if node in for_masks or not has_rows(shape_of(node))}
        self._input_places = [place for place, node in enumerate(program.inputs) if node in self.nodes]
        activations = self._add_nodes_without({*program.inputs} - self.nodes)
        if any(map(_is_unused, self.nodes)):  # `run` would leave out its effect, such as a random draw
            raise NoProgramError("the block computes something from its mask or its positions that it does not use")
        read = self._with_ancestors(self.nodes)
        if not read.isdisjoint(activations):
            raise NoProgramError("the block computes with the shape of its activations")
        require_no_writes(program.graph, [node for node in read if isinstance(example_of(node), Tensor)], "a table")
        results = [node for node in program.graph.nodes if node in self.nodes and not self.nodes.issuperset(node.users)]
        if not all(isinstance(example_of(node), Tensor) for node in results):
            raise NoProgramError("the block computes with the shape of its mask or of a table")
        if any(example_of(node).requires_grad for node in results):
            raise NoProgramError("the block has a table or a bias for its positions that needs a gradient")
        taken = [*(node for node in program.inputs if node in activations), *results]
        missing = {node: _num_missing_dims(node) if node in results else 0 for node in taken}
        self.shapes = {node: [1] * missing[node] + shape_of(node) for node in taken}
        self._results = [self._result(node, missing[node]) for node in taken]

    def run(self, memo: TensorMemo, inputs: Sequence[Tensor], weights: Sequence[Tensor]) -> list[Tensor]:
        """Return the body's inputs. What follows from one shared tensor, such as a mask, is computed once."""
        if any(type(inputs[place]) is LazyTensor for place in self._input_places):
            raise NoProgramError("the attention mask, or a table of positions, is a lazy tensor")
        operands, grid, values = (*inputs, *weights), inputs[0].shape[:2], []
        for places, compute in self._results:
            if compute is None:
                values.append(operands[places[0]])
                continue
            derive = partial(compute, *grid, *(operands[place] for place in places))
            source = operands[places[0]] if places else None
            values.append(memo.get(source, (compute, grid), derive) if len(places) < 2 else derive())
        return values

    def _add_nodes_without(self, inputs: Collection[fx.Node]) -> set[fx.Node]:
        """Add what depends on the batch but not on the values of these inputs, and return what does depend on them."""
        activations = set(inputs)
        for node in self._program.graph.nodes:
            tensors = [example for example in as_results(example_of(node)) if isinstance(example, Tensor)]
            varies = any(not isinstance(expression_of(size), int) for tensor in tensors for size in tensor.shape)
            if node.op in ("placeholder", "output"):
                continue
            if not activations.isdisjoint(node.all_input_nodes):
                activations.update([node] if tensors else [])
            elif varies or not self.nodes.isdisjoint(node.all_input_nodes):
                self.nodes.add(node)
        return activations

    def _symbol_of(self, node: fx.Node) -> Any:
        """Return the batch size or the length if a node is one of them, and otherwise None."""
        example = example_of(node)
        is_of_batch = isinstance(example, torch.SymInt) and expression_of(example) in self._symbols
        return expression_of(example) if is_of_batch else None

    def _with_ancestors(self, nodes: Iterable[Any]) -> set[fx.Node]:
        found, pending = set(), list(nodes)
        while pending:
            if (node := pending.pop()) not in found:
                found.add(node)
                pending += node.all_input_nodes if self._symbol_of(node) is None else []
        return found

    def _result(self, result: fx.Node, num_missing_dims: int) -> _Result:
        operands, needed = [*self._program.inputs, *self._program.weights], self._with_ancestors([result])
        places = [place for place, node in enumerate(operands) if node in needed]
        if result.op == "placeholder" and not num_missing_dims:
            return _Result(places, None)
        graph = fx.Graph()
        sizes = dict(zip(self._symbols, map(graph.placeholder, ("num_samples", "length")), strict=True))
        copies: dict[fx.Node, fx.Node] = {}
        for node in self._program.graph.nodes:
            if node in needed or _sets_a_mode(node):
                copies[node] = sizes.get(self._symbol_of(node)) or graph.node_copy(node, copies.__getitem__)
        graph.output(graph.call_function(_with_leading_dims, (copies[result], num_missing_dims)))
        return _Result(places, fx.GraphModule({}, graph).forward)


def shape_of(node: fx.Node) -> list[Any]:
    """Return the sizes of a node's tensor as integers or symbolic expressions."""
    return list(map(expression_of, example_of(node).shape))


def _num_missing_dims(result: fx.Node) -> int:
    """Return how many dimensions broadcasting puts before a result, as before a table that all samples share."""
    if not all(name_of(user.target) in _BROADCASTING for user in result.users):
        return 0
    ranks = {example_of(user).dim() for user in result.users}
    return int(ranks.pop() - example_of(result).dim()) if len(ranks) == 1 else 0


def _is_unused(node: fx.Node) -> bool:
    """Whether no node reads the result of an operator that returns more than sizes."""
    has_only_sizes = all(isinstance(example, (int, torch.SymInt)) for example in as_results(example_of(node)))
    return node.op != "placeholder" and not node.users and not has_only_sizes


def _sets_a_mode(node: fx.Node) -> bool:
    """Whether a node only enters or leaves a mode such as autocast."""
    has_value = isinstance(example_of(node), (Tensor, torch.SymInt, tuple, list))
    return node.op == "call_function" and not has_value and all(map(_sets_a_mode, node.all_input_nodes))


def _with_leading_dims(tensor: Tensor, count: int) -> Tensor:
    return tensor[(None,) * count] if count else tensor
