"""Turns a program into one on the rows of the real tokens.

Its batch size and its length are symbols, so the same graph takes all rows as one long sample. Only its attention and
its dropout are replaced, which get the bounds of the texts and the dropout masks as further inputs.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx

from wavelet._utils._torch.dynamo import example_of, expression_of
from wavelet.devices.attention.function import Arguments
from wavelet.devices.attention.packed import RANDOM_NUMBERS, Layout, Pattern, attend, can_use_flash
from wavelet.devices.graphs import RandomPosition
from wavelet.tape.auditing import audit
from wavelet.tape.errors import AuditError
from wavelet.tape.kernels.packed_attention import attend_densely, is_self_attention, layout_of_rows
from wavelet.tape.lazy.tokens import RealTokens
from wavelet.tape.programs import proof
from wavelet.tape.programs.program import Body, NoProgramError, Program, examples_of
from wavelet.tape.recording.held import TensorMemo


class AttentionSite(NamedTuple):
    """A call of attention. ``mask`` is the place of its mask among the program's inputs, or None."""

    mask: int | None
    is_causal: bool
    dropout_p: float
    dtype: torch.dtype
    num_features: int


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
        row_inputs: The places of the inputs that have a row for each token, with the dimension of their positions.
        output_dims: The dimension of the positions in each output.
        are_contiguous: Whether each output is contiguous in the plain loop.
        body: Takes those rows, the dropout masks, the ``starts`` and the ``offsets`` of each attention's `Layout`, the
            weights, and at last a tuple with each layout's `Pattern`. It returns rows.
        work_per_token: The multiplications of its linear layers.

    Raises:
        NoProgramError: The proof or the self-test fails.
    """

    def __init__(self, program: Program, weights: Sequence[Tensor]) -> None:
        lead = example_of(program.inputs[0])
        self._symbols = [expression_of(size) for size in lead.shape[:2]]
        if lead.dim() != 3 or any(isinstance(symbol, int) for symbol in self._symbols):
            raise NoProgramError("the block needs a fixed batch size or length")
        if program.dense.written or not weights:
            raise NoProgramError("the block normalizes over its batch")
        self.attentions = [_attention_site(program, node, given) for node, given in program.attentions]
        if sum(bool(site.dropout_p) for site in self.attentions) > 1:  # a graph draws from one state
            raise NoProgramError("the block has several attentions with dropout")
        masks = {site.mask for site in self.attentions}
        dims = [None if place in masks else self._position_dim(node) for place, node in enumerate(program.inputs)]
        self.row_inputs = [(place, dim) for place, dim in enumerate(dims) if dim is not None]
        self.output_dims = [self._position_dim(node) for node in program.outputs]
        self.are_contiguous = [example_of(node).is_contiguous() for node in program.outputs]
        inputs = self._small_batch(program, dims, weights[0].device)
        self.work_per_token = proof.prove(program, inputs, dims, weights)
        self._sites: list[DropoutSite | AttentionSite] = []
        self.body = Body(self._on_rows(program, draws=True), ())
        self._self_test(program, inputs, weights)

    def layouts(
        self, memo: TensorMemo, inputs: Sequence[Any], tokens: RealTokens, grid: tuple[int, int], num_rows: int
    ) -> list[Layout]:
        """Read each attention's mask. Raises `NoProgramError` unless it divides the real tokens into texts."""
        layouts = []
        for site in self.attentions:
            mask = None if site.mask is None else inputs[site.mask]
            uses_flash = can_use_flash(tokens.positions.device, site.dtype, site.num_features)
            layout = layout_of_rows(memo, mask, tokens, grid, num_rows, is_causal=site.is_causal, uses_flash=uses_flash)
            if layout is None:
                raise NoProgramError("the attention mask does not divide the real tokens into texts")
            layouts.append(layout)
        return layouts

    def draw(self, tokens: RealTokens, grid: tuple[int, int]) -> Noise:
        """Draw as the dense block would. The masks are torch's own for the padded batch, and so depend on no hint."""
        device = tokens.positions.device
        masks, position = [], None
        for site in self._sites:
            if isinstance(site, AttentionSite):
                position = RandomPosition.reserve(device, RANDOM_NUMBERS)
            else:
                like = torch.empty((grid[0] * grid[1], *site.features), dtype=site.dtype, device=device)
                masks.append(torch.native_dropout(like, site.rate, True)[1].index_select(0, tokens.positions))
        return Noise(masks, position or RandomPosition.of(device))

    def _position_dim(self, node: fx.Node) -> int:
        """Return the dimension of the positions in a tensor that begins with the samples, or is shared by them."""
        num_samples, length = self._symbols
        first, *others = list(map(expression_of, example_of(node).shape)) or [None]
        varying = [size for size in others if not isinstance(size, int)]
        if first not in (num_samples, 1) or varying != [length]:
            raise NoProgramError("an input or an output of the block does not have one row for each token")
        return 1 + others.index(length)

    def _small_batch(self, program: Program, dims: Sequence[int | None], device: torch.device) -> list[Tensor]:
        """Return dense inputs for the proof, which draw nothing from the user's generator."""
        generator, inputs = torch.Generator().manual_seed(0), []
        sizes = dict(zip(self._symbols, proof.GRID, strict=True))
        is_real = proof.real_tokens(device).is_real.view(proof.GRID[0], 1, 1, -1)
        for node, dim in zip(program.inputs, dims, strict=True):
            example = example_of(node)
            if dim is None:
                inputs.append(is_real.expand(-1, 1, proof.GRID[1], -1).contiguous())
            else:
                shape = [sizes.get(size, size) for size in map(expression_of, example.shape)]
                inputs.append(torch.rand(shape, generator=generator, device="cpu").to(device, example.dtype))
        return inputs

    def _on_rows(self, program: Program, *, draws: bool) -> fx.GraphModule:
        """Copy the program's graph for rows. Unless it ``draws``, its dropout is left out."""
        graph, attentions = fx.Graph(), dict(program.attentions)
        dropouts = [node for node in program.graph.nodes if draws and proof.is_active_dropout(node)]
        rows = [graph.placeholder(f"rows_{place}") for place, _ in self.row_inputs]
        masks = {node: graph.placeholder(f"kept_{node.name}") for node in dropouts}
        bounds = {
            node: [graph.placeholder(f"{kind}_{node.name}") for kind in ("starts", "offsets")] for node in attentions
        }
        copies: dict[fx.Node, Any] = {node: graph.node_copy(node) for node in program.weights}
        patterns = graph.placeholder("patterns")
        for node, (place, dim) in zip(rows, self.row_inputs, strict=True):
            copies[program.inputs[place]] = graph.call_function(_as_one_sample, (node, dim))
        for node in program.graph.nodes:
            if node in attentions:
                given, number = attentions[node], list(attentions).index(node)
                heads = [copies[argument] for argument in given[:3]]
                options = patterns, number, given.dropout_p * draws, given.scale
                copies[node] = graph.call_function(_attend_one_sample, (heads, *bounds[node], *options))
                self._sites += [self.attentions[number]] if draws and given.dropout_p else []
            elif proof.is_active_dropout(node):
                source, rate, _, _ = proof.dropout_arguments(*node.args, **node.kwargs)
                copies[node] = copies[source]
                if draws:
                    copies[node] = graph.call_function(_drop, (copies[source], masks[node], rate))
                    example = example_of(source)
                    self._sites.append(DropoutSite(rate, example.dtype, tuple(map(expression_of, example.shape[2:]))))
            elif node.op not in ("placeholder", "output"):
                copies[node] = graph.node_copy(node, copies.__getitem__)
        outputs = []
        for node, dim in zip(program.outputs, self.output_dims, strict=True):
            outputs.append(graph.call_function(_as_rows, (copies[node], dim)))
            outputs[-1].meta.update(node.meta)
        graph.output(tuple(outputs))
        return fx.GraphModule({}, graph)

    def _self_test(self, program: Program, inputs: Sequence[Tensor], weights: Sequence[Tensor]) -> None:
        """Compare the rows with the dense graph's results for the proof's batch, without dropout."""
        tokens = proof.real_tokens(weights[0].device)
        layouts = self.layouts(TensorMemo(), inputs, tokens, proof.GRID, tokens.count)
        rows = [tokens.pack(inputs[place], (0, dim), proof.GRID) for place, dim in self.row_inputs]
        with torch.no_grad():
            found = self._on_rows(program, draws=False)(*rows, *tensors_of(layouts), *weights, patterns_of(layouts))
            wanted = _WithoutDropout(program.dense.graph).run(*inputs, *weights)
        for ours, dense, dim in zip(found, wanted, self.output_dims, strict=True):
            try:
                audit.compare("a program", ours, tokens.pack(dense, (0, dim), proof.GRID), "skip=False")
            except AuditError:
                raise NoProgramError("the block has other results on packed rows") from None


def tensors_of(layouts: Sequence[Layout]) -> list[Tensor]:
    """Return what a packed body takes of some layouts before the weights."""
    return [tensor for layout in layouts for tensor in (layout.starts, layout.offsets)]


def patterns_of(layouts: Sequence[Layout]) -> tuple[Pattern, ...]:
    """Return what a packed body takes of some layouts after the weights."""
    return tuple([layout.pattern for layout in layouts])


def _attention_site(program: Program, node: fx.Node, given: Arguments) -> AttentionSite:
    mask: Any = given.attn_mask
    is_own_mask = mask in program.inputs and set(mask.users) <= dict(program.attentions).keys()
    examples = examples_of(given)
    if not (mask is None or is_own_mask) or not is_self_attention(examples):
        raise NoProgramError("the block's attention has a bias, or reads other tokens")
    place = None if mask is None else program.inputs.index(mask)
    return AttentionSite(place, given.is_causal, given.dropout_p, example_of(node).dtype, examples.query.size(3))


class _WithoutDropout(fx.Interpreter):  # type: ignore[misc]
    def run_node(self, node: fx.Node) -> Any:
        args, kwargs = self.fetch_args_kwargs_from_env(node)
        if proof.is_active_dropout(node):
            return proof.dropout_arguments(*args, **kwargs)[0]
        if node.target is attend_densely:
            return attend_densely(**Arguments(*args, **kwargs)._replace(dropout_p=0.0)._asdict())
        return super().run_node(node)


def _as_one_sample(rows: Tensor, dim: int) -> Tensor:
    return rows.unsqueeze(0).movedim(1, dim)


def _as_rows(sample: Tensor, dim: int) -> Tensor:
    return sample.movedim(dim, 1).squeeze(0).contiguous()


def _drop(sample: Tensor, kept: Tensor, rate: float) -> Tensor:
    """Dropout's backward is the one kernel that masks and scales as its forward does."""
    dropped: Tensor = torch.ops.aten.native_dropout_backward(sample, kept.unsqueeze(0), 1 / (1 - rate))
    return dropped


def _attend_one_sample(
    heads: Sequence[Tensor],
    starts: Tensor,
    offsets: Tensor,
    patterns: Sequence[Pattern],
    number: int,
    dropout_p: float,
    scale: float | None,
) -> Tensor:
    rows = [sample.squeeze(0).transpose(0, 1) for sample in heads]
    return _as_one_sample(attend(rows, Layout(starts, offsets, patterns[number]), dropout_p, scale), 2)
