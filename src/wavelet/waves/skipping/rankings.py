"""Noticing operators that rank or count across tokens, among them the made-up values of skipped ones.

With these a router with a capacity lets the padding take places from real tokens, which no gradient shows.

For example, of scores with the shape (tokens, experts), ``scores.topk(2, dim=1)`` is harmless, and ``dim=0`` is not.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from wavelet.waves.batch.layouts import Layout
from wavelet.waves.checks.arrangements import counts_down_rows
from wavelet.waves.ledger import Ledger
from wavelet.waves.refusal import Code
from wavelet.waves.skipping.arguments import operators_named, ranks_features

RANKINGS = operators_named("sort", "argsort", "topk", "kthvalue", "median", "multinomial")
COUNTS = operators_named("cumsum", "nonzero", "argwhere", "where", "bincount", "histc", "unique")


class Rankings:
    """Notes a failure in the ledger for each such operator in one forward. ``layout_of`` returns an activation's."""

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
