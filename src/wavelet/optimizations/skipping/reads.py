"""Detects from an operator's arguments, without any gradient, whether a real token or the loss reads skipped padding.

A frozen encoder has no gradient that would show it.

For example, the mask ``[[1, 1, 0]]`` skips the third token. Attention may not let the first two queries see the third
key, and ``hidden[:, -1]`` may not select it.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import version_of
from wavelet.batch.layouts import Layout
from wavelet.decisions.refusal import Code
from wavelet.devices.host import send
from wavelet.optimizations.ledger import Ledger
from wavelet.optimizations.skipping.arguments import index_of_tokens, operators_named, ranks_features
from wavelet.optimizations.skipping.deferred import computed
from wavelet.optimizations.skipping.lineage import Lineage
from wavelet.optimizations.skipping.mirror import Mirror
from wavelet.safety.checks.arrangements import counts_down_rows

_ATTENTION_ARGUMENTS = "query", "key", "value", "attn_mask", "dropout_p", "is_causal"
_HIDDEN = -1000.0
"""An additive mask below this gives a key the weight zero. Older models add -10,000, and newer ones the least float."""
RANKINGS = operators_named("sort", "argsort", "topk", "kthvalue", "median", "multinomial")
COUNTS = operators_named("cumsum", "nonzero", "argwhere", "where", "bincount", "histc", "unique")


class PaddingReads:
    """Notes a failure in the ledger for each known read of skipped tokens in one forward.

    A tensor that descends from tokens and has their shape is verified even if it may have moved them, since that can
    only refuse too much. An index that only a GPU has is not looked at, since the host would have to wait for it.

    Args:
        ledger: The record of the current attempt. A failure there makes the engine repeat the batch.
        mirror: Has CPU copies of the integer tensors on a GPU, so that reading an index needs no wait.
        lineage: Knows which tokens each tensor was computed from, and which of them are skipped.
    """

    def __init__(self, ledger: Ledger, mirror: Mirror, lineage: Lineage) -> None:
        self._ledger = ledger
        self._mirror = mirror
        self._lineage = lineage
        self._last_mask: weakref.ref[Tensor] | None = None
        self._last_use: tuple[Any, ...] = ()
        self._columns: dict[Layout, set[int]] = defaultdict(set)  # that were selected from all samples

    def verify_attention(self, args: Any, kwargs: dict[str, Any]) -> None:
        """Verify that a call of ``scaled_dot_product_attention`` lets no real query see a skipped key."""
        arguments = dict(zip(_ATTENTION_ARGUMENTS, args, strict=False)) | kwargs
        query = arguments["query"]
        keys = self._layout_of_keys(arguments["key"])
        if keys is None or not keys.num_skipped or query.is_nested or query.dim() < 3 or query.size(0) != keys.grid[0]:
            return
        mask = computed(arguments.get("attn_mask"))
        if mask is not None and (type(mask) is not Tensor or 2 < mask.dim() < query.dim()):
            return  # it has no values, as torch's causal bias, or it starts with the heads
        queries = self._lineage.layout_along(query, query.dim() - 2)
        is_causal = bool(arguments.get("is_causal"))
        if self._repeats_last(mask, (queries, keys, is_causal, query.size(-2))):  # as in all layers but the first
            return

        if queries is None:
            real_queries = torch.ones(len(query), query.size(-2), dtype=torch.bool, device="cpu")
        else:
            real_queries = queries.real.view(queries.grid)
        reads = _attends_to_padding(mask, real_queries, keys.real.view(keys.grid), is_causal=is_causal)
        self._ledger.alarms.add(reads, partial(self._fail, keys))

    def verify_batch_norm(self, func: Any, args: Any, kwargs: dict[str, Any]) -> None:
        """Verify that the statistics of ``F.batch_norm`` include no padding. As a handler, this leaves it to torch.

        An input that has lost the positions of its tokens, as a pooled one has, is left to the backward and the audit.
        """
        descent = self._lineage.descent(args[0])
        if kwargs["training"] and descent is not None and descent.placement is not None and descent.layout.num_skipped:
            self._ledger.note(Code.BATCH_STATISTICS, "the statistics of a BatchNorm include the padding")

    def verify_index(self, values: Tensor, index: tuple[Any, ...]) -> None:
        """Verify that ``values[index]`` selects no skipped token. Whole samples and ranges may keep their padding."""
        names_positions = len(index) > 1 and not isinstance(index[1], slice)
        layout = self._skipping_layout(values) if names_positions else None
        if layout is not None and self._is_known_to_host(index):
            self.verify_selected(layout, self.indexed_positions(values, index, layout))

    def verify_gather(self, func: Any, args: Any, kwargs: dict[str, Any]) -> None:
        """Verify that ``gather`` and its like select no skipped token. As a handler, this leaves the call to torch."""
        layout = self._skipping_layout(args[0])
        if layout is not None and self._is_known_to_host((*args[1:], *kwargs.values())):
            self.verify_selected(layout, self._gathered_positions(func.__name__, args, kwargs, layout))

    def verify_selected(self, layout: Layout, positions: Tensor | None) -> None:
        """Verify the flat positions that were selected. One column of all samples is judged only in `finish`."""
        if positions is None:
            return
        num_samples, width = layout.grid
        columns = (positions % width).unique()
        if len(columns) == 1 and positions.numel() == num_samples:
            self._columns[layout].add(int(columns))
        elif not layout.real[positions].all():
            self._fail(layout)

    def finish(self) -> None:
        """Verify the selected columns. A scan, as in an RNN or a CRF, takes each in turn, and may take the padding."""
        while self._columns:
            layout, columns = self._columns.popitem()
            is_scan = len(columns) >= layout.grid[1] - 1  # one that predicts the next token leaves out the last
            if not is_scan and not layout.real.view(layout.grid)[:, sorted(columns)].all():
                self._fail(layout)

    def indexed_positions(self, values: Tensor, index: tuple[Any, ...], layout: Layout) -> Tensor | None:
        """Return the flat positions of the tokens that an index selects; None unless it selects single, whole ones."""
        token_index = index_of_tokens(index, values.dim())
        if token_index is None:
            return None
        on_host = tuple(self._mirror.values(item) if isinstance(item, Tensor) else item for item in token_index)
        positions = torch.arange(layout.size, device="cpu").view(values.shape[:-1])[on_host]
        return positions if positions.dim() <= 1 else None  # otherwise a range of tokens in each sample

    def _gathered_positions(self, name: str, args: Any, kwargs: dict[str, Any], layout: Layout) -> Tensor | None:
        """Return the flat positions that a call takes from each sample; None if it works along another dimension."""
        names = ("indices", "dim") if name == "take_along_dim" else ("dim", "index")
        arguments = dict(zip(names, args[1:], strict=False)) | kwargs
        index = arguments.get("index", arguments.get("indices"))
        if arguments.get("dim") not in (1, -2):
            return None
        positions = torch.arange(layout.size, device="cpu").view(layout.grid)
        if name == "select":
            return positions[:, index] if type(index) is int else None
        if type(index) is not Tensor or not index.numel():
            return None
        num_taken = index.numel() if name == "index_select" else index.size(1)
        if num_taken >= layout.grid[1]:  # it only reorders the tokens
            return None
        index = self._mirror.values(index)
        if name == "index_select":
            return positions[:, index]
        if name == "gather":  # which does not broadcast, and may leave out the last samples
            positions = positions[: len(index)]
        return positions.take_along_dim(index[..., 0], 1)

    def _repeats_last(self, mask: Tensor | None, use: tuple[Any, ...]) -> bool:
        """Whether attention was last verified with the same mask in the same way. If not, remember this use."""
        use = (*use, None if mask is None else version_of(mask))
        last_mask = None if self._last_mask is None else self._last_mask()
        if use == self._last_use and mask is last_mask:
            return True
        self._last_mask = None if mask is None else weakref.ref(mask)
        self._last_use = use
        return False

    def _layout_of_keys(self, tensor: Tensor) -> Layout | None:
        """Return the layout of keys if they have the samples first and the tokens before the features."""
        layout = self._lineage.layout(tensor)
        if layout is None or tensor.is_nested or tensor.dim() < 3:
            return None
        return layout if (tensor.size(0), tensor.size(-2)) == layout.grid else None

    def _skipping_layout(self, values: Any) -> Layout | None:
        """Return the layout of activations of shape (samples, tokens, features) if it skips any."""
        layout = self._lineage.layout(values)
        if layout is None or not isinstance(values, Tensor) or not len(layout.skipped) or values.is_nested:
            return None
        return layout if values.shape[:-1] == layout.grid else None

    def _is_known_to_host(self, items: Iterable[Any]) -> bool:
        return all(self._mirror.knows(item) for item in items if isinstance(item, Tensor))

    def _fail(self, layout: Layout) -> None:
        self._ledger.note_read(layout.name)


def _attends_to_padding(mask: Tensor | None, queries: Tensor, keys: Tensor, *, is_causal: bool) -> Tensor:
    """Return whether attention lets a real query see a skipped key, as a tensor so that nothing waits for a GPU.

    Args:
        mask: The call's ``attn_mask``, with the samples first if it has more than two dimensions.
        queries, keys: Which tokens are real, with the shape (samples, tokens).
        is_causal: Whether a query sees only the keys up to its own position.
    """
    at_risk = ~keys
    if is_causal:  # no real query sees the keys behind the last one
        last_query = (queries * torch.arange(queries.size(1), device="cpu")).amax(1, keepdim=True)
        at_risk = at_risk & (torch.arange(keys.size(1), device="cpu") <= last_query)
    if mask is None or not at_risk.any():
        return at_risk.any()
    mask = mask.detach()
    allowed = mask if mask.dtype == torch.bool else mask > _HIDDEN
    while allowed.dim() > 3:  # over the heads
        allowed = allowed.any(1)
    while allowed.dim() < 3:
        allowed = allowed[None]
    if allowed.size(1) > 1:
        allowed = allowed & send(queries, mask.device)[:, :, None]
    return (allowed.any(1) & send(at_risk, mask.device)).any()


class Rankings:
    """Notes a failure for each operator that ranks or counts across tokens.

    With such operators, a router with a capacity lets the padding take places from real tokens, which no gradient
    shows. ``layout_of`` returns the layout of an activation.

    For example, of scores with the shape (tokens, experts), ``scores.topk(2, dim=1)`` is harmless, and ``dim=0`` is
    not.
    """

    def __init__(self, ledger: Ledger, layout_of: Callable[[Any], Layout | None]) -> None:
        self._ledger = ledger
        self._layout = layout_of
        self._last_multiplied: Layout | None = None

    def note_linear_layer(self, layout: Layout) -> None:
        """Remember the tokens of the last linear layer, which may be a router."""
        self._last_multiplied = layout

    def verify(self, func: Any, args: Any, kwargs: Any) -> None:
        """Fail if an operator ranks or counts tokens, among them made-up padding. Otherwise leave it to torch."""
        values = args[0]
        layout = self._layout(values)
        if layout is None and func.__name__ == "cumsum":
            # A router's choices have no layout, since sorting by them is harmless. Numbering them fills a capacity.
            dim = args[1] if len(args) > 1 else kwargs.get("dim")
            layout = self._last_multiplied if counts_down_rows(values, dim) else None
        if layout is None or not isinstance(values, Tensor):
            return
        if func.__name__ == "where" and len(args) + len(kwargs) > 1:  # only with one argument does it list indexes
            return
        if ranks_features(func, args, kwargs, layout):
            return
        # If a count has a gradient, the backward shows whether it reads the padding.
        if func in RANKINGS or not values.requires_grad:
            self.require_no_filler(values, layout)

    def require_no_filler(self, values: Tensor, layout: Layout | None) -> None:
        """Fail if a tensor may have entries for skipped tokens, whose values are made up."""
        if layout is not None and len(layout.skipped) and layout.spans(values.shape):
            text = "the forward ranks or counts tokens by their activations, as a router does"
            self._ledger.note(Code.READS_PADDING, text)
