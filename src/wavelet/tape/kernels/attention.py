"""Attention that computes neither the keys that a mask hides nor the queries that have no row.

For example, two texts of 100 and 400 tokens have 320,000 scores for each head, of which 170,000 are computed. If the
model is causal, about half of those are. Whether a call with dropout gets the kernel depends only on its shapes and
options, so that its mask does.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.boundaries import uses_fused_attention
from wavelet._utils._torch.interception import apply_own
from wavelet.batch import cost
from wavelet.devices.attention import speed
from wavelet.devices.attention.function import Arguments, RangedAttention, Settings, after_autocast, are_readable
from wavelet.devices.attention.native import native_attention
from wavelet.devices.attention.portable import PortableAttention
from wavelet.devices.attention.problem import Dropout, Ranges
from wavelet.tape.auditing import audit
from wavelet.tape.forward import ForwardPass, handles
from wavelet.tape.kernels.repeated_masks import draw_attention_mask, has_fast_masks
from wavelet.tape.lazy.parts import with_dims
from wavelet.tape.lazy.tokens import RealTokens
from wavelet.tape.recording.held import HeldTensor, hold_shared


class _KeyRanges:
    """The keys that each query reads under one mask, and the same for the real tokens of the last packed call."""

    def __init__(self, ranges: Ranges) -> None:
        self.of_all = ranges
        self.last: tuple[RealTokens, RealTokens, Ranges | None] | None = None


_RANGES_OF_MASKS: WeakKeyDictionary[HeldTensor, dict[torch.dtype, _KeyRanges]] = WeakKeyDictionary()
_NUM_CACHED_SHAPES = 4
"""A forward has at most a few shapes of attention without a mask."""


@lru_cache(maxsize=_NUM_CACHED_SHAPES)
def _ranges_without_mask(num_queries: int, num_keys: int, is_causal: bool) -> _KeyRanges:
    return _KeyRanges(Ranges.without_mask(num_queries, num_keys, is_causal=is_causal))


class AttentionPlan:
    """A call that the kernel can take.

    Attributes:
        arguments: The call. Its query, key and value give only their shapes.
        ranges: The keys that each query reads.
        mask: The mask as the kernel needs it; None if the ranges describe it exactly.
    """

    def __init__(self, forward: ForwardPass, arguments: Arguments) -> None:
        self._forward = forward
        self.arguments = arguments
        self.mask = given = arguments.attn_mask
        if given is None:
            self._ranges = _ranges_without_mask(arguments.query.size(2), arguments.key.size(2), arguments.is_causal)
        else:
            held = forward.masks[id(given)] = hold_shared(given)
            assert held.copy is not None
            # Torch saves a copy of most masks too, so the program may write to them before the backward.
            self.mask = with_dims(after_autocast(given if given.requires_grad else held.copy), 4)
            by_dtype = _RANGES_OF_MASKS.setdefault(held, {})
            if self.mask.dtype not in by_dtype:
                by_dtype[self.mask.dtype] = _KeyRanges(Ranges.of_mask(self.mask.detach()))
            self._ranges = by_dtype[self.mask.dtype]
        self.ranges = self._ranges.of_all
        if given is not None and given.requires_grad:  # it is needed even while it holds only zeros
            self.ranges = self.ranges._replace(is_exact=False)
        if self.ranges.is_exact:
            self.mask = None

    @classmethod
    def of(cls, forward: ForwardPass, given: Arguments, *, is_in_forward: bool = True) -> AttentionPlan | None:
        """Return None for a call that the kernel does not support, or that is too small."""
        if not forward.switches.fast_attention or (given.dropout_p and not (is_in_forward and has_fast_masks(forward))):
            return None
        if Arguments.if_supported(given, {}, is_packed=True) is None:
            return None
        return cls(forward, given) if speed.is_large(given, cost.MIN_WORK, is_native=_is_native) else None

    def ranges_between(self, queries: RealTokens, keys: RealTokens) -> Ranges | None:
        """Return the ranges of the real queries alone; None if one of them holds a key that is not real."""
        last = self._ranges.last
        if last is None or last[0] is not queries or last[1] is not keys:
            num_samples = len(self.arguments.query)
            real_queries, real_keys = (tokens.is_real.view(num_samples, -1).numpy() for tokens in (queries, keys))
            ranges = self._ranges.of_all.only_for(real_queries)
            last = self._ranges.last = queries, keys, ranges if ranges.are_within(real_keys) else None
        return None if last[2] is None else last[2]._replace(is_exact=self.ranges.is_exact)

    def is_faster(self, ranges: Ranges) -> bool:
        """Whether torch is expected to take longer than the kernel with these ranges."""
        return speed.is_faster(self.arguments, ranges, is_native=_is_native)

    def draw_settings(self, ranges: Ranges) -> Settings:
        """Return the kernel's settings, for which the seed of the dropout is drawn."""
        given = self.arguments
        scale = given.query.size(3) ** -0.5 if given.scale is None else given.scale
        scores_shape = given.query.size(0), given.query.size(1), given.query.size(2), given.key.size(2)
        dropout = Dropout()
        if given.dropout_p:
            dropout = draw_attention_mask(self._forward, given.dropout_p, scores_shape)
            self._forward.savings.kernels["fast dropout"] += 1
        return Settings(native_attention() or PortableAttention(), ranges, scale, dropout)

    def run(self, heads: Sequence[Tensor], settings: Settings) -> Tensor:
        """Apply the kernel to a query, a key and a value."""
        query, key, value = heads
        self._forward.savings.kernels["fast attention"] += 1
        return _attend(settings, query, key, value, self.mask)

    def for_replay(self, settings: Settings) -> Callable[..., Tensor]:
        """Return what repeats a call for all queries, with the same dropout. An audit gets the one in plain torch."""
        implementation = PortableAttention() if self._forward.is_audited else settings.implementation
        for_all = settings._replace(implementation=implementation, ranges=self.ranges)

        def attend(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> Tensor:
            return _attend(for_all, query, key, value, mask).contiguous()  # as torch's result with dropout is

        return attend


def _is_native() -> bool:
    return native_attention() is not None


def _attend(settings: Settings, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> Tensor:
    return apply_own(RangedAttention, *map(after_autocast, (query, key, value)), mask, settings)


@handles(F.scaled_dot_product_attention)
def _attention(forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor | None:
    if not kwargs.keys() <= {*Arguments._fields}:  # a later torch may have further options
        return None
    given = Arguments(*args, **kwargs)
    plan = AttentionPlan.of(forward, given) if are_readable(given[:3]) else None
    if plan is None or not plan.is_faster(plan.ranges):
        return None
    settings = plan.draw_settings(plan.ranges)
    output = plan.run(given[:3], settings)
    if forward.is_audited:
        with torch.no_grad():
            wanted = plan.for_replay(settings)(*given[:3], plan.mask) if given.dropout_p else func(*args, **kwargs)
            audit.compare(func, output, wanted, "fast_attention=False")
    # Torch's kernel lays out its result like the query, as ours does. Its composition of operators does not.
    return output if uses_fused_attention(*args, **kwargs) else output.contiguous()
