"""Copies a program's graph for the rows of the real tokens.

Its batch size and its length are symbols, so the same graph takes all rows as one long sample. Only its attention and
its dropout must be replaced.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx
from torch.nn import functional as F

from wavelet.devices.attention.packed import Layout, Pattern, attend
from wavelet.tape.programs.program import Program
from wavelet.tape.programs.proof import dropout_arguments, is_active_dropout

_Copies = dict[fx.Node, Any]


class RowForm(NamedTuple):
    """Where a program's body begins and ends.

    Args:
        inputs: The nodes that it takes as rows, with the dimension of their positions.
        output_dims: The dimension of the positions in each output.
        prologue: The nodes that it leaves out.
    """

    inputs: Mapping[fx.Node, int]
    output_dims: Sequence[int]
    prologue: Collection[fx.Node]


def graph_for_gpu(program: Program, form: RowForm, *, draws: bool) -> fx.GraphModule:
    """Return a graph whose arguments are all that a CUDA graph must be fed. Unless it ``draws``, it has no dropout.

    It takes the rows, the dropout masks, the ``starts`` and the ``offsets`` of each attention's `Layout`, the weights,
    and at last a tuple with each layout's `Pattern`.
    """
    graph, attentions = fx.Graph(), dict(program.attentions)
    rows = [graph.placeholder(f"rows_{node.name}") for node in form.inputs]
    dropouts = [node for node in program.graph.nodes if draws and is_active_dropout(node)]
    masks = {node: graph.placeholder(f"kept_{node.name}") for node in dropouts}
    bounds = {node: [graph.placeholder(f"{kind}_{node.name}") for kind in ("starts", "offsets")] for node in attentions}
    copies: _Copies = {node: graph.node_copy(node) for node in program.weights}
    patterns = graph.placeholder("patterns")

    def replacement(node: fx.Node) -> fx.Node | None:
        if node in attentions:
            given, number = attentions[node], list(attentions).index(node)
            heads = graph.call_function(_as_rows_of_heads, tuple(copies[argument] for argument in given[:3]))
            options = patterns, number, given.dropout_p if draws else 0.0, given.scale
            return graph.call_function(
                _as_one_sample, (graph.call_function(_attend, (heads, *bounds[node], *options)), 2)
            )
        if not is_active_dropout(node):
            return None
        source, rate, _, _ = dropout_arguments(*node.args, **node.kwargs)
        return graph.call_function(_drop, (copies[source], masks[node], rate)) if draws else copies[source]

    return _completed(graph, program, copies, rows, form, replacement)


def graph_with_kernels(program: Program, form: RowForm, layers: Collection[fx.Node]) -> fx.GraphModule:
    """Return a graph that takes the rows, the weights, and the `wavelet.tape.programs.on_cpu.CpuKernels` to call."""
    graph, attentions = fx.Graph(), dict(program.attentions)
    rows = [graph.placeholder(f"rows_{node.name}") for node in form.inputs]
    copies: _Copies = {node: graph.node_copy(node) for node in program.weights}
    kernels = graph.placeholder("kernels")

    def replacement(node: fx.Node) -> fx.Node | None:
        if node in layers:
            return graph.call_method("multiply", (kernels, *fx.node.map_arg(layer_arguments(node), copies.__getitem__)))
        if node in attentions:
            heads = graph.call_function(_as_rows_of_heads, tuple(copies[argument] for argument in attentions[node][:3]))
            output = graph.call_method("attend", (kernels, heads, list(attentions).index(node)))
            return graph.call_function(_as_one_sample, (output, 2))
        if not is_active_dropout(node):
            return None
        source, rate, _, _ = dropout_arguments(*node.args, **node.kwargs)
        return graph.call_method("drop", (kernels, copies[source], rate))

    return _completed(graph, program, copies, rows, form, replacement)


def layer_arguments(node: fx.Node) -> tuple[Any, Any, Any, bool]:
    """Return a linear layer's input, weight and bias, and whether it transposes the weight."""
    if node.target is F.linear:
        given = dict(zip(("input", "weight", "bias"), node.args, strict=False), **node.kwargs)
        return given["input"], given["weight"], given.get("bias"), True
    *bias, input, weight = node.args
    return input, weight, bias[0] if bias else None, False


def _completed(
    graph: fx.Graph,
    program: Program,
    copies: _Copies,
    rows: Sequence[fx.Node],
    form: RowForm,
    replacement: Callable[[fx.Node], fx.Node | None],
) -> fx.GraphModule:
    """Add a program's body to a graph that has its placeholders, of which ``rows`` are those of the form's inputs."""
    for placeholder, (node, dim) in zip(rows, form.inputs.items(), strict=True):
        copies[node] = graph.call_function(_as_one_sample, (placeholder, dim))
    for node in program.graph.nodes:
        if node.op not in ("placeholder", "output") and node not in form.prologue:
            copies[node] = replacement(node) or graph.node_copy(node, copies.__getitem__)
    outputs = []
    for node, dim in zip(program.outputs, form.output_dims, strict=True):
        outputs.append(graph.call_function(_as_rows, (copies[node], dim)))
        outputs[-1].meta.update(node.meta)
    graph.output(tuple(outputs))
    return fx.GraphModule({}, graph)


def _as_one_sample(rows: Tensor, dim: int) -> Tensor:
    return rows.unsqueeze(0).movedim(1, dim)


def _as_rows(sample: Tensor, dim: int) -> Tensor:
    return sample.movedim(dim, 1).squeeze(0).contiguous()


def _as_rows_of_heads(*heads: Tensor) -> list[Tensor]:
    return [sample.squeeze(0).transpose(0, 1) for sample in heads]


def _drop(sample: Tensor, kept: Tensor, rate: float) -> Tensor:
    """Dropout's backward is the one kernel that masks and scales as its forward does."""
    dropped: Tensor = torch.ops.aten.native_dropout_backward(sample, kept.unsqueeze(0), 1 / (1 - rate))
    return dropped


def _attend(
    heads: Sequence[Tensor],
    starts: Tensor,
    offsets: Tensor,
    patterns: Sequence[Pattern],
    number: int,
    dropout_p: float,
    scale: float | None,
) -> Tensor:
    return attend(heads, Layout(starts, offsets, patterns[number]), dropout_p, scale)
