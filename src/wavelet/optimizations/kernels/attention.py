"""Attention that computes neither the keys that a mask hides nor the queries that are skipped.

1. A call goes to torch if `wavelet.devices.attention` does not support it, or if torch is expected to be as fast.
2. Under a budget only support counts. The expected speed depends on the mask's values, and a batch must take no more
   memory than the measured batch of its shape.
3. A skipped query's output is zero. That is made up, like all values at the padding, so no gradient may reach it.
4. A call on packed rows has neither skipped queries nor skipped keys. It is taken only if no real query's range, the
   span of keys that it may attend to, holds a skipped key.

For example, two texts of 100 and 400 tokens have 320,000 scores for each head, of which 170,000 are computed. If the
model is causal, about half of those are.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils._torch.interception import apply_own
from wavelet._utils._torch.tensors import version_of, watch_for_writes, without_dispatch_modes
from wavelet.batch import cost
from wavelet.batch.layouts import Layout
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.devices.attention.function import Arguments, RangedAttention, Settings, after_autocast, are_readable
from wavelet.devices.attention.native import native_attention
from wavelet.devices.attention.portable import PortableAttention
from wavelet.devices.attention.problem import Dropout, PackedRows, Ranges
from wavelet.devices.attention.speed import is_faster, is_large
from wavelet.devices.dropout import Mask
from wavelet.devices.gradients import has_nonzero
from wavelet.optimizations.kernels.interface import Handler, Kernel
from wavelet.optimizations.kernels.reasons import NOT_COMPILED
from wavelet.optimizations.ledger import DROPOUT, PACKED_ATTENTION, Ledger
from wavelet.safety.checks.stand_ins import write_stand_ins

_TOO_SMALL = Refusal(Code.TOO_LITTLE_TO_SKIP, "the attention is too small to pay for its host time")
_NOT_FASTER = Refusal(
    Code.TOO_LITTLE_TO_SKIP, "no call of scaled_dot_product_attention would have been faster than torch's"
)
_UNSUPPORTED = Refusal(
    Code.NOT_FASTER,
    "it supports scaled_dot_product_attention only for (samples, heads, tokens, features) in at most 32 bits, with "
    "the usual masks and options",
)
_TORCHS_DROPOUT = Refusal(Code.NOT_FASTER, "attention with dropout needs the fast dropout, which is off")


class _KnownMask(NamedTuple):
    """The ranges of a mask, which hold while it is the same object in the same state."""

    mask: weakref.ref[Tensor]
    state: tuple[int, torch.dtype]
    ranges: Ranges


class _PackedRanges(NamedTuple):
    """The cached key ranges of a packed call.

    Args:
        mask_ranges: The ranges of all queries under the mask.
        layouts: The layouts of the queries and of the keys.
        real_ranges: The ranges of the real queries alone; None if any holds a skipped key.
        mean_size: The mean number of keys per query, where a skipped query counts with none.
    """

    mask_ranges: Ranges
    layouts: tuple[Layout, Layout]
    real_ranges: Ranges | None
    mean_size: float


class FastAttention(Kernel):
    """Computes ``scaled_dot_product_attention`` in one forward."""

    feature = Feature.FAST_ATTENTION
    option = "fast_attention"
    nothing_to_do = "the forward does not call scaled_dot_product_attention"
    added_operators = frozenset({"RangedAttentionBackward"})

    def __init__(self, ledger: Ledger) -> None:
        super().__init__(ledger)
        self._known_masks: dict[int, _KnownMask] = {}  # by their ids; most models pass one mask to all layers
        self._without_mask: dict[tuple[int, int, bool], Ranges] = {}  # by the queries, the keys and causality
        self._last_packed: _PackedRanges | None = None
        self._saved_masks: list[Callable[[], bool]] = []  # each tells whether its mask was written since

    @staticmethod
    def suits(modules: Sequence[nn.Module]) -> bool:
        """Attention is no module, but transformers have embeddings or these norms."""
        return any(issubclass(kind, (nn.Embedding, nn.LayerNorm, nn.RMSNorm)) for kind in set(map(type, modules)))

    def handlers(self) -> dict[Any, Handler]:
        """Return no handlers. The function mode calls `attend` directly, to pass its layouts and dropout masks."""
        return {}

    def attend(
        self, args: Any, kwargs: Any, layout: Layout | None, draw: Callable[[float], Mask], *, is_bounded: bool
    ) -> Tensor | None:
        """Return the output of a call; None to leave it to torch.

        Args:
            args, kwargs: The arguments of ``scaled_dot_product_attention``, with ordinary tensors.
            layout: Which tokens of the query are real, or None if that is unknown.
            draw: Returns the fast dropout's next mask for a rate.
            is_bounded: Whether there is a memory budget.
        """
        call = Arguments.if_supported(args, kwargs)
        if call is None:
            self._decline(_UNSUPPORTED)
            return None
        if not self._may_take(call, is_bounded=is_bounded):
            return None
        mask, ranges = self._mask_and_ranges(call)
        skipping = _layout_to_skip(call, layout)
        if skipping is not None:
            ranges = ranges.only_for(skipping.real.view(skipping.grid).numpy())
        if not is_bounded and not is_faster(call, ranges, is_native=_is_native):
            self._decline(_NOT_FASTER)
            return None
        if ranges.is_exact and not is_bounded:  # a budget must count the mask, which a later batch may need to keep
            mask = None
        output = self._run(call, (call.query, call.key, call.value), mask, ranges, draw)
        return output if skipping is None else self._guarded(output, skipping)

    def attend_packed(
        self,
        args: Any,
        kwargs: Any,
        layouts: tuple[Layout, Layout],
        packed_rows: Callable[[], Sequence[Tensor]],
        draw: Callable[[float], Mask],
    ) -> Tensor | None:
        """Return the output of a call for the real queries, of shape (rows, heads, features); None if it is not taken.

        Args:
            args, kwargs: The arguments of the call. Its query, key and value provide only their shapes.
            layouts: The layouts of the queries and of the keys.
            packed_rows: Computes the packed rows of the query, the key and the value.
            draw: Returns the fast dropout's next mask for a rate.
        """
        call = Arguments.if_supported(args, kwargs, is_packed=True)
        if call is None or not self._may_take(call, is_bounded=False):
            return None
        if native_attention() is None:
            self._ledger.decline(PACKED_ATTENTION, NOT_COMPILED)
            return None
        mask, mask_ranges = self._mask_and_ranges(call)
        _, _, ranges, mean_size = self._packed_ranges(mask_ranges, layouts)
        if ranges is None or not is_faster(call, ranges, mean_size, is_native=_is_native):
            return None
        tensors = packed_rows()
        if not are_readable(tensors):
            return None
        self._ledger.used.add(PACKED_ATTENTION)
        self._ledger.note_padding()
        queries, keys = layouts
        rows = PackedRows(queries.row_of_token, keys.row_of_token)
        return self._run(call, tensors, None if ranges.is_exact else mask, ranges, draw, rows)

    def finish(self) -> None:
        """Record a failure if the forward has written to a saved mask. Torch's attention mostly saves a copy."""
        if any(was_written() for was_written in self._saved_masks):
            self._ledger.note(
                Code.WRITES_IN_PLACE, "the forward writes to a mask that attention has read", self.feature
            )

    def _may_take(self, call: Arguments, *, is_bounded: bool) -> bool:
        if call.dropout_p and DROPOUT not in self._ledger.parts:  # the masks must be torch's own
            self._decline(_TORCHS_DROPOUT)
            return False
        pays = is_bounded or is_large(call, cost.MIN_WORK, is_native=_is_native, is_trial=self._ledger.is_trial)
        if not pays:
            self._decline(_TOO_SMALL)
        return pays

    def _decline(self, reason: Refusal) -> None:
        self._ledger.decline(self.feature, reason)
        self._ledger.decline(PACKED_ATTENTION, reason)

    def _run(
        self,
        call: Arguments,
        tensors: Sequence[Tensor],
        mask: Tensor | None,
        ranges: Ranges,
        draw: Callable[[float], Mask],
        rows: PackedRows | None = None,
    ) -> Tensor:
        """Apply the kernel to a query, a key and a value."""
        self._ledger.used.add(self.feature)
        if mask is not None:
            self._saved_masks.append(watch_for_writes(mask))
        settings = Settings(
            implementation=native_attention() or PortableAttention(),
            ranges=ranges,
            scale=call.query.size(3) ** -0.5 if call.scale is None else call.scale,
            dropout=Dropout(*draw(call.dropout_p)) if call.dropout_p else Dropout(),
            rows=rows,
        )
        query, key, value = map(after_autocast, tensors)
        return apply_own(RangedAttention, query, key, value, mask, settings)

    def _mask_and_ranges(self, call: Arguments) -> tuple[Tensor | None, Ranges]:
        mask = None if call.attn_mask is None else _in_four_dimensions(after_autocast(call.attn_mask))
        return mask, self._ranges(call, mask)

    def _packed_ranges(self, mask_ranges: Ranges, layouts: tuple[Layout, Layout]) -> _PackedRanges:
        """Return the ranges of the real queries. They are unusable if any holds a skipped key."""
        last = self._last_packed
        if last is None or last.mask_ranges is not mask_ranges or last.layouts != layouts:
            real_queries, real_keys = (layout.real.view(layout.grid).numpy() for layout in layouts)
            ranges = mask_ranges.only_for(real_queries)
            if_suitable = ranges if ranges.are_within(real_keys) else None
            last = self._last_packed = _PackedRanges(mask_ranges, layouts, if_suitable, ranges.mean_size())
        return last

    def _ranges(self, call: Arguments, mask: Tensor | None) -> Ranges:
        """Return the key ranges of a call, given its mask as the kernel would get it."""
        given = call.attn_mask
        if mask is None or given is None:
            num_queries, num_keys = call.query.size(2), call.key.size(2)
            key = num_queries, num_keys, call.is_causal
            if key not in self._without_mask:
                self._without_mask[key] = Ranges.without_mask(num_queries, num_keys, is_causal=call.is_causal)
            return self._without_mask[key]
        state = version_of(given), mask.dtype
        known = self._known_masks.get(id(given))
        # An inference tensor does not count its writes, and a new object may have the id of a freed one.
        if known is None or known.mask() is not given or known.state != state or given.is_inference():
            with without_dispatch_modes():  # selective checkpointing must see the same operators when it recomputes
                known = _KnownMask(weakref.ref(given), state, Ranges.of_mask(mask))
            self._known_masks[id(given)] = known
        if given.requires_grad:  # it is needed even while it holds only zeros
            return known.ranges._replace(is_exact=False)
        return known.ranges

    def _guarded(self, output: Tensor, layout: Layout) -> Tensor:
        """Make sure that a loss which reads the output of a skipped query is noticed."""
        self._ledger.note_padding()
        if output.grad_fn is not None:
            output.grad_fn.register_prehook(partial(_verify_padding_is_unread, self._ledger, layout))
        # A maximum might pass over zeros where the plain loop takes the padding's values.
        write_stand_ins(self._ledger.stand_ins, output.transpose(1, 2), layout, token_dims=2)
        return output


def _verify_padding_is_unread(ledger: Ledger, layout: Layout, gradients: tuple[Tensor | None, ...]) -> None:
    if gradients[0] is None:
        return
    at_padding = gradients[0].transpose(1, 2)[~layout.real.view(layout.grid)]
    if has_nonzero(at_padding):
        ledger.note(Code.READS_PADDING, "the loss reads attention's output at the padding", Feature.FAST_ATTENTION)


def _layout_to_skip(call: Arguments, layout: Layout | None) -> Layout | None:
    """Return the layout of the queries if some of them may be skipped."""
    if layout is None or not layout.num_skipped or layout.grid != (len(call.query), call.query.size(2)):
        return None
    # The tokens may have been reordered since they got their layout, which only a gradient would show.
    has_gradient = torch.is_grad_enabled() and any(tensor.requires_grad for tensor in call.tensors)
    return layout if has_gradient else None


def _is_native() -> bool:
    return native_attention() is not None


def _in_four_dimensions(mask: Tensor) -> Tensor:
    return mask if mask.dim() == 4 else mask[(None,) * (4 - mask.dim())]
