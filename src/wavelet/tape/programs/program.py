"""A block's traced graph, as a function of the block's inputs and weights."""

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, fx
from torch.nn import functional as F

from wavelet._utils._torch import dynamo
from wavelet._utils._torch.ambient import Ambient
from wavelet._utils._torch.dynamo import example_of, expression_of, memory_of, traced_shape
from wavelet.devices.attention.function import Arguments
from wavelet.tape.kernels.packed_attention import attend_densely, is_self_attention
from wavelet.tape.programs.refusals import (
    NoProgramError,
    is_statistic,
    require_new_outputs,
    require_no_writes,
    require_plain_operators,
)

_MIN_BYTES = 2**21
"""A kernel that writes less takes about as long as one that writes this much."""


class Body:
    """A graph that takes a call's inputs and then its weights, and returns a tuple of tensors.

    Attributes:
        function: What a CUDA graph captures. That is the graph itself, until Inductor has fused it.
        written: The places among the weights of the statistics that it updates.
        constant_outputs: The outputs that need no gradient.
        used_outputs: The outputs that have had a gradient, for which the backward is captured.
        bytes_so_far: The activations of all its calls, which fusing would have made cheaper.
    """

    def __init__(self, graph: fx.GraphModule, written: Sequence[int]) -> None:
        self.graph = graph
        self.function: Callable[..., Any] = graph.forward
        self.written = written
        self.is_fused = False
        self.may_fuse = True
        self.bytes_so_far = 0.0
        outputs = outputs_of(graph.graph)
        trained = [place for place, node in enumerate(outputs) if example_of(node).requires_grad]
        self.constant_outputs = [place for place in range(len(outputs)) if place not in trained]
        self.used_outputs = tuple(sorted(trained, key=outputs.__getitem__)[-1:])

    def fuse(self) -> None:
        """Let Inductor compile the graph at its next call."""
        self.function, self.is_fused, self.may_fuse = dynamo.fused(self.graph), True, False

    def unfuse(self) -> None:
        """Go back to torch's own kernels for good."""
        self.function, self.is_fused = self.graph.forward, False


class Program:
    """What a block computes on dense tensors, in one mode and for all sizes that Dynamo's guards allow.

    Args:
        traced: Dynamo's graph.
        input_places: Which of its arguments the block was called with. All other tensors count as weights, whose
            addresses a CUDA graph keeps.

    Attributes:
        graph: Its placeholders are the inputs and then the weights. It reads its sizes from the inputs.
        attentions: The nodes of its attention, with their arguments.
        has_attention_dropout: Whether one of these draws the packed kernel's masks, for which it reads its mask.
        dense: The graph as a `Body`.
        intermediates: The differentiable outputs from which another one is computed, such as the keys in a cache.
        num_kernels: About how many kernels the forward launches.
        bytes_per_element: What these write for each element of the first input.
        packed: The `wavelet.tape.programs.packing.PackedProgram`, or why there is none; None until it is asked for.

    Raises:
        NoProgramError: The graph has an effect that a program could not repeat.
    """

    def __init__(self, traced: fx.GraphModule, input_places: Sequence[int]) -> None:
        placeholders = traced.graph.find_nodes(op="placeholder")
        tensor_places = [place for place, node in enumerate(placeholders) if isinstance(example_of(node), Tensor)]
        self.input_places = input_places
        self.weight_places = [place for place in tensor_places if place not in input_places]
        self.graph = _with_tensors_alone(traced.graph, [placeholders[p] for p in (*input_places, *self.weight_places)])
        tensors = self.graph.find_nodes(op="placeholder")
        self.inputs, self.weights = tensors[: len(input_places)], tensors[len(input_places) :]
        self.outputs = outputs_of(self.graph)
        self.ambient = Ambient.now()
        _fill_constants_on_device(self.graph)
        require_plain_operators(self.graph, example_of(self.inputs[0]).device)
        require_new_outputs(tensors, self.outputs)
        written = [place for place, node in enumerate(self.weights) if is_statistic(node)]
        require_no_writes(self.graph, [node for node in tensors if not is_statistic(node)], "an input or a weight")
        calls = self.graph.find_nodes(op="call_function", target=F.scaled_dot_product_attention)
        self.attentions = [(node, Arguments(*node.args, **node.kwargs)) for node in calls]
        for node, given in self.attentions:
            if given.dropout_p and example_of(node).is_cuda and is_self_attention(examples_of(given)):
                node.target = attend_densely
        self.has_attention_dropout = any(node.target is attend_densely for node in calls)
        self.dense = Body(fx.GraphModule({}, self.graph), written)
        self.intermediates = [place for place, node in enumerate(self.outputs) if _feeds(node, self.outputs)]
        self.packed: Any = None
        shares = _shares_of_activations(self.graph, example_of(self.inputs[0]))
        self.num_kernels, self.bytes_per_element = len(shares), sum(shares)

    def structure(self) -> Hashable:
        """Return what is equal for two programs that compute the same, such as the layers that fill one cache."""
        numbers = {node: number for number, node in enumerate(self.graph.nodes)}
        operators = [node for node in numbers if node.op != "placeholder"]
        calls = [(node.target, fx.node.map_arg((node.args, node.kwargs), numbers.get)) for node in operators]
        forms = [_form_of(example_of(node)) for node in (*self.inputs, *self.weights)]
        return repr((calls, forms, self.input_places, self.weight_places, self.ambient))

    def cost_in_bytes(self, num_elements: int) -> float:
        """Estimate the forward's time outside of its arithmetic, as the bytes that could be written in that time."""
        return max(self.bytes_per_element * num_elements, self.num_kernels * _MIN_BYTES)


class Replacing(fx.Interpreter):  # type: ignore[misc]
    """Runs a graph with other functions for some of its nodes. None leaves a node as it is."""

    def __init__(self, graph: fx.GraphModule, functions: Mapping[fx.Node, Callable[..., Any] | None]) -> None:
        super().__init__(graph)
        self.extra_traceback = False
        self._functions = functions

    def run_node(self, node: fx.Node) -> Any:
        function = self._functions.get(node)
        if function is None:
            return super().run_node(node)
        args, kwargs = self.fetch_args_kwargs_from_env(node)
        return function(*args, **kwargs)


def outputs_of(graph: fx.Graph) -> list[fx.Node]:
    """Return the nodes that a graph returns."""
    return list(graph.output_node().args[0])


def examples_of(given: Arguments) -> Arguments:
    """Return the arguments of a node of attention with tensors without values, in the sizes of the traced call."""

    def with_traced_sizes(node: fx.Node) -> Any:
        example = example_of(node)
        if not isinstance(example, Tensor):
            raise NoProgramError("an option of the attention depends on the batch's size")
        return torch.empty((), dtype=example.dtype, device=example.device).expand(traced_shape(example))

    return Arguments(*fx.node.map_arg(tuple(given), with_traced_sizes))


def _with_tensors_alone(traced: fx.Graph, tensors: Sequence[fx.Node]) -> fx.Graph:
    """Copy a graph with these placeholders. Each symbolic size is read from the first tensor that has it."""
    graph = fx.Graph()
    copies = {node: graph.node_copy(node) for node in tensors}
    sources: dict[Any, tuple[fx.Node, int]] = {}
    for node in tensors:
        for dim, size in enumerate(example_of(node).shape):
            sources.setdefault(expression_of(size), (copies[node], dim))
    for node in traced.nodes:
        if node.op != "placeholder":
            copies[node] = graph.node_copy(node, copies.__getitem__)
        elif node not in copies and node.users:
            example = example_of(node)
            if not isinstance(example, (int, torch.SymInt)) or expression_of(example) not in sources:
                raise NoProgramError("the block computes with an object that is no tensor")
            copies[node] = graph.call_method("size", sources[expression_of(example)])
            copies[node].meta.update(node.meta)
    return graph


def _fill_constants_on_device(graph: fx.Graph) -> None:
    """Write ``torch.tensor(2.0)`` as ``torch.full((), 2.0)``, which needs no copy from the host."""
    for node in graph.find_nodes(op="call_function", target=torch.tensor):
        if len(node.args) == 1 and isinstance(node.args[0], (int, float)) and node.kwargs.keys() <= {"dtype", "device"}:
            node.target, node.args = torch.full, ((), *node.args)


def _feeds(node: fx.Node, outputs: Collection[fx.Node]) -> bool:
    if not example_of(node).requires_grad:
        return False
    reached, pending = set(), list(node.users)
    while pending:
        if (user := pending.pop()) not in reached:
            reached.add(user)
            pending += user.users
    return any(output in reached and example_of(output).requires_grad for output in outputs)


def _form_of(example: Tensor) -> tuple[Any, ...]:
    fixed_sizes = [size if isinstance(size, int) else None for size in example.shape]
    return example.device, example.dtype, example.requires_grad, example.is_contiguous(), fixed_sizes


def _shares_of_activations(graph: fx.Graph, lead: Tensor) -> list[float]:
    """Return the bytes of each result that has memory of its own, for each element of the first input."""
    memories, shares = set(), []
    for node in graph.nodes:
        example = example_of(node)
        if isinstance(example, Tensor) and memory_of(example) not in memories:
            memories.add(memory_of(example))
            if node.op != "placeholder":
                num_elements = torch.Size(traced_shape(example)).numel()
                shares.append(num_elements * example.element_size() / torch.Size(traced_shape(lead)).numel())
    return shares
