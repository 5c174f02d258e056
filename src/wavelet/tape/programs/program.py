"""A block's traced graph, as a function of the block's inputs and weights."""

import operator
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, fx
from torch.nn import functional as F

from wavelet._utils._torch import dynamo
from wavelet._utils._torch.ambient import Ambient
from wavelet._utils._torch.dynamo import example_of, expression_of, memory_of
from wavelet._utils._torch.tensors import version_of
from wavelet.devices.attention.function import Arguments
from wavelet.tape.kernels.packed_attention import attend_densely, is_self_attention
from wavelet.tape.savings import name_of

_STATISTICS = "running_mean", "running_var"
_MIN_BYTES = 2**21
"""A kernel that writes less takes about as long as one that writes this much."""


_ON_NUMBERS = frozenset({"add", "sub", "mul", "truediv", "pow", "sqrt", "rsqrt", "log", "to", "float"})
"""The operators with which a block may compute a constant on the host, such as the scale of its attention."""


class NoProgramError(Exception):
    """A block, or one call of it, cannot be a program. The message says why, as a clause."""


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
        _require_plain_operators(self.graph, example_of(self.inputs[0]).device)
        _require_new_outputs(tensors, self.outputs)
        written = [place for place, node in enumerate(self.weights) if _is_statistic(node)]
        _require_no_writes(self.graph, [node for node in tensors if not _is_statistic(node)])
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
        calls = [(node.target, fx.node.map_arg((node.args, node.kwargs), numbers.get)) for node in numbers if node.args]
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


def traced_shape(example: Tensor) -> list[int]:
    """Return the sizes that a fake tensor had in the traced call. Comparing its symbols would add guards."""
    return [size if isinstance(size, int) else size.node.hint for size in example.shape]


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


def _require_plain_operators(graph: fx.Graph, device: torch.device) -> None:
    host_constants: set[fx.Node] = set()
    for node in graph.nodes:
        is_opaque = node.op == "call_function" and not dynamo.is_operator_of_torch(node.target)
        if is_opaque or node.op in ("get_attr", "call_module"):
            raise NoProgramError("the block calls a custom function, a custom operator or a checkpoint")
        if dynamo.is_data_dependent(node):
            raise NoProgramError(f"the block reads a tensor on the host, in {name_of(node.target)}")
        if device.type != "cpu" and _copies_from_host(node, host_constants):
            raise NoProgramError(f"the block sends values from the host, in {name_of(node.target)}")
        if isinstance(example := example_of(node), Tensor):
            if example.device != device:  # a kernel takes a number on the host as an argument, which a graph freezes
                is_made_here = node.target is torch.full or (
                    node.all_input_nodes and name_of(node.target) in _ON_NUMBERS
                )
                if example.dim() or not is_made_here or not host_constants.issuperset(node.all_input_nodes):
                    raise NoProgramError("the block computes on several devices")
                host_constants.add(node)
            if example.layout is not torch.strided or example.is_nested or example.is_complex():
                raise NoProgramError("the block computes with a sparse, nested or complex tensor")


def _copies_from_host(node: fx.Node, host_constants: Collection[fx.Node]) -> bool:
    """Such a copy waits for the GPU, and so cannot be captured."""
    if node.args and isinstance(node.args[0], fx.Node) and node.args[0] in host_constants:
        return name_of(node.target) in ("to", "cuda", "type_as") and example_of(node).is_cuda
    if node.target in (torch.tensor, torch.as_tensor, "new_tensor"):
        return not isinstance(node.args[-1], fx.Node) and 0 not in traced_shape(example_of(node))
    if node.target not in (operator.getitem, operator.setitem):
        return False
    index = node.args[1]
    return any(isinstance(item, list) for item in (index if isinstance(index, tuple) else (index,)))


def _require_new_outputs(tensors: Sequence[fx.Node], outputs: Sequence[fx.Node]) -> None:
    if not outputs or not all(isinstance(example_of(node), Tensor) for node in outputs):
        raise NoProgramError("the block returns or stores a size")
    memories = {memory_of(example_of(node)) for node in outputs}
    if len(memories) < len(outputs) or any(memory_of(example_of(node)) in memories for node in tensors):
        raise NoProgramError("an output of the block is a view of an input or of another output")


def _require_no_writes(graph: fx.Graph, tensors: Sequence[fx.Node]) -> None:
    """An alias from ``.data`` counts its writes by itself, and the kernels of normalizations count none."""
    memories = {memory_of(example_of(node)) for node in tensors}

    def is_alias(node: fx.Node) -> bool:
        return isinstance(example_of(node), Tensor) and memory_of(example_of(node)) in memories

    for node in graph.nodes:
        name = name_of(node.target) if node.op != "placeholder" else ""
        is_normalization = "batch_norm" in name or "instance_norm" in name
        is_known_to_read = node.target is F.batch_norm and _is_training(node) is False
        statistics = [item for item in node.all_input_nodes if is_alias(item) and example_of(item).dim() == 1]
        if node.target is F.batch_norm:
            statistics = [item for item in statistics if item in (*node.args[1:3], *map(node.kwargs.get, _STATISTICS))]
        updates = is_normalization and not is_known_to_read and statistics
        if updates or (is_alias(node) and version_of(example_of(node))):
            raise NoProgramError("the block writes to an input or a weight")


def _is_training(batch_norm: fx.Node) -> Any:
    return batch_norm.args[5] if len(batch_norm.args) > 5 else batch_norm.kwargs.get("training", False)


def _is_statistic(node: fx.Node) -> bool:
    """Whether a weight is only BatchNorm's statistic or its counter, which no result reads while it is updated."""

    def is_update(user: fx.Node) -> bool:
        if user.target is F.batch_norm:
            return node in user.args[1:3] and _is_training(user) is True
        return user.target == "add_" and user.args == (node, 1) and not user.users

    return bool(node.users) and all(map(is_update, node.users))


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
    return example.dtype, example.requires_grad, [size if isinstance(size, int) else None for size in example.shape]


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
