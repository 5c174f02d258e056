"""Memory-efficient and flash attention for the emulated GPU: one kernel each way, which saves no attention weights."""

import itertools
import math

import torch

aten = torch.ops.aten
_LONGEST_WITH_DROPOUT = 128


def fused(query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, *, scale=None, enable_gqa=False):
    """Choose the kernel, as ``scaled_dot_product_attention`` does on a GPU."""
    if query.dim() != 4 or query.dtype == torch.float64:
        bias = attn_mask if attn_mask is None else _bias(attn_mask, query)
        return aten._scaled_dot_product_attention_math(
            query, key, value, bias, dropout_p, is_causal, scale=scale, enable_gqa=enable_gqa
        )[0]
    if (groups := query.size(1) // key.size(1)) > 1:
        key, value = (each.repeat_interleave(groups, 1) for each in (key, value))
    bias = None if attn_mask is None else _aligned(_bias(attn_mask, query)).expand(*query.shape[:3], key.size(2))
    return aten._scaled_dot_product_efficient_attention(
        query, key, value, bias, True, dropout_p, is_causal, scale=scale
    )[0]


def _bias(mask, query):
    if mask.dtype != torch.bool:
        return mask
    return torch.zeros_like(mask, dtype=query.dtype).masked_fill_(~mask, -math.inf)


def _aligned(bias):
    """Torch pads the rows of a mask in memory, since the kernel reads several elements at once."""
    return torch.nn.functional.pad(bias, (0, -bias.size(-1) % 8))[..., : bias.size(-1)]


def _weights(query, key, bias, rate, is_causal, scale, seed):
    """Return the attention weights, and what dropout multiplies them by."""
    scores = scale * query.float() @ key.float().mT + (0 if bias is None else bias)
    if is_causal:
        scores = scores.masked_fill(torch.ones_like(scores, dtype=torch.bool).triu(1), -math.inf)
    drawn = torch.rand(scores.shape, generator=torch.Generator().manual_seed(int(seed)), device="cpu")
    return torch._safe_softmax(scores, -1), (drawn >= rate) / (1 - rate)


def _forward(query, key, value, bias, _with_sums, rate=0.0, is_causal=False, *, scale=None):
    seed = torch.randint(2**62, (), device="cpu") if rate else torch.zeros((), dtype=torch.long, device="cpu")
    weights, kept = _weights(query, key, bias, rate, is_causal, scale or query.size(-1) ** -0.5, seed)
    result = torch.empty_permuted((*query.shape[:3], value.size(3)), (0, 2, 1, 3), dtype=query.dtype, device="cpu")
    return result.copy_(weights * kept @ value.float()), weights.sum(-1), seed, seed.clone()


def _backward(
    gradient, query, key, value, bias, _out, _sums, seed, _offset, rate, wanted, is_causal=False, *, scale=None
):
    if bias is not None and any(stride % 4 for stride in bias.stride()[:3]):  # as before torch 2.14
        raise RuntimeError("attn_bias is not correctly aligned")
    scale, gradient = scale or query.size(-1) ** -0.5, gradient.float()
    weights, kept = _weights(query, key, bias, rate, is_causal, scale, seed)
    slopes = gradient @ value.float().mT * kept
    scores = weights * (slopes - (slopes * weights).sum(-1, keepdim=True))
    found = scale * scores @ key.float(), scale * scores.mT @ query.float(), (weights * kept).mT @ gradient
    return *(each.to(query.dtype) for each in found), scores.to(bias.dtype) if wanted[3] else None


def _sequences(query, key, value, starts, bound, rate, is_causal, seed, scale, window_size_left, window_size_right):
    """Yield each sequence's rows, its heads, its attention weights, and what dropout multiplies them by."""
    group_size = query.size(1) // key.size(1)
    for number, (start, end) in enumerate(itertools.pairwise(starts.tolist())):
        assert 0 <= end - start <= bound
        if start == end:
            continue
        heads = [each[start:end].transpose(0, 1).float() for each in (query, key, value)]
        heads[1:] = [each.repeat_interleave(group_size, 0) for each in heads[1:]]
        offsets = torch.arange(end - start, device="cpu")
        distance = offsets - offsets[:, None]
        hidden = (distance > 0) & is_causal
        for side, limit in (-distance, window_size_left), (distance, window_size_right):
            if limit not in (None, -1):
                hidden = hidden | (side > limit)
        weights = (scale * heads[0] @ heads[1].mT).masked_fill(hidden, -math.inf).softmax(-1)
        kept = 1.0
        if rate:  # as on a GPU, a weight's number follows from its place and its sequence's number, but not the length
            generator = torch.Generator().manual_seed(int(seed) + number)
            drawn = torch.rand(end - start, _LONGEST_WITH_DROPOUT, query.size(1), generator=generator, device="cpu")
            kept = (drawn[:, : end - start].permute(2, 0, 1) >= rate) / (1 - rate)
        yield slice(start, end), heads, weights, kept


def _flash_forward(
    query, key, value, starts, _same, bound, _also, rate, is_causal, _debugs, *, scale=None, window_size_left=None,
    window_size_right=None,
):  # fmt: skip
    """Only for packed rows. Those of no sequence stay uninitialized."""
    assert query.dtype in (torch.float16, torch.bfloat16)
    assert starts.dtype == torch.int32
    seed = torch.randint(2**62, (), device="cpu") if rate else torch.zeros((), dtype=torch.long, device="cpu")
    options = rate, is_causal, seed, scale or query.size(-1) ** -0.5, window_size_left, window_size_right
    result = torch.full_like(query, math.nan)
    for rows, heads, weights, kept in _sequences(query, key, value, starts, bound, *options):
        result[rows] = (weights * kept @ heads[2]).transpose(0, 1)
    sums = torch.zeros(query.size(1), len(query), device="cpu")
    return result, sums, seed.repeat(2).view(torch.uint64), seed.to(torch.uint64), query.new_empty(0)


def _flash_backward(
    gradient, query, key, value, _out, _sums, starts, _same, bound, _also, rate, is_causal, state, _unused, *,
    scale=None, window_size_left=None, window_size_right=None,
):  # fmt: skip
    scale = scale or query.size(-1) ** -0.5
    options = rate, is_causal, state[0], scale, window_size_left, window_size_right
    results = [torch.full_like(each, math.nan) for each in (query, key, value)]
    for rows, heads, weights, kept in _sequences(query, key, value, starts, bound, *options):
        upstream = gradient[rows].transpose(0, 1).float()
        slopes = upstream @ heads[2].mT * kept
        scores = weights * (slopes - (slopes * weights).sum(-1, keepdim=True))
        found = scale * scores @ heads[1], scale * scores.mT @ heads[0], (weights * kept).mT @ upstream
        for result, of_heads in zip(results, found, strict=True):
            result[rows] = of_heads.unflatten(0, (result.size(1), -1)).sum(1).transpose(0, 1)
    return tuple(results)


KERNELS = {
    aten._flash_attention_forward.default: _flash_forward,
    aten._flash_attention_backward.default: _flash_backward,
    aten._scaled_dot_product_efficient_attention.default: _forward,
    aten._scaled_dot_product_efficient_attention_backward.default: _backward,
}
