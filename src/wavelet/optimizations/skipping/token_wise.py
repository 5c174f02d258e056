"""The operators that treat each token by itself, and so run on the packed rows of a `Deferred` tensor.

Each runs at once if its operands are computed, and is otherwise deferred too. A handler returns None if it cannot be
sure that its call is such an operator.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.tensors import version_of
from wavelet.batch.layouts import Layout
from wavelet.devices.dropout import Mask
from wavelet.optimizations.ledger import DROPOUT, Ledger
from wavelet.optimizations.skipping.arguments import (
    ADDITIONS,
    ARITHMETIC,
    NORMS,
    TOKEN_WISE,
    operators_named,
    runs_over_features,
    treats_rows_alike,
)
from wavelet.optimizations.skipping.arranged import Arranged
from wavelet.optimizations.skipping.deferred import Deferred, Lazy, PackedTensor, Storage, computed
from wavelet.optimizations.skipping.mode import Rewriting
from wavelet.optimizations.skipping.postponed import CallContext, Postponed, shape_after
from wavelet.optimizations.skipping.rows import ComputedRows, PendingRows, TokenRows

_OVER_FEATURES = operators_named("softmax", "log_softmax", "mean", "sum")
_CASTS = {Tensor.to, Tensor.float, Tensor.type_as, Tensor.contiguous}
_RESHAPES = operators_named("view", "reshape", "flatten")


class TokenWise(Rewriting):
    """Keeps deferred tensors packed. The subclass `Skipping` creates and consumes such tensors.

    The base class is the ``TorchFunctionMode`` that passes each operator to its entry in ``_handlers``. A `Deferred`
    tensor has the padded shape but no values. Its ``source`` holds `TokenRows`, a matrix with a row for each real
    token, which either exists (`ComputedRows`) or is computed on demand (`PendingRows`).
    """

    def __init__(self, ledger: Ledger) -> None:
        super().__init__(ledger)
        self._handlers |= {
            **dict.fromkeys(TOKEN_WISE | NORMS, partial(self._token_wise, treats_rows_alike)),
            **dict.fromkeys(ARITHMETIC, self._arithmetic),
            **dict.fromkeys(_OVER_FEATURES, partial(self._token_wise, runs_over_features)),
            **dict.fromkeys(_CASTS, self._cast),
            **dict.fromkeys(_RESHAPES, self._reshape),
        }

    def _rows(self, tensor: Tensor, layout: Layout) -> TokenRows:
        """Return the rows of a lazy or an ordinary tensor."""
        if type(tensor) is Deferred:
            return tensor.source.rows()
        if type(tensor) is Arranged:
            if tensor.token_layout is layout and (rows := tensor.as_matrix(self.ledger)):
                return rows
            tensor = tensor.value()
        rows = self._last_packed(tensor, layout)
        if rows is None:
            rows = PendingRows.of(self.ledger, layout, tensor)
            self._scope.note_packed(PackedTensor(weakref.ref(tensor), self._state_of(tensor, layout), rows))
        return rows

    def _existing_rows(self, tensor: Tensor) -> TokenRows | None:
        """Return the rows of a tensor only if that needs no new packing."""
        if isinstance(tensor, Deferred):
            return tensor.source.rows()
        if isinstance(tensor, Arranged):
            return tensor.as_matrix(self.ledger)
        return self._last_packed(tensor, self.lineage.layout(tensor))

    def _last_packed(self, tensor: Tensor, layout: Layout | None) -> TokenRows | None:
        """Return the rows of a tensor if it was the last to be packed, and has not changed since.

        Queries, keys, values and their adapters all read one tensor, which is then packed only once.
        """
        last = self._scope.last_packed
        if last is None or last.tensor() is not tensor:
            return None
        return last.rows if last.state == self._state_of(tensor, layout) else None

    def _state_of(self, tensor: Tensor, layout: Layout | None) -> tuple[Any, ...]:
        """Return what must stay the same for the packed rows of a tensor to be used again."""
        return version_of(tensor), tensor.requires_grad, torch.is_grad_enabled(), layout

    def _deferred(self, rows: TokenRows, like: Tensor) -> Deferred:
        """Return a deferred tensor for some rows, with the shape of ``like`` in all but the last dimension."""
        tokens = like.tokens if type(like) is Deferred else tuple(like.shape)[:-1]
        return Deferred.of(Storage(rows, self._scope), rows, tokens)

    def _on_rows(self, func: Any, args: Any, kwargs: Any, token_args: Sequence[int], layout: Layout) -> Any:
        """Run or defer an operator whose arguments at the indexes ``token_args`` have a row for each token."""
        packed_args = list(args)
        are_packed = True
        for index in token_args:
            packed = packed_args[index] = args[index].source.packed if type(args[index]) is Deferred else None
            are_packed = are_packed and packed is not None
        like = args[token_args[0]]
        if not are_packed:
            operands = [self._rows(args[index], layout) for index in token_args]
            if any(rows.operands for rows in operands):
                call = Postponed(func, args, kwargs, token_args)
                return self._deferred(self._pending(call, partial(_run_on_rows, call), operands), like)
            if layout.is_full:  # the dense tensors are the packed ones
                return None
            for index, rows in zip(token_args, operands, strict=True):
                packed_args[index] = rows.get(None)
        return self._deferred(ComputedRows(self.ledger, layout, func(*packed_args, **kwargs)), like)

    def _pending(
        self, call: Postponed, compute: Callable[..., Tensor], operands: list[TokenRows], weight: Tensor | None = None
    ) -> PendingRows:
        """Return the rows that a call will compute. It is a linear layer if it has a ``weight``."""
        layout = operands[0].layout
        context = CallContext(self.ledger, call.reads, layout.device_type)
        is_trained = any(tensor.requires_grad for tensor in call.reads)
        return PendingRows(
            self.ledger,
            layout,
            compute,
            operands,
            context,
            call.result_type([operand.row_type for operand in operands], context.autocast),
            requires_grad=context.has_gradients and (is_trained or any(rows.requires_grad for rows in operands)),
            weight=weight,
            is_frozen=call.func is F.linear and not is_trained,
        )

    def _token_wise(self, is_token_wise: Callable[[Any, Any, Any], bool], func: Any, args: Any, kwargs: Any) -> Any:
        """Handle an activation, a norm, a softmax or a reduction, if its arguments let it treat each row by itself."""
        values = args[0]
        if type(values) is not Deferred or not is_token_wise(func, args, kwargs):
            return None
        return self._on_rows(func, args, kwargs, [0], values.source.layout)

    def _arithmetic(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle sums, differences, products and quotients. Numbers and vectors are the same for every token."""
        first = args[0] if type(args[0]) is Deferred or len(args) < 2 else args[1]
        if type(first) is not Deferred:
            return None
        if kwargs and any(isinstance(option, Tensor) for option in kwargs.values()):  # those would not be packed
            return None
        layout = first.source.layout
        token_args = []
        for index, operand in enumerate(args):
            if type(operand) is Deferred:
                # Rows of different layouts belong to different tokens.
                if operand.tokens != first.tokens or operand.source.layout is not layout:
                    return None
            elif not isinstance(operand, Tensor) or operand.dim() < 2:
                continue
            # Only a residual connection is deferred with a tensor that exists. A mask must reach the padding itself.
            elif func not in ADDITIONS or not self._has_rows_like(operand, first):
                return None
            token_args.append(index)
        return self._on_rows(func, args, kwargs, token_args, layout)

    def _has_rows_like(self, activation: Tensor, deferred: Deferred) -> bool:
        """Whether a tensor that is not deferred can be packed in the layout of ``deferred``."""
        # An operand that is broadcast, or sparse, has no row for each token to pack.
        if activation.shape[:-1] != deferred.tokens or activation.layout != torch.strided:
            return False
        own_layout, layout = self.lineage.layout(activation), deferred.source.layout
        if own_layout is None or own_layout is layout:
            return own_layout is layout
        # Another layout will do, unless copies of a prefix may differ in the tensor, or it has tokens at the padding.
        return layout.unshared is None and not self.lineage.has_tokens_at_padding(activation, layout)

    def _cast(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle a cast to another floating-point dtype. A call for no tokens shows what its many signatures mean."""
        values = args[0]
        if type(values) is not Deferred or "memory_format" in kwargs:
            return None
        like = torch.empty(0, dtype=values.dtype, device=values.device)
        options = [
            torch.empty(0, dtype=arg.dtype, device=arg.device) if isinstance(arg, Lazy) else arg for arg in args[1:]
        ]
        result = func(like, *options, **kwargs)
        if result is like:
            return values
        if result.device != like.device or not result.is_floating_point():
            return None
        return self._on_rows(Tensor.to, (values, result.dtype), {"copy": True}, [0], values.source.layout)

    def _reshape(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle a view that only merges or separates the dimensions of samples and positions."""
        values = args[0]
        if type(values) is not Deferred:
            return None
        shape = shape_after(func, args, kwargs)
        if shape is None or not values.source.layout.fits(shape):
            return None
        if values.requires_grad and not torch.is_grad_enabled():  # a view of the storage would pass gradients on
            return None
        return Deferred.of(values.source, values.source.rows(), shape[:-1])

    def _dropped(self, values: Tensor, mask: Mask) -> Any:
        """Drop elements. The mask covers the packed matrix, so a row is dropped alike whenever it is computed."""
        rows = self._existing_rows(values)
        if rows is None or (rows.layout.is_full and not rows.operands):
            return self.lineage.mark(mask.apply(computed(values)), self.lineage.descent(values))
        if not rows.operands:
            return self._deferred(ComputedRows(self.ledger, rows.layout, mask.apply(rows.get(None))), values)
        num_rows = len(rows.layout.live)

        def compute(wanted: Tensor | None, operand: Tensor) -> Tensor:
            return mask.apply(operand, num_rows, wanted)

        context = CallContext(self.ledger, ())
        requires_grad = rows.requires_grad and context.has_gradients
        dropped = PendingRows(
            self.ledger, rows.layout, compute, [rows], context, rows.row_type, requires_grad=requires_grad
        )
        return self._deferred(dropped, values)

    def _dropped_on_gpu(self, values: Tensor, rate: float) -> Any:
        """Drop elements of the packed tokens. That happens now, since torch's kernel cannot repeat its mask later."""
        rows = self._existing_rows(values)
        if rows is None or rows.layout.is_full:
            return None
        self.ledger.used.add(DROPOUT)
        dropped = F.dropout(rows.get(None), rate)
        return self._deferred(ComputedRows(self.ledger, rows.layout, dropped), values)


def _run_on_rows(call: Postponed, _wanted: Tensor | None, *operands: Tensor) -> Any:
    return call(*operands)
