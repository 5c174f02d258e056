"""``scaled_dot_product_attention`` on lazy tensors: by the kernel on packed rows, or else on dense values."""

import math
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.devices.attention.function import Arguments, after_autocast, are_readable
from wavelet.devices.attention.native import native_attention
from wavelet.devices.attention.packed import RANDOM_NUMBERS, attend, can_use_flash, dtype_of_attention
from wavelet.devices.attention.problem import PackedRows
from wavelet.devices.graphs import RandomPosition
from wavelet.tape.forward import here
from wavelet.tape.kernels.attention import AttentionPlan
from wavelet.tape.kernels.packed_attention import attend_densely, is_self_attention, layout_of_rows, may_pack_attention
from wavelet.tape.lazy.parts import Marked, Packed, packed_along, with_dims
from wavelet.tape.lazy.rows import LazyRows
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.lazy.tokens import RealTokens, token_dims
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.known_values import known_values
from wavelet.tape.operators.rulebook import rule
from wavelet.tape.rules.operands import HIDDEN, DenseOperands, either, packed_part


@rule("scaled_dot_product_attention")
def attend_rows(call: OperatorCall, *args: Any, **options: Any) -> Packed | None:
    """Attend from the real queries alone, if these read only real keys."""
    plan = _plan(call)
    if plan is None or native_attention() is None:
        return None
    given = plan.arguments
    if 1 in (given.query.size(2), given.key.size(2)):
        return None
    query, key, value = (_packed(tensor) for tensor in given[:3])
    if query is None or key is None or value is None or (value_rows := value.rows_for(key.tokens, key.dims)) is None:
        return None
    ranges = plan.ranges_between(query.tokens, key.tokens)
    if ranges is None or not plan.is_faster(ranges):
        return None
    heads = [query.rows.get(), key.rows.get(), value_rows.get()]
    heads = [rows if len(given.query) > 1 else rows.squeeze(1) for rows in heads]
    if not are_readable(heads):
        return None
    rows = PackedRows(*(part.tokens.row_of.view(len(given.query), -1) for part in (query, key)))
    settings = plan.draw_settings(ranges)
    output = plan.run(heads, settings._replace(rows=rows))
    if given.dropout_p:
        call.replay_as(plan.for_replay(settings), *given[:3], plan.mask)
    return query.with_rows(LazyRows(output if len(given.query) > 1 else output.unsqueeze(1)), None)


@rule("scaled_dot_product_attention")
def attend_texts(call: OperatorCall, *args: Any, **options: Any) -> Packed | None:
    """Attend within each text on a GPU, if the real queries read nothing else."""
    given, forward = Arguments(*args, **options), call.forward
    query = packed_part(given.query)
    if query is None or not query.like.is_cuda or query.dims != (0, 2) or type(given.attn_mask) is LazyTensor:
        return None
    if not is_self_attention(given) or not may_pack_attention(forward.switches, given.dropout_p):
        return None
    if given.dropout_p and (here.forward is None or not forward.watches_attention):
        return None
    tokens, grid = query.tokens, (query.shape[0], query.shape[2])
    uses_flash = can_use_flash(query.like.device, dtype_of_attention(query.like), query.shape[3])
    kind = {"is_causal": given.is_causal, "uses_flash": uses_flash}
    if (layout := layout_of_rows(forward.memo, given.attn_mask, tokens, grid, tokens.count, **kind)) is None:
        return None
    key, value = (_packed(heads) for heads in given[1:3])
    if key is None or value is None:
        return None
    rows = [part.rows_for(tokens, query.dims) for part in (query, key, value)]
    heads = [found.get() for found in rows if found is not None]
    if len(heads) < len(rows):
        return None
    position = RandomPosition.reserve(query.like.device, RANDOM_NUMBERS if given.dropout_p else 0)
    call.replay_as(partial(_attend_from_position, position), *args, **options)
    with position.revisited():
        return query.with_rows(LazyRows(attend(heads, layout, given.dropout_p, given.scale)), None)


def _attend_from_position(position: RandomPosition, *args: Any, **options: Any) -> Tensor:
    with position.revisited():
        return attend_densely(*args, **options)


@rule("scaled_dot_product_attention")
def attend_values(call: OperatorCall, *args: Any, **options: Any) -> Marked | None:
    """Attend on dense values. A result is unknown if its query is, or a key or a value that the query reads."""
    given = Arguments(*args, **options)
    dense = DenseOperands(call, keeps_layout=True)
    if dense.unknown(given.attn_mask) is not None or {tensor.dim() for tensor in given[:3]} not in ({3}, {4}):
        return None
    values = Arguments(*dense.args, **dense.kwargs)
    unknown = None
    if (of_query := dense.unknown(given.query)) is not None:
        unknown = of_query.any(-1, keepdim=True)
    of_keys = either(_unknown_keys(dense.unknown(tensor)) for tensor in (given.key, given.value))
    if of_keys is not None:
        unknown = either([unknown, (_visible(values) & of_keys).any(-1, keepdim=True)])

    plan = _plan(call)
    if plan is not None and are_readable(values[:3]) and plan.is_faster(plan.ranges):
        settings = plan.draw_settings(plan.ranges)
        output = plan.run(values[:3], settings)
        if given.dropout_p:
            call.replay_as(plan.for_replay(settings), *given[:3], plan.mask)
        return Marked(output, unknown, dense.tokens, None)
    if given.dropout_p:
        if not values.query.is_cpu:
            return None
        call.replay_as(_attend_from_state, torch.get_rng_state(), *args, **options)
    return Marked(call.func(*dense.args, **dense.kwargs), unknown, dense.tokens, None)


def _attend_from_state(state: Tensor, *args: Any, **options: Any) -> Tensor:
    """Call torch's attention with the random state that it had, on a CPU."""
    with torch.random.fork_rng(devices=[]):
        torch.set_rng_state(state)
        return F.scaled_dot_product_attention(*args, **options)


def _plan(call: OperatorCall) -> AttentionPlan | None:
    given = Arguments(*call.args, **call.kwargs)
    mask = given.attn_mask
    if type(mask) is LazyTensor:
        if not mask.part.is_known:
            return None
        given = given._replace(attn_mask=known_values(mask.part))
    if not all((tensor.part.like if type(tensor) is LazyTensor else tensor).is_cpu for tensor in given[:3]):
        return None
    return AttentionPlan.of(call.forward, given, is_in_forward=here.forward is not None)


def _packed(heads: Tensor) -> Packed | None:
    dims = token_dims(heads.shape, (0, 2))
    if type(heads) is LazyTensor:
        return packed_along(heads.part, dims)
    tokens = RealTokens.all_of(len(heads) * heads.size(2), heads.device)
    return Packed(
        LazyRows(tokens.pack(heads, dims, [heads.size(dim) for dim in dims])), tokens, dims, heads.shape, None
    )


def _unknown_keys(marks: Tensor | None) -> Tensor | None:
    """Return which keys are unknown in any head, in the shape of one query's scores."""
    return None if marks is None else marks.any((1, 3) if marks.dim() == 4 else 2, keepdim=True).mT


def _visible(given: Arguments) -> Tensor:
    """Return which keys each query gives any weight. A finite mask hides a key only if the row has a higher entry."""
    mask = given.attn_mask
    if mask is None:
        every = torch.ones(given.query.size(-2), given.key.size(-2), dtype=torch.bool, device=given.query.device)
        return every.tril() if given.is_causal else every
    if mask.dtype == torch.bool:
        return mask
    scores = with_dims(after_autocast(mask).detach(), 2)
    is_hidden = scores <= HIDDEN
    return ~is_hidden | (is_hidden.all(-1, keepdim=True) & (scores != -math.inf))
