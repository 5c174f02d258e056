"""Attention on a GPU, whose mask divides the tokens into texts.

Packed attention cannot draw the dropout masks of torch's dense kernels. So a call with dropout and such a mask always
gets the packed kernel for its texts, also on dense tensors. Its masks are then the same inside a program and outside.
"""

from functools import partial
from typing import Any

import numpy
import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.devices.attention.function import Arguments
from wavelet.devices.attention.packed import (
    RANDOM_NUMBERS,
    Layout,
    attend,
    can_use_flash,
    dtype_of_attention,
    is_in_text,
)
from wavelet.devices.attention.texts import KeyBounds, Texts
from wavelet.devices.graphs import RandomPosition
from wavelet.tape.forward import ForwardPass, handles
from wavelet.tape.lazy.tokens import RealTokens
from wavelet.tape.recording.held import TensorMemo
from wavelet.tape.switches import Switches


def is_self_attention(given: Arguments) -> bool:
    """Whether the shapes and the options of a call suit packed attention. Its tensors may be lazy or fake."""
    query, key, value, mask = given[:4]
    if any(heads.dim() != 4 for heads in (query, key, value)) or key.shape != value.shape:
        return False
    num_samples, num_heads, length, num_features = query.shape
    are_grouped = given.enable_gqa and num_heads % key.size(1) == 0
    has_same_tokens = (key.size(0), key.size(2), key.size(3)) == (num_samples, length, num_features)
    if not has_same_tokens or not (are_grouped or key.size(1) == num_heads):
        return False
    if len({dtype_of_attention(heads) for heads in (query, key, value)}) > 1 or not 0 <= given.dropout_p < 1:
        return False
    if mask is None:
        return not given.dropout_p  # torch's kernel is faster than ours on dense tensors, so its masks must hold
    is_shared_by_heads = mask.dim() == 4 and mask.size(1) == 1 and mask.dtype == torch.bool and not given.is_causal
    return is_shared_by_heads and mask.size(0) in (1, num_samples) and mask.shape[2:] in ((1, length), (length, length))


def may_pack_attention(switches: Switches, dropout_p: float) -> bool:
    """Whether the user's options allow the packed kernels for a call."""
    return switches.skip is not False and switches.fast_attention and (switches.fast_dropout or not dropout_p)


def layout_of_rows(
    memo: TensorMemo,
    mask: Tensor | None,
    tokens: RealTokens,
    grid: tuple[int, int],
    num_rows: int,
    *,
    is_causal: bool,
    uses_flash: bool,
) -> Layout | None:
    """Return the layout of the real tokens, followed by spare rows; None unless they read only their own texts."""

    def find() -> Layout | None:
        bounds = _bounds_of(memo, mask, grid, is_causal=is_causal)
        has_row = tokens.on_host.is_real.view(grid).numpy()
        if (has_row & ~bounds.reads_itself() & (bounds.ends > 0)).any():  # a row in a gap gets zeros
            return None
        texts = Texts.of(bounds, has_row)
        return texts and Layout.of(texts, num_rows, tokens.positions.device, uses_flash=uses_flash)

    return memo.get(mask, (tokens, grid, num_rows, is_causal, uses_flash), find)


def _bounds_of(memo: TensorMemo, mask: Tensor | None, grid: tuple[int, int], *, is_causal: bool) -> KeyBounds:
    return memo.get(mask, (grid, is_causal), partial(KeyBounds.of, mask, grid, is_causal=is_causal))


def attend_densely(*args: Any, memo: TensorMemo | None = None, **kwargs: Any) -> Tensor:
    """Compute ``scaled_dot_product_attention`` for a call that `is_self_attention`, with the packed kernel's masks."""
    given = Arguments(*args, **kwargs)
    found = _layout_of_all_tokens(memo or TensorMemo(), given) if given.dropout_p else None
    if found is None:
        return F.scaled_dot_product_attention(*args, **kwargs)
    layout, in_text = found
    num_samples, _, length, _ = given.query.shape
    with RandomPosition.reserve(given.query.device, RANDOM_NUMBERS).revisited():
        rows = [heads.transpose(1, 2).flatten(0, 1) for heads in given[:3]]
        without_zeros = layout._replace(pattern=layout.pattern._replace(has_gaps=False))
        of_texts: Tensor = attend(rows, without_zeros, given.dropout_p, given.scale).unflatten(0, (num_samples, length))
        if not layout.pattern.has_gaps:
            return of_texts.transpose(1, 2)
        of_padding = F.scaled_dot_product_attention(*args, **kwargs).transpose(1, 2)
    return torch.where(in_text.view(num_samples, length, 1, 1), of_texts, of_padding).transpose(1, 2)


def _layout_of_all_tokens(memo: TensorMemo, given: Arguments) -> tuple[Layout, Tensor] | None:
    """Return the layout with the padding as its gaps, and which tokens belong to a text."""
    query = given.query
    grid = query.size(0), query.size(2)
    uses_flash = can_use_flash(query.device, dtype_of_attention(query), query.size(3))

    def find() -> tuple[Layout, Tensor] | None:
        num_tokens = grid[0] * grid[1]
        texts = Texts.of(_bounds_of(memo, given.attn_mask, grid, is_causal=False), numpy.ones(grid, bool))
        layout = texts and Layout.of(texts, num_tokens, query.device, uses_flash=uses_flash)
        return layout and (layout, is_in_text(layout.starts, num_tokens))

    return memo.get(given.attn_mask, (grid, "all tokens", uses_flash), find)


@handles(F.scaled_dot_product_attention)
def _attention(forward: ForwardPass, _: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor | None:
    if not kwargs.keys() <= {*Arguments._fields}:  # a later torch may have further options
        return None
    given = Arguments(*args, **kwargs)
    if not given.dropout_p or not given.query.is_cuda or not forward.watches_attention:
        return None
    forward.model.has_attention_dropout = True
    are_ordinary = all(type(tensor) is Tensor and not tensor.is_nested and tensor.numel() for tensor in given[:3])
    if not are_ordinary or not may_pack_attention(forward.switches, given.dropout_p) or not is_self_attention(given):
        return None
    return attend_densely(*args, memo=forward.memo, **kwargs)
