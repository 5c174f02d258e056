"""The operators of a forward that skips tokens.

A lookup in an embedding table gives its result a `Layout`, which every operator passes on. A linear layer on such a
tensor returns a `Deferred` one, and operators that treat each token by itself keep it deferred. Selecting tokens and
cross-entropy compute only the tokens that they read. Any other operator computes all but the padding.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from wavelet._torch.tensors import tree_leaves, version_of, without_subclass_overrides
from wavelet.skipping.deferred import METADATA, Deferred, Ledger, Rows, Storage, computed
from wavelet.skipping.dropout import Mask, attention
from wavelet.skipping.layouts import Layout, Padding


def _named(*names: str) -> set[Any]:
    return {getattr(owner, name) for owner in (torch, Tensor, F) for name in names if hasattr(owner, name)}


TOKEN_WISE = _named(
    *("gelu", "silu", "relu", "leaky_relu", "elu", "mish", "softplus", "tanh", "sigmoid", "erf", "exp", "neg"),
    *("sqrt", "rsqrt", "square", "pow", "__pow__", "clone"),
)
"""Operators whose result for a token depends on that token's row of their first argument alone."""
_ADDITIONS = _named("add", "sub", "__rsub__")
_ARITHMETIC = _ADDITIONS | _named("mul", "div", "__truediv__")
_NORMS = {F.layer_norm, F.rms_norm}
_OVER_FEATURES = _named("softmax", "log_softmax", "mean", "sum")
_CASTS = {Tensor.to, Tensor.float, Tensor.type_as, Tensor.contiguous}
_RESHAPES = _named("view", "reshape", "flatten")
_NEED_THE_GRAPH = {
    Tensor.register_hook,
    Tensor.retain_grad,
    Tensor.backward,
    Tensor.requires_grad_,
    torch.autograd.grad,
}
_DATA = {getattr(Tensor.data, name) for name in ("__get__", "__set__")}
"""A write through ``.data`` is not counted in a tensor's version, so packed rows would miss it."""
_ALL = slice(None), slice(0, None), Ellipsis

Handler = Callable[[Any, tuple[Any, ...], dict[str, Any]], Any]
"""Takes an operator and its arguments, and returns the result, or None to leave the call to torch."""


class Skipping(TorchFunctionMode):
    """Surrounds one forward.

    Args:
        padding: of its batch.
        is_trial: as for `Ledger`.
    """

    def __init__(self, padding: Padding, *, is_trial: bool = False) -> None:
        super().__init__()
        self.ledger, self._padding = Ledger(is_trial=is_trial), padding
        self._layouts: dict[int, tuple[weakref.ref[Tensor], Layout]] = {}
        self._storages: list[weakref.ref[Storage]] = []
        self._selected: list[tuple[Storage, Tensor]] = []
        self._handlers: dict[Any, Handler] = {
            **dict.fromkeys(TOKEN_WISE | _NORMS, self._token_wise),
            **dict.fromkeys(_ARITHMETIC, self._arithmetic),
            **dict.fromkeys(_OVER_FEATURES, self._over_features),
            **dict.fromkeys(_CASTS, self._cast),
            **dict.fromkeys(_RESHAPES, self._reshape),
            **dict.fromkeys(_NEED_THE_GRAPH | _DATA, self._refuse),
            **dict.fromkeys((F.linear, torch.addmm), self._linear),
            F.embedding: self._lookup,
            F.dropout: self._dropout,
            F.scaled_dot_product_attention: self._attention,
            F.cross_entropy: self._cross_entropy,
            Tensor.__getitem__: self._select,
        }

    def finish(self) -> None:
        """End the forward, outside the mode. What hooks have kept is computed now, before the weights change."""
        if any(storage.is_written or version_of(each) for storage, each in self._selected):
            self.ledger.fail("the forward writes to tokens that it has selected")
        self._selected.clear()
        done = self.ledger.computed
        for each in self._storages:
            if (storage := each()) is not None:
                storage.dense()
        self.ledger.computed = done  # what is still alive may depend on the garbage collector

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if any(kind not in (Deferred, Tensor) for kind in types):  # another subclass, such as quantized weights
            return self._dense(func, args, kwargs, has_deferred=Deferred in types)
        with without_subclass_overrides():
            if func in METADATA:
                return func(*args, **kwargs)
            handler = self._handlers.get(func) if args and "out" not in kwargs else None
            if handler is not None and (result := handler(func, args, kwargs)) is not None:
                return result
            return self._dense(func, args, kwargs, has_deferred=Deferred in types)

    def _dense(self, func: Any, args: Any, kwargs: Any, *, has_deferred: bool = True) -> Any:
        """Call torch, and give the result the layout of the first argument that has one."""
        layouts = [each for each in map(self._layout, args) if each is not None]
        # Python functions announce only some of their tensors.
        if has_deferred or Deferred in map(type, (*args, *kwargs.values())):
            args, kwargs = computed((args, kwargs))
        result = func(*args, **kwargs)
        if layouts:
            self._mark(result, max(layouts, key=lambda each: each.priority) if func in _ARITHMETIC else layouts[0])
        return result

    def _layout(self, value: Any) -> Layout | None:
        if type(value) is Deferred:
            return value.source.layout
        if type(value) in (list, tuple) and value:
            return self._layout(value[0])
        known = self._layouts.get(id(value))
        return known[1] if known is not None and known[0]() is value else None

    def _mark(self, result: Any, layout: Layout | None) -> Any:
        for each in result if type(result) in (list, tuple) else (result,):
            if type(each) is Tensor and layout is not None:
                self._layouts[id(each)] = weakref.ref(each), layout
        return result

    def _rows(self, value: Tensor, layout: Layout) -> Rows:
        return value.source.rows() if isinstance(value, Deferred) else Rows.of(self.ledger, layout, value)

    def _deferred(self, rows: Rows, like: Tensor) -> Deferred:
        storage = Storage(rows)
        self._storages.append(weakref.ref(storage))
        return Deferred.of(storage, like.shape[:-1])

    def _defer(self, func: Any, args: Any, kwargs: Any, places: list[int], layout: Layout, work: int = 0) -> Any:
        """Defer an operator whose arguments at ``places`` have a row for each token, and ``work`` for each row."""
        others, ledger = [None if index in places else each for index, each in enumerate(args)], self.ledger
        reads = [each for each in (*others, *kwargs.values()) if isinstance(each, Tensor)]
        if Deferred in map(type, reads):
            return None

        def compute(_: Tensor | None, *operands: Tensor) -> Tensor:
            given = dict(zip(places, operands, strict=True))
            ledger.computed += work * len(operands[0])
            result: Tensor = func(*(given.get(index, each) for index, each in enumerate(others)), **kwargs)
            return result

        operands = [self._rows(args[index], layout) for index in places]
        like = compute(None, *(each.like for each in operands))
        ledger.work += work * layout.size
        return self._deferred(Rows(ledger, layout, compute, operands, reads, like), args[places[0]])

    def _lookup(self, func: Any, args: Any, kwargs: Any) -> Any:
        if len(args) < 2 or args[0].dim() != 2 or not args[0].numel() or not args[0].is_cpu:
            return None
        return self._mark(self._dense(func, args, kwargs), self._padding.layout_of(args[0], len(args[1])))

    def _linear(self, func: Any, args: Any, kwargs: Any) -> Any:
        place = int(func is torch.addmm)
        if len(args) < place + 2 or args[place + 1].dim() != 2 or (place and args[0].dim() > 1):
            return None
        inputs, weight, layout = args[place], args[place + 1], self._layout(args[place])
        if layout is not None and layout.fits(inputs.shape) and self._layout(weight) is None:
            return self._defer(func, args, kwargs, [place], layout, weight.numel())
        work = inputs.shape[:-1].numel() * weight.numel()
        self.ledger.work += work
        self.ledger.computed += work
        return None

    def _token_wise(self, func: Any, args: Any, kwargs: Any) -> Any:
        first, others = args[0], [*args[1:], *kwargs.values()]
        if type(first) is not Deferred or any(each is True for each in others):  # that is, in place
            return None
        if any(isinstance(each, Tensor) and each.dim() > 1 for each in others):
            return None
        if func in _NORMS and len(others[0]) != 1:
            return None
        return self._defer(func, args, kwargs, [0], first.source.layout)

    def _arithmetic(self, func: Any, args: Any, kwargs: Any) -> Any:
        deferred = [each for each in args if type(each) is Deferred]
        if not deferred or any(isinstance(each, Tensor) for each in kwargs.values()):
            return None
        places = [index for index, each in enumerate(args) if isinstance(each, Tensor) and each.dim() > 1]
        layout, tokens = deferred[0].source.layout, deferred[0].shape[:-1]
        if any(args[index].shape[:-1] != tokens or args[index].layout != torch.strided for index in places):
            return None
        # Only a residual connection is deferred with a tensor that exists. A mask must reach the padding itself.
        is_residual = func in _ADDITIONS and all(self._layout(args[index]) is not None for index in places)
        if any(each.source.layout is not layout for each in deferred) or not (
            is_residual or len(deferred) == len(places)
        ):
            return None
        return self._defer(func, args, kwargs, places, layout)

    def _over_features(self, func: Any, args: Any, kwargs: Any) -> Any:
        dim = args[1] if len(args) > 1 else kwargs.get("dim")
        is_kept = "softmax" in func.__name__ or kwargs.get("keepdim") is True
        if type(args[0]) is not Deferred or type(dim) is not int or dim != -1 or not is_kept:
            return None
        return self._defer(func, args, kwargs, [0], args[0].source.layout)

    def _cast(self, func: Any, args: Any, kwargs: Any) -> Any:
        if type(args[0]) is not Deferred or "memory_format" in kwargs:
            return None
        like = args[0].source.rows().like
        others = [each.source.rows().like if type(each) is Deferred else each for each in args[1:]]
        if (result := func(like, *others, **kwargs)) is like:
            return args[0]
        if not (result.is_cpu and result.is_floating_point()):
            return None
        return self._defer(Tensor.to, (args[0], result.dtype), {"copy": True}, [0], args[0].source.layout)

    def _reshape(self, func: Any, args: Any, kwargs: Any) -> Any:
        if type(first := args[0]) is not Deferred or any(isinstance(each, torch.dtype) for each in args):
            return None
        shape = func(torch.empty(first.shape, device="meta"), *args[1:], **kwargs).shape
        if not first.source.layout.fits(shape) or (first.requires_grad and not torch.is_grad_enabled()):
            return None
        return Deferred.of(first.source, shape[:-1])

    def _mask(self, rate: float) -> Mask:
        """A check gets one that keeps everything, so that it sees the same operators."""
        return Mask(0.0, 0) if self.ledger.is_trial else Mask.draw(rate)

    def _dropout(self, func: Any, args: Any, kwargs: Any) -> Any:
        (values,), rate = args, kwargs["p"]  # torch passes them on in this form
        if not 0 <= rate < 1:
            return None
        if not (rate and kwargs["training"]):
            return values
        if kwargs["inplace"] or not (values.is_cpu and values.is_floating_point()) or values.is_nested:
            return None
        mask, layout = self._mask(rate), self._layout(values)
        if type(values) is not Deferred:
            return self._mark(mask.apply(values), layout)
        rows, size = values.source.rows(), len(values.source.layout.live)
        dropped = Rows(
            self.ledger, rows.layout, lambda wanted, each: mask.apply(each, size, wanted), [rows], (), rows.like * 1
        )
        return self._deferred(dropped, values)

    def _attention(self, func: Any, args: Any, kwargs: Any) -> Any:
        layout, (args, kwargs) = self._layout(args[0]), computed((args, kwargs))
        result = attention(self._mask, *args, **kwargs)
        return self._mark(func(*args, **kwargs) if result is None else result, layout)

    def _select(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle ``x[:, 0]``, ``x[rows, positions]`` and ``x[mask]``."""
        values, index = args
        if type(values) is not Deferred:
            return None
        index, layout = index if isinstance(index, tuple) else (index,), values.source.layout
        is_all = [
            not isinstance(each, Tensor) and isinstance(each, (slice, type(...))) and each in _ALL for each in index
        ]
        if all(is_all) and (torch.is_grad_enabled() or not values.requires_grad):
            return values
        if any(each is Ellipsis or each is None or type(each) is Deferred for each in index):
            return None
        # A mask may stand for several dimensions, and the last one must stay whole.
        dims = [each.dim() if isinstance(each, Tensor) and each.dtype == torch.bool else 1 for each in index]
        if sum(dims) == values.dim():
            if not is_all[-1]:
                return None
            index = index[:-1]
        positions = torch.arange(layout.size, device="cpu").view(values.shape[:-1])[index]
        if positions.dim() > 1 or not layout.real[positions].all():  # a range of tokens, or some of the padding
            return None
        found = values.source.rows().get(layout.place[positions].flatten()).view(*positions.shape, values.size(-1))
        self._selected.append((values.source, found := found.clone()))
        return found

    def _cross_entropy(self, func: Any, args: Any, kwargs: Any) -> Any:
        scores, targets = args
        if type(scores) is not Deferred or scores.dim() != 2 or targets.shape != scores.shape[:1]:
            return None
        layout, labelled = scores.source.layout, (targets != kwargs["ignore_index"]).nonzero()[:, 0]
        if targets.is_floating_point() or not layout.real[labelled].all() or kwargs["reduce"] is not None:
            return None
        losses = func(scores.source.rows().get(layout.place[labelled]), targets[labelled], **computed(kwargs))
        return losses.new_zeros(layout.size).index_copy(0, labelled, losses) if losses.dim() else losses

    def _refuse(self, func: Any, args: Any, kwargs: Any) -> Any:
        if Deferred in map(type, tree_leaves((args, kwargs))):
            raise self.ledger.fail("the forward uses the gradient or the .data of an activation")
