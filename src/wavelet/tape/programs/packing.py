"""A program on the rows of the real tokens: which inputs it takes as rows, and where it attends and drops."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx
from torch.nn import functional as F

from wavelet._utils._torch.cuda_graphs import unowned
from wavelet._utils._torch.dynamo import example_of, expression_of
from wavelet.devices.attention.function import Arguments
from wavelet.devices.attention.packed import RANDOM_NUMBERS, Layout, Pattern, can_use_flash
from wavelet.devices.graphs import RandomPosition
from wavelet.tape.auditing import audit
from wavelet.tape.errors import AuditError
from wavelet.tape.kernels.packed_attention import is_self_attention, layout_of_rows
from wavelet.tape.lazy.parts import Packed
from wavelet.tape.lazy.rows import LazyRows
from wavelet.tape.lazy.strides import CONTIGUOUS
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.lazy.tokens import RealTokens
from wavelet.tape.programs import proof
from wavelet.tape.programs.program import Body, Program, Replacing, examples_of
from wavelet.tape.programs.prologue import Prologue, shape_of
from wavelet.tape.programs.refusals import NoProgramError
from wavelet.tape.programs.rewriting import RowForm, graph_for_gpu, graph_with_kernels, layer_arguments
from wavelet.tape.recording.held import TensorMemo
from wavelet.tape.savings import ATTENTION, Savings


class AttentionSite(NamedTuple):
    """A call of attention. ``mask`` is the place of its mask among the inputs of the program's body, or None."""

    mask: int | None
    example: Arguments
    dtype: torch.dtype


class LayerSite(NamedTuple):
    """A linear layer. ``weight`` is a place among the program's weights, or None if ``key`` identifies the layer."""

    weight: int | None
    key: torch.Size
    work_per_token: int


class DropoutSite(NamedTuple):
    """A call of dropout on a tensor of shape (samples, positions, *features)."""

    rate: float
    dtype: torch.dtype
    features: tuple[int, ...]


class Noise(NamedTuple):
    """The dropout masks of one call as rows, and the state from which its attention draws."""

    masks: list[Tensor]
    position: RandomPosition


class PackedProgram:
    """A program whose tokens are proved to be independent.

    Attributes:
        prologue: Computes the inputs of its body.
        row_inputs: The places of those that have a row for each token, with the dimension of their positions.
        layers, attentions: Its linear layers and its calls of attention.
        site_nodes: The nodes of its attention and of its dropout, in their order.
        draws: Those of their sites that draw random numbers.
        body: On a GPU, the result of `graph_for_gpu`.
        with_kernels: On a CPU, the result of `graph_with_kernels`.

    Raises:
        NoProgramError: The proof or the self-test fails.
    """

    def __init__(self, program: Program, inputs: Sequence[Tensor], weights: Sequence[Tensor]) -> None:
        lead = example_of(program.inputs[0])
        self._symbols = [expression_of(size) for size in lead.shape[:2]]
        if lead.dim() != 3 or any(isinstance(symbol, int) for symbol in self._symbols):
            raise NoProgramError("the block needs a fixed batch size or length")
        if program.dense.written or not weights:
            raise NoProgramError("the block normalizes over its batch")
        self.prologue = Prologue(program, self._symbols, lambda shape: self._position_dim(shape) is not None)
        taken = list(self.prologue.shapes)
        self.attentions = [_attention_site(program, node, given, taken) for node, given in program.attentions]
        if sum(bool(site.example.dropout_p) for site in self.attentions) > 1:  # a graph draws from one state
            raise NoProgramError("the block has several attentions with dropout")
        attentions = dict(zip(dict(program.attentions), self.attentions, strict=True))
        self.site_nodes = [node for node in program.graph.nodes if node in attentions or proof.is_active_dropout(node)]
        self._form = form = self._form_of(program)
        self.row_inputs = [(taken.index(node), dim) for node, dim in form.inputs.items()]
        self._intermediates = program.intermediates
        self._are_contiguous = [example_of(node).is_contiguous() for node in program.outputs]
        device = weights[0].device
        with proof.refusing_draws(device):
            self.prologue.run(TensorMemo(), inputs, weights)
        known: dict[fx.Node, Any] = dict.fromkeys(self.prologue.nodes)
        known |= self._small_batch(device) | dict(zip(program.weights, weights, strict=True))
        layers = proof.prove(program, known, form.inputs, device)
        self.layers = [_layer(program, node, work) for node, work in layers.items()]
        sites = [attentions.get(node) or _dropout_site(node) for node in self.site_nodes]
        self.draws = [site for site in sites if isinstance(site, DropoutSite) or site.example.dropout_p]
        self._self_test(program, known, weights)
        if lead.is_cuda:
            self.body = Body(graph_for_gpu(program, form, draws=True), ())
        else:
            self.with_kernels = graph_with_kernels(program, form, layers).forward

    def layouts(
        self, memo: TensorMemo, inputs: Sequence[Any], tokens: RealTokens, grid: tuple[int, int], num_rows: int
    ) -> list[Layout]:
        """Read each attention's mask. Raises `NoProgramError` unless it divides the real tokens into texts."""
        layouts = []
        for site in self.attentions:
            mask = None if site.mask is None else inputs[site.mask]
            uses_flash = can_use_flash(tokens.positions.device, site.dtype, site.example.query.size(3))
            is_causal = site.example.is_causal
            layout = layout_of_rows(memo, mask, tokens, grid, num_rows, is_causal=is_causal, uses_flash=uses_flash)
            if layout is None:
                raise NoProgramError("the attention mask does not divide the real tokens into texts")
            layouts.append(layout)
        return layouts

    def draw(self, tokens: RealTokens, grid: tuple[int, int]) -> Noise:
        """Draw as the dense block would. The masks are torch's own for the padded batch, and so depend on no hint."""
        device = tokens.positions.device
        masks, position = [], None
        for site in self.draws:
            if isinstance(site, AttentionSite):
                position = RandomPosition.reserve(device, RANDOM_NUMBERS)
            else:
                like = torch.empty((grid[0] * grid[1], *site.features), dtype=site.dtype, device=device)
                masks.append(torch.native_dropout(like, site.rate, True)[1].index_select(0, tokens.positions))
        return Noise(masks, position or RandomPosition.of(device))

    def _position_dim(self, shape: Sequence[Any]) -> int | None:
        """Return the dimension of the positions in a tensor that begins with the samples, or is shared by them."""
        num_samples, length = self._symbols
        first, *others = shape or [None]
        varying = [size for size in others if not isinstance(size, int)]
        return 1 + others.index(length) if first in (num_samples, 1) and varying == [length] else None

    def _form_of(self, program: Program) -> RowForm:
        masks, prologue = {given.attn_mask for _, given in program.attentions}, self.prologue
        inputs: Any = {node: self._position_dim(shape) for node, shape in prologue.shapes.items() if node not in masks}
        output_dims: Any = [self._position_dim(shape_of(node)) for node in program.outputs]
        are_per_sample = all(shape_of(node)[:1] == self._symbols[:1] for node in program.outputs)
        if None in (*inputs.values(), *output_dims) or not are_per_sample:
            raise NoProgramError("an input or an output of the block does not have one row for each token")
        if not prologue.nodes.isdisjoint((*self.site_nodes, *program.outputs)):
            raise NoProgramError("the block drops, attends to or returns a tensor that follows from no activation")
        return RowForm(inputs, output_dims, prologue.nodes)

    def _small_batch(self, device: torch.device) -> dict[fx.Node, Tensor]:
        """Return the body's dense inputs for the proof, which draw nothing from the user's generator."""
        generator, inputs = torch.Generator().manual_seed(0), {}
        sizes = dict(zip(self._symbols, proof.GRID, strict=True))
        is_real = proof.real_tokens(device).is_real.view(proof.GRID[0], 1, 1, -1)
        for node, shape in self.prologue.shapes.items():
            if node in self._form.inputs:
                values = torch.rand([sizes.get(size, size) for size in shape], generator=generator, device="cpu")
                inputs[node] = values.to(device, example_of(node).dtype)
            else:
                inputs[node] = is_real.expand(-1, 1, proof.GRID[1], -1).contiguous()
        return inputs

    def count_attention(self, savings: Savings, grid: tuple[int, int]) -> None:
        """Add the multiplications that the attention has on a dense batch of this shape."""
        num_samples, length = grid
        for site in self.attentions:
            query, _, value = site.example[:3]
            work_per_pair = int(query.size(1) * (query.size(3) + value.size(3)))
            savings.other_multiplications[ATTENTION] += num_samples * length**2 * work_per_pair

    def parts(self, outputs: Sequence[Tensor], tokens: RealTokens, grid: tuple[int, int]) -> tuple[Packed, ...]:
        """Return the rows that a call has computed as the parts of lazy tensors."""
        parts = []
        for rows, dim, is_contiguous in zip(outputs, self._form.output_dims, self._are_contiguous, strict=True):
            shape = [grid[0], *rows.shape[1:]]
            shape.insert(dim, grid[1])
            parts.append(Packed(LazyRows(rows), tokens, (0, dim), shape, CONTIGUOUS if is_contiguous else None))
        for number in self._intermediates:
            parts[number].rows.refusal = "the gradient of a cache that a program has filled was asked for"
        return tuple(parts)

    def _self_test(self, program: Program, known: dict[fx.Node, Any], weights: Sequence[Tensor]) -> None:
        """Compare the rows with the dense graph's results for the proof's batch, without dropout."""
        tokens, inputs = proof.real_tokens(weights[0].device), [known[node] for node in self.prologue.shapes]
        layouts = self.layouts(TensorMemo(), inputs, tokens, proof.GRID, tokens.count)
        rows = [tokens.pack(inputs[place], (0, dim), proof.GRID) for place, dim in self.row_inputs]
        on_rows = graph_for_gpu(program, self._form, draws=False)
        attentions = dict(program.attentions)
        plain = {node: _attend_plainly if node in attentions else _keep_all for node in self.site_nodes}
        with torch.no_grad():
            found = on_rows(*rows, *tensors_of(layouts), *weights, patterns_of(layouts))
            wanted = Replacing(program.dense.graph, plain).run(initial_env=dict(known))
        for ours, dense, dim in zip(found, wanted, self._form.output_dims, strict=True):
            try:
                audit.compare("a program", ours, tokens.pack(dense, (0, dim), proof.GRID), "skip=False")
            except AuditError:
                raise NoProgramError("the block has other results on packed rows") from None


def packed_of(program: Program, inputs: Sequence[Tensor], weights: Sequence[Tensor]) -> PackedProgram:
    """Return a program's packed form, which is proved at its first use. Raises `NoProgramError` if it has none."""
    if program.packed is None:
        try:
            program.packed = PackedProgram(program, inputs, list(map(unowned, weights)))
        except NoProgramError as refusal:
            program.packed = str(refusal)
        except Exception as error:  # the graph has sizes that do not fit another batch
            program.packed = f"the block fails on packed rows ({str(error).partition('\n')[0]})"
    if isinstance(program.packed, str):
        raise NoProgramError(program.packed)
    packed: PackedProgram = program.packed
    return packed


def rows_of(tensor: Tensor, tokens: RealTokens, grid: tuple[int, int], dim: int) -> Tensor:
    """Return the rows of an input that has its positions in this dimension."""
    if type(tensor) is not LazyTensor:
        return tokens.pack(tensor, (0, dim), grid)
    rows = tensor.part.rows_for(tokens, (0, dim))
    if rows is None:
        raise NoProgramError("the block's inputs have different real tokens")
    return rows.get()


def tensors_of(layouts: Sequence[Layout]) -> list[Tensor]:
    """Return what a packed body takes of some layouts before the weights."""
    return [tensor for layout in layouts for tensor in (layout.starts, layout.offsets)]


def patterns_of(layouts: Sequence[Layout]) -> tuple[Pattern, ...]:
    """Return what a packed body takes of some layouts after the weights."""
    return tuple([layout.pattern for layout in layouts])


def _attention_site(program: Program, node: fx.Node, given: Arguments, inputs: Sequence[fx.Node]) -> AttentionSite:
    mask: Any = given.attn_mask
    examples = examples_of(given)
    if not is_self_attention(examples):
        raise NoProgramError("the block's attention reads other tokens, or lacks a boolean mask of four dimensions")
    if mask is not None and not (mask in inputs and set(mask.users) <= dict(program.attentions).keys()):
        raise NoProgramError("the block's attention mask depends on its activations, or has other uses")
    place = None if mask is None else inputs.index(mask)
    return AttentionSite(place, examples, example_of(node).dtype)


def _dropout_site(node: fx.Node) -> DropoutSite:
    source, rate, _, _ = proof.dropout_arguments(*node.args, **node.kwargs)
    example = example_of(source)
    return DropoutSite(rate, example.dtype, tuple(map(expression_of, example.shape[2:])))


def _layer(program: Program, node: fx.Node, work_per_token: int) -> LayerSite:
    weight = layer_arguments(node)[1]
    place = program.weights.index(weight) if weight in program.weights else None
    return LayerSite(place, example_of(weight).shape, work_per_token)


def _attend_plainly(*args: Any, **kwargs: Any) -> Tensor:
    return F.scaled_dot_product_attention(**Arguments(*args, **kwargs)._replace(dropout_p=0.0)._asdict())


def _keep_all(input: Tensor, *_: Any, **__: Any) -> Tensor:
    return input
