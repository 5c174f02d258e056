"""Executes a packed program on a CPU, with the kernels and the dropout masks that the tape's rules would have.

A program spares the rules' Python, and nothing else. So a block stays on the tape where a layer may wait for the rows
that are needed. So does the one in which the packing begins, which would often need a trace of its own.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, fx

from wavelet.devices.attention.function import Arguments
from wavelet.devices.attention.native import native_attention
from wavelet.devices.attention.problem import PackedRows, Ranges
from wavelet.devices.dropout import Mask
from wavelet.tape.forward import ForwardPass
from wavelet.tape.hints.learning import layer_of
from wavelet.tape.kernels.attention import AttentionPlan
from wavelet.tape.kernels.products import multiply_rows
from wavelet.tape.kernels.repeated_masks import draw_mask, has_fast_masks
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.lazy.tokens import RealTokens
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.programs.packing import AttentionSite, PackedProgram, packed_of, rows_of
from wavelet.tape.programs.program import Program, Replacing
from wavelet.tape.programs.refusals import NoProgramError
from wavelet.tape.programs.stacks import Place
from wavelet.tape.rules.operands import packed_part

_WAITS = "a layer computes only the rows that are read later, as in the last block"


def tokens_on_cpu(lead: Tensor, place: Place) -> RealTokens:
    """Return the real tokens of a block's first input. Raises `NoProgramError` if the block must stay on the tape."""
    part = packed_part(lead)
    if part is None or lead.cell.value is not None or part.is_known:  # type: ignore[attr-defined]
        raise NoProgramError("the block is the first, or a replay or a lack of padding has left its input dense")
    if place.has_written_out_gelu:
        raise NoProgramError("the tape has a faster GELU")
    return part.tokens


def run_on_cpu(
    forward: ForwardPass,
    tokens: RealTokens,
    program: Program,
    inputs: list[Tensor],
    weights: list[Tensor],
    *,
    is_recomputation: bool,
) -> Sequence[Tensor]:
    """Return a program's lazy outputs. Raises `NoProgramError` before it has had any effect."""
    packed, lead = packed_of(program, inputs, weights), inputs[0]
    assert type(lead) is LazyTensor
    grid = lead.shape[0], lead.shape[1]
    layers = [layer.key if layer.weight is None else layer_of(weights[layer.weight]) for layer in packed.layers]
    if not is_recomputation and not forward.experience.needing_all_rows.issuperset(layers):
        raise NoProgramError(_WAITS)
    if packed.draws and not has_fast_masks(forward):
        raise NoProgramError("the dropout has torch's masks")
    taken = packed.prologue.run(forward.memo, inputs, weights)
    plans = [_plan(forward, site, taken, tokens, grid) for site in packed.attentions]
    rows = [rows_of(taken[place], tokens, grid, dim) for place, dim in packed.row_inputs]

    kernels = CpuKernels(forward, tokens, grid, plans)
    call = OperatorCall(partial(_replay, program, packed, kernels.replays), (*inputs, *weights), {}, lead.tape)
    for weight in weights:  # before autograd saves a view of it, which would count as another user of its memory
        call.hold(weight)
    outputs = packed.with_kernels(*rows, *weights, kernels)
    for key, layer in zip(layers, packed.layers, strict=True):
        call.count_layer(key, tokens.size, layer.work_per_token).add(tokens.count, are_all=True)
    packed.count_attention(forward.savings, grid)
    if not is_recomputation:
        forward.savings.programs["packed"] += 1
    results: Sequence[Tensor] = call.result(packed.parts(outputs, tokens, grid))
    return results


def _plan(
    forward: ForwardPass, site: AttentionSite, inputs: Sequence[Tensor], tokens: RealTokens, grid: tuple[int, int]
) -> tuple[AttentionPlan, Ranges]:
    """Decide as the tape's rule does whether the kernel takes a call of attention."""
    mask = None if site.mask is None else inputs[site.mask]
    query, key, value = (
        torch.empty((), dtype=like.dtype, device="cpu").expand(grid[0], like.size(1), grid[1], like.size(3))
        for like in site.example[:3]
    )
    given = site.example._replace(query=query, key=key, value=value, attn_mask=mask)
    plan = None if type(mask) is LazyTensor or native_attention() is None else AttentionPlan.of(forward, given)
    if plan is None:
        raise NoProgramError("the attention is too small for the fast kernel, or that is turned off")
    if (ranges := plan.ranges_between(tokens, tokens)) is None:
        raise NoProgramError("the attention mask has holes, or lets a real token read padding")
    if not plan.is_faster(ranges):
        raise NoProgramError("torch's attention is faster for this batch")
    return plan, ranges


class CpuKernels:
    """The layers, the attention and the dropout of one call, on tensors that hold all rows as one sample.

    Attributes:
        replays: For each attention and each dropout so far, what repeats it on dense tensors; None for torch's own.
    """

    def __init__(
        self,
        forward: ForwardPass,
        tokens: RealTokens,
        grid: tuple[int, int],
        plans: Sequence[tuple[AttentionPlan, Ranges]],
    ) -> None:
        self._forward, self._tokens, self._grid, self._plans = forward, tokens, grid, plans
        self.replays: list[Callable[..., Tensor] | None] = []

    def multiply(self, sample: Tensor, weight: Tensor, bias: Tensor | None, transposes: bool) -> Tensor:
        """Apply a linear layer."""
        if sample.dim() == 2:
            return multiply_rows(self._forward, sample, weight, bias, transposes=transposes)
        rows = multiply_rows(self._forward, sample.flatten(0, -2), weight, bias, transposes=transposes)
        return rows.reshape(*sample.shape[:-1], rows.size(1))

    def attend(self, heads: Sequence[Tensor], number: int) -> Tensor:
        """Attend on a query, a key and a value of shape (rows, heads, features)."""
        plan, ranges = self._plans[number]
        settings, row_of = plan.draw_settings(ranges), self._tokens.row_of.view(self._grid)
        has_dropout = plan.arguments.dropout_p
        self.replays.append(partial(_attend_again, plan.for_replay(settings), plan.mask) if has_dropout else None)
        return plan.run(heads, settings._replace(rows=PackedRows(row_of, row_of)))

    def drop(self, sample: Tensor, rate: float) -> Tensor:
        """Drop the entries that the dense tensor would lose."""
        shape = (*self._grid, *sample.shape[2:])
        mask = draw_mask(self._forward, rate, shape)
        self._forward.savings.kernels["fast dropout"] += 1
        self.replays.append(partial(_drop_again, mask))
        kept = self._tokens.pack(mask.kept(shape), (0, 1), self._grid)
        return (sample * kept).mul_(mask.gain)


def _attend_again(attend: Callable[..., Tensor], mask: Tensor | None, *args: Any, **kwargs: Any) -> Tensor:
    return attend(*Arguments(*args, **kwargs)[:3], mask)


def _drop_again(mask: Mask, input: Tensor, *_: Any, **__: Any) -> Tensor:
    return mask.apply(input)


def _replay(
    program: Program, packed: PackedProgram, replays: Sequence[Callable[..., Tensor] | None], *operands: Tensor
) -> Any:
    """Run a program on dense tensors, with the dropout that its rows have had."""
    functions: dict[fx.Node, Any] = dict(zip(packed.site_nodes, replays, strict=True))
    return tuple(Replacing(program.dense.graph, functions).run(*operands))
