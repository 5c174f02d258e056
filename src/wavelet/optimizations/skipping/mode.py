"""The ``TorchFunctionMode`` that rewrites a forward's operators, also when a checkpointed block is recomputed.

An operator goes to the mode's handler, and then to a fast kernel's handler. If it has neither, or both return None,
torch runs it on ordinary tensors. `boundaries.py` says where the mode applies, and where deferred work must end.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch.autograd import StopRecomputationError
from wavelet._utils._torch.interception import is_out_of_reach, saved_tensor_hooks
from wavelet._utils._torch.lookups import AwaitsUpdate
from wavelet._utils._torch.replays import REPLAYS, noticing_replays
from wavelet._utils._torch.tensors import tree_leaves, without_subclass_overrides
from wavelet._utils.blame import delegate
from wavelet.batch import cost
from wavelet.decisions.faults import is_own_fault
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.devices import tensors_in
from wavelet.devices.convolutional.subclasses import InsideSubclass, may_gain_inside_subclass
from wavelet.devices.dropout import Mask
from wavelet.devices.quantized import is_quantized_operator
from wavelet.optimizations.kernels.attention import FastAttention
from wavelet.optimizations.kernels.dropout import attention
from wavelet.optimizations.kernels.interface import Handler
from wavelet.optimizations.kernels.reasons import OUT_OF_REACH, SAVED_TENSOR_HOOKS, TENSOR_SUBCLASS, decline_call
from wavelet.optimizations.ledger import DROPOUT, PACKED_ATTENTION, PREFIXES, TOKENS, Ledger
from wavelet.optimizations.skipping.arranged import LAZY_TYPES, Arranged
from wavelet.optimizations.skipping.boundaries import ScopedMode
from wavelet.optimizations.skipping.deferred import METADATA, Deferred, computed
from wavelet.safety.checks import operator_observer

GRADIENT_HOOKS = {Tensor.register_hook, Tensor.retain_grad}
_SET_REQUIRES_GRAD = Tensor.requires_grad_, Tensor.requires_grad.__set__  # type: ignore[attr-defined]
_NEED_THE_TENSOR = {
    *(*GRADIENT_HOOKS, *_SET_REQUIRES_GRAD, Tensor.backward, torch.autograd.grad),
    *(getattr(Tensor.data, name) for name in ("__get__", "__set__")),
}
"""The calls that need the real tensor. On a lazy tensor they would get a view that nothing else uses, and a write
through ``.data`` is not even counted in its version."""
_KNOWN_TYPES = LAZY_TYPES | {Tensor}
_WORK_PER_MASK_ELEMENT = 50
"""The work that one mask element counts as. Below `cost.MIN_WORK`, our seeding takes longer than torch's dropout."""
_POSITIONS_IN_ATTENTION = 2
"""The dimension in which the fast attention takes the positions, after the samples and the heads."""
_DROPOUT_P_POSITION = 4
"""Where ``dropout_p`` is among the arguments of ``scaled_dot_product_attention``."""
_MULTIHEAD_ATTENTION = Refusal(
    Code.NOT_FASTER, "it does not support nn.MultiheadAttention, but only direct calls of scaled_dot_product_attention"
)


class Rewriting(ScopedMode):
    """Gives one forward the fast dropout and the fast kernels. The subclass `Skipping` also skips tokens."""

    def __init__(self, ledger: Ledger) -> None:
        super().__init__(ledger)
        self._fast_attention = next((kernel for kernel in self.kernels if isinstance(kernel, FastAttention)), None)
        self._handlers: dict[Any, Handler] = {
            F.dropout: self._dropout,
            F.scaled_dot_product_attention: self._attention,
            F.multi_head_attention_forward: self._multihead_attention,
            Tensor.backward: self._own_backward,
            torch.autograd.backward: self._own_backward,
        }

    @contextmanager
    def forward(self, sharded: Sequence[nn.Module], gates: Sequence[nn.Module]) -> Iterator[None]:
        """Surround the forward. FSDP gathers the ``sharded`` modules, and a budget may wait before the ``gates``."""
        self._sharded = sharded
        self._gates = gates
        for kernel in self.kernels:
            for func, handler in kernel.handlers().items():
                chained = self._with_image_kernel if kernel.changes_layout else self._with_kernel
                is_alone = func not in self._handlers and TOKENS not in self.ledger.parts
                self._handlers[func] = handler if is_alone else partial(chained, self._handlers.get(func), handler)
        # A loss that restores the random state expects torch's own masks again, which the fast dropout does not draw.
        with self._entered(), noticing_replays(partial(self.ledger.forgo, Code.RANDOM_NUMBERS, REPLAYS, DROPOUT)):
            try:
                yield
            finally:
                self._release()
        self._finish()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        for kind in types:
            if kind not in _KNOWN_TYPES and issubclass(kind, AwaitsUpdate) and func not in METADATA:
                delegate(kind.drain_engine)  # the weight is an ordinary one from here on, as the handlers need it
                types = tuple(other for other in types if other is not kind)
        operator_observer.report(func, args, kwargs)
        if self._channels_last is None or func in METADATA:
            return self._dispatch(types, func, args, kwargs)
        is_in_reach = self._is_in_reach() and not self._has_tokens(args, kwargs)
        if not _KNOWN_TYPES.issuperset(types):
            if func is torch.conv2d and is_in_reach and may_gain_inside_subclass(args):
                with InsideSubclass(self._in_usual_layout):
                    return delegate(func, *args, **kwargs)
            is_in_reach = False
        if func is torch.conv2d and not is_in_reach:
            self._decline_unreachable(types, func)
        return self._channels_last.call(partial(self._dispatch, types), func, args, kwargs, is_in_reach=is_in_reach)

    def _in_usual_layout(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Run an operator on ordinary tensors, for code that must not see our layout."""
        assert self._channels_last is not None
        result = self._channels_last.call(partial(self._dispatch, ()), func, args, kwargs, is_in_reach=True)
        self._channels_last.restore([result])
        return result

    def _dispatch(self, types: Any, func: Any, args: Any, kwargs: Any) -> Any:
        if not self.lineage.has_tokens and func not in self._handlers:
            return self._call(func, args, kwargs)
        if not _KNOWN_TYPES.issuperset(types):  # another subclass, such as a sharded weight
            if is_quantized_operator(func, args):
                return self._quantized_operator(func, args, kwargs)
            self._decline_unreachable(types, func)
            return self._dense(func, args, kwargs, has_deferred=not LAZY_TYPES.isdisjoint(types))
        if func in METADATA:
            if Arranged in types and not args[0].step.is_waiting:  # an operator may have reshaped it in place
                args = computed(args)
            with without_subclass_overrides():
                return delegate(func, *args, **kwargs)
        handler = self._handlers.get(func)
        if handler is None and is_quantized_operator(func, args):
            return self._quantized_operator(func, args, kwargs)
        with without_subclass_overrides():
            if func in _NEED_THE_TENSOR:
                self._refuse_direct_access(func, args, kwargs)
            has_deferred = not LAZY_TYPES.isdisjoint(types)
            has_own_hooks = saved_tensor_hooks() == self._scope.hooks
            if has_deferred and not has_own_hooks:
                # Computing the tensor here would hand these hooks what operators outside of them have saved.
                text = "the backward recomputes or unpacks activations in a way of its own"
                self.ledger.note(Code.RECOMPUTES, text, _part_behind(types))
            # Handlers look for their input in the first position, and cannot write to an ``out``.
            has_usual_form = args and "out" not in kwargs
            if (handler or has_deferred) and has_usual_form and has_own_hooks and not is_out_of_reach():
                if has_deferred and (self._has_blocks or self.lineage.has_overwritten):
                    args, kwargs = computed((args, kwargs), self._computed_unless_usable)
                result = self._handle(handler, func, args, kwargs, has_deferred=has_deferred)
                if result is not None:
                    return result
            elif handler and has_usual_form:
                self._decline_unreachable(types, func)
            return self._dense(func, args, kwargs, has_deferred=has_deferred)

    def _handle(self, handler: Handler | None, func: Any, args: Any, kwargs: Any, *, has_deferred: bool) -> Any:
        """Call a handler. If it fails on arguments that torch rejects too, the user gets torch's own error."""
        try:
            result = None if handler is None else handler(func, args, kwargs)
            return self._arrange(func, args, kwargs) if result is None and has_deferred else result
        except StopRecomputationError:  # torch's way to end a recomputation that has saved all it needs
            raise
        except Exception as error:
            if is_own_fault(error):
                self._dense(func, args, kwargs)  # this raises for an index that is out of range, for example
            raise

    def _with_kernel(self, first: Handler | None, kernel_handler: Handler, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle an operator with ``first``, which may defer it, and otherwise with a fast kernel."""
        result = None if first is None else first(func, args, kwargs)
        if result is not None:
            return result
        if TOKENS not in self.ledger.parts:  # so nothing is deferred, counted or followed
            return kernel_handler(func, args, kwargs)
        plain_args, plain_kwargs = computed((args, kwargs))
        result = kernel_handler(func, plain_args, plain_kwargs)
        if result is None:
            return None
        self._count(func, args, result)
        return self._pass_on(func, args, kwargs, result)

    def _with_image_kernel(
        self, first: Handler | None, kernel_handler: Handler, func: Any, args: Any, kwargs: Any
    ) -> Any:
        """Like `_with_kernel`, but an image kernel gets no call with tokens, so these can stay deferred."""
        if self._has_tokens(args, kwargs):
            return None if first is None else first(func, args, kwargs)
        return self._with_kernel(first, kernel_handler, func, args, kwargs)

    def _has_tokens(self, args: Any, kwargs: Any) -> bool:
        """Whether an operand descends from tokens. A copy of it in another layout would hide that from the lineage."""
        if not self.lineage.has_tokens:
            return False
        return any(self.lineage.descent(operand) is not None for operand in tensors_in((args, kwargs)))

    def _decline_unreachable(self, types: Any, func: Any) -> None:
        """Record why no part of the fast path is offered this call."""
        if not _KNOWN_TYPES.issuperset(types):
            decline_call(self.ledger, func, TENSOR_SUBCLASS)
        elif is_out_of_reach():
            decline_call(self.ledger, func, OUT_OF_REACH)
        elif saved_tensor_hooks() != self._scope.hooks:
            decline_call(self.ledger, func, SAVED_TENSOR_HOOKS)

    def _dense(self, func: Any, args: Any, kwargs: Any, *, has_deferred: bool = True) -> Any:
        """Call torch, and give the result the descent of its arguments."""
        # Python functions announce only some of their tensors, so the others are looked at here.
        if has_deferred or not LAZY_TYPES.isdisjoint(map(type, (*args, *kwargs.values()))):
            plain_args, plain_kwargs = computed((args, kwargs))
            result = self._call(func, plain_args, plain_kwargs)
        else:
            result = self._call(func, args, kwargs)
        if not self.lineage.has_tokens:
            return result
        return self._pass_on(func, args, kwargs, result)

    def _call(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Call torch with ordinary tensors."""
        return delegate(func, *args, **kwargs)

    def _arrange(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Keep the tokens of lazy tensors packed through an operator that no handler has taken; None if not."""
        return None

    def _count(self, func: Any, args: Any, result: Any) -> None:
        """Note an operator that has computed all tokens."""

    def _quantized_operator(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Run a linear layer with a quantized weight."""
        return self._dense(func, args, kwargs)

    def _pass_on(self, func: Any, args: Any, kwargs: Any, result: Any) -> Any:
        """Give an operator's result its descent, and return it."""
        return result

    def _refuse_direct_access(self, func: Any, args: Any, kwargs: Any) -> None:
        """Fail if an operator of `_NEED_THE_TENSOR` would see something else than in the plain loop."""
        if types := LAZY_TYPES.intersection(map(type, tree_leaves((args, kwargs)))):
            text = "the forward uses the gradient or the .data of an activation"
            self.ledger.note(Code.HOOK, text, _part_behind(types))
        if func in GRADIENT_HOOKS:  # one copy of a shared prefix gets the gradient of all, and the others get none
            self._require_unshared(args[0], "a hook sees the gradient of each token")
        elif func in _SET_REQUIRES_GRAD and not args[0].requires_grad and self._shares_prefix(args[0]):
            self.ledger.note_shared_input(args[0])

    def _own_backward(self, func: Any, args: Any, kwargs: Any) -> None:
        """Handle a backward inside the loss function, by giving up before it has any effect.

        Its hooks, or an optimizer step after it, could not be undone.
        """
        parts = [TOKENS] if TOKENS in self.ledger.parts else sorted(self.ledger.parts)
        for part in parts:
            self.ledger.stop(Code.OWN_BACKWARD, "the loss function runs a backward of its own", part)

    def _require_unshared(self, value: Any, reason: str) -> None:
        """Fail for ``reason`` if the samples of a tensor share a prefix."""
        if self._shares_prefix(value):
            self.ledger.note(Code.DIFFERENT_PREFIXES, reason, PREFIXES)

    def _shares_prefix(self, value: Any) -> bool:
        layout = self.lineage.layout(value)
        return layout is not None and layout.num_shared > 0

    def _mask(self, rate: float) -> Mask:
        """Draw a dropout mask. Checks and audits get one that keeps everything, and so see the same operators."""
        self.ledger.used.add(DROPOUT)
        if not self.ledger.has_dropout:
            return Mask(rate=0.0, seed=0)
        return Mask.draw(rate)

    def _is_fast(self, values: Tensor) -> bool:
        """Whether this tensor gets the fast dropout."""
        has_tokens = self.lineage.layout(values) is not None
        is_worthwhile = has_tokens or self.ledger.is_bounded or _WORK_PER_MASK_ELEMENT * values.numel() >= cost.MIN_WORK
        return DROPOUT in self.ledger.parts and values.is_cpu and not values.is_nested and is_worthwhile

    def _dropout(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle ``F.dropout``, which passes on its input by position and all options by name."""
        (values,) = args
        rate = kwargs["p"]
        if not 0 <= rate < 1:
            return None
        if not rate or not kwargs["training"]:
            return values
        # Each sample draws its own mask, so the copies of a prefix differ from here on.
        self._require_unshared(values, "the model has dropout")
        if kwargs["inplace"] or not values.is_floating_point():
            return None
        if values.is_cuda and DROPOUT in self.ledger.parts:
            return self._dropped_on_gpu(values, rate)
        if not self._is_fast(values):
            return None
        return self._dropped(values, self._mask(rate))

    def _dropped_on_gpu(self, values: Tensor, rate: float) -> Any:
        """Leave dropout on a GPU to torch, whose own kernel is fast there."""
        return None

    def _dropped(self, values: Tensor, mask: Mask) -> Any:
        return mask.apply(values)

    def _multihead_attention(self, func: Any, args: Any, kwargs: Any) -> None:
        """Leave the call to torch, which turns this mode off for the operators inside it."""
        decline_call(self.ledger, F.scaled_dot_product_attention, _MULTIHEAD_ATTENTION)

    def _attention(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle ``scaled_dot_product_attention`` with its kernel, or else for the sake of its dropout."""
        rate = args[_DROPOUT_P_POSITION] if len(args) > _DROPOUT_P_POSITION else kwargs.get("dropout_p")
        if rate:
            self._require_unshared(args[0], "the model has dropout")
        plain_args, plain_kwargs = computed((args, kwargs))
        result = None
        if self._fast_attention is not None:
            layout = self.lineage.layout_along(args[0], _POSITIONS_IN_ATTENTION)
            result = self._fast_attention.attend(
                plain_args, plain_kwargs, layout, self._mask, is_bounded=self.ledger.is_bounded
            )
        if result is None and self._is_fast(args[0]):
            result = attention(self._mask, *plain_args, **plain_kwargs)
        if result is None:
            return None
        return self._pass_on(func, args, kwargs, result)


def _part_behind(types: Collection[type]) -> Feature:
    """Return the part of the fast path without which an operator would get none of these lazy types."""
    return TOKENS if Deferred in types else PACKED_ATTENTION
