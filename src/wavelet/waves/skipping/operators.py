"""The operators of a forward that skips tokens.

1. A lookup in an embedding table gives its result a `Layout`, which every operator passes on.
2. A linear layer on such a tensor returns a `Deferred` one. Operators that treat each token by itself keep it deferred.
3. Selecting tokens and cross-entropy compute only the tokens that they read.
4. Any other operator computes all but the padding, and runs on the unpacked tensor.

A handler returns None if it cannot be sure that its call treats each token by itself. Rule 4 then applies.

For example, ids of shape (2, 5) have 8 real tokens, of which 3 have a label. In
``cross_entropy(head(gelu(linear(hidden))).view(10, -1), labels)`` nothing runs before the cross-entropy. That takes 3
rows of ``hidden``, which is (2, 5, 16), and runs both layers and the activation on (3, 16).
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import GROUPED_PRODUCT, base_of, tree_leaves, version_of
from wavelet._utils.blame import delegate
from wavelet.devices.host import send
from wavelet.devices.quantized import has_packed_weight
from wavelet.waves.batch.layouts import MIN_SHARED, Layout, Padding
from wavelet.waves.kernels.dropout import Mask
from wavelet.waves.kernels.products import fast_product
from wavelet.waves.ledger import DROPOUT, FUSED_HEADS, NEEDS_SKIPPED, PREFIXES, QUANTIZED, SELECTION, Ledger
from wavelet.waves.refusal import Code
from wavelet.waves.skipping import counting, experts, quantized
from wavelet.waves.skipping.arguments import (
    copies_when_indexing,
    is_full_slice,
    may_move_samples,
    operators_named,
)
from wavelet.waves.skipping.deferred import Deferred, Storage, TokenRows, computed
from wavelet.waves.skipping.fused import FusedCall, PerToken
from wavelet.waves.skipping.heads import chunked_cross_entropy
from wavelet.waves.skipping.long_sums import with_enough_rows
from wavelet.waves.skipping.masks import MaskReader
from wavelet.waves.skipping.mirror import Mirror
from wavelet.waves.skipping.mode import Rewriting
from wavelet.waves.skipping.prefixes import treats_alike
from wavelet.waves.skipping.rankings import COUNTS, RANKINGS, Rankings
from wavelet.waves.skipping.reads import PaddingReads
from wavelet.waves.skipping.scope import PackedTensor

TOKEN_WISE = operators_named(
    *("gelu", "silu", "relu", "leaky_relu", "elu", "mish", "softplus", "tanh", "sigmoid", "erf", "exp", "neg"),
    *("sqrt", "rsqrt", "square", "pow", "__pow__", "clone", "hardswish", "logsigmoid"),
)
"""Operators whose result for a token depends on that token's row of their first argument alone."""
_LINEAR = {F.linear, torch.addmm, *counting.MATRIX_PRODUCTS}
_ADDITIONS = operators_named("add", "sub", "__rsub__")
_ARITHMETIC = _ADDITIONS | operators_named("mul", "div", "__truediv__")
_NORMS = {F.layer_norm, F.rms_norm}
_OVER_FEATURES = operators_named("softmax", "log_softmax", "mean", "sum")
_CASTS = {Tensor.to, Tensor.float, Tensor.type_as, Tensor.contiguous}
_RESHAPES = operators_named("view", "reshape", "flatten")
_GATHERS = operators_named("gather", "take_along_dim", "index_select", "select")


class Skipping(Rewriting):
    """Surrounds one forward that skips tokens.

    Args:
        ledger: of the attempt.
        padding: of the batch; None to pack and compute every token.
        is_on_gpu: whether the model is.
    """

    def __init__(self, ledger: Ledger, padding: Padding | None, *, is_on_gpu: bool) -> None:
        super().__init__(ledger)
        self._padding = padding
        self._is_on_gpu = is_on_gpu
        self._mirror = Mirror(ledger)
        self._reads = PaddingReads(ledger, self._mirror, self._layout)
        self._rankings = Rankings(ledger, self._layout)
        self._selections: list[tuple[Storage, Tensor]] = []  # what `_select` has read from, and what it has returned
        self._fused_outputs: list[weakref.ref[PerToken]] = []
        self._shares_prefixes = False
        self._handlers |= {
            **dict.fromkeys(TOKEN_WISE | _NORMS, self._token_wise),
            **dict.fromkeys(_ARITHMETIC, self._arithmetic),
            **dict.fromkeys(_OVER_FEATURES, self._over_features),
            **dict.fromkeys(_CASTS, self._cast),
            **dict.fromkeys(_RESHAPES, self._reshape),
            **dict.fromkeys(_LINEAR, self._linear),
            **dict.fromkeys(RANKINGS | COUNTS, self._rankings.verify),
            **dict.fromkeys(_GATHERS, self._reads.verify_gather),
            GROUPED_PRODUCT: self._grouped_product,
            F.embedding: self._lookup,
            F.cross_entropy: self._cross_entropy,
            Tensor.__getitem__: self._select,
        }

    def reading_masks(self, modules: Sequence[nn.Module]) -> AbstractContextManager[None]:
        """Surround a forward that may call these modules with padding of its own making."""
        if self._padding is None:
            return nullcontext()
        return MaskReader(self, self._padding, self._mirror, self._layout).reading(modules)

    def apply(self, call: Callable[..., Any], function: type, args: Any, kwargs: Any) -> Any:
        """Apply a custom function, which skips tokens if it looks like a quantized layer or a fused head."""
        if has_packed_weight(args):
            return self._quantized_layer(partial(super().apply, call, function), args, kwargs)
        may_postpone = FUSED_HEADS in self.ledger.parts and self._scope is self._root and self._is_in_reach()
        if may_postpone and args and not kwargs and self._layout(args[0]) is not None:
            args = self._plain(args)
            outputs = self._postpone_fused_head(call, args)
            if outputs is not None:
                return outputs
        return super().apply(call, function, args, kwargs)

    def _quantized_operator(self, func: Any, args: Any, kwargs: Any) -> Any:
        return self._quantized_layer(partial(self._dense, func), args, kwargs)

    def _quantized_layer(self, call: Callable[[Any, Any], Any], args: Any, kwargs: Any) -> Any:
        """Return ``call(args, kwargs)``, which computes only the real tokens if that is possible."""
        inputs, *others = args

        def layer(tokens: Tensor) -> Any:
            return call((tokens, *others), kwargs)

        layout = self._layout(inputs)
        has_other_tokens = any(map(self._layout, (*others, *kwargs.values())))
        may_pack = QUANTIZED in self.ledger.parts and self._is_in_reach() and not has_other_tokens
        if not may_pack or layout is None or layout.is_full or not layout.fits(inputs.shape):
            return quantized.on_all_tokens(self.ledger, layer, self._plain(inputs))
        with without_modes():
            rows = self._rows(computed(inputs, self._computed_unless_in_scope), layout)
        outputs = quantized.on_real_tokens(self.ledger, layer, rows, inputs.dim())
        with without_modes():
            return self._deferred(outputs, inputs)

    def _grouped_product(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle the product of all experts with their tokens."""
        inputs = args[0]
        layout = self._layout(inputs)
        if not isinstance(layout, experts.RoutedLayout) or not experts.is_grouped_by_rows(args, kwargs):
            return None
        rows = experts.grouped_product(func, self._rows(inputs, layout), computed(args[1]), kwargs)
        return self._deferred(rows, inputs)

    def _postpone_fused_head(self, call: Callable[..., Any], args: Any) -> Any:
        """Return lazy outputs for a call; None if it is no fused head."""
        if not FusedCall.suits(args):
            return None
        with without_modes():
            outputs = FusedCall(self.ledger, call, args).outputs()
        lazy_outputs = outputs if type(outputs) is tuple else (outputs,)
        self._fused_outputs += [weakref.ref(output) for output in lazy_outputs if output is not None]
        return outputs

    def _finish(self) -> None:
        # A selection is a copy where the plain loop may have a view, so a write to either side would miss the other.
        if any(storage.is_written or version_of(selection) for storage, selection in self._selections):
            self.ledger.note(Code.WRITES_IN_PLACE, "the forward writes to tokens that it has selected")
        self._selections.clear()
        self._reads.finish()
        for reference in self._fused_outputs:
            computed(reference())  # an output that is still alive may be read after the weights have changed
        super()._finish()

    def _call(self, func: Any, args: Any, kwargs: Any) -> Any:
        result = self._mirror.call(func, args, kwargs) if self._is_on_gpu else delegate(func, *args, **kwargs)
        self._count(func, args, result)
        return result

    def _count(self, func: Any, args: Any, result: Any) -> None:
        if func in counting.PRODUCTS:
            self.ledger.count_unskipped(counting.multiplications(func, args, result))

    def _pass_on(self, func: Any, args: Any, kwargs: Any, result: Any) -> Any:
        layouts = [layout for layout in map(self._layout, args) if layout is not None]
        layout: Layout | None
        if not layouts:
            layout = None
        elif func in _ARITHMETIC:  # such as the sum of the embeddings of words and of positions
            layout = max(layouts, key=lambda candidate: candidate.priority)
        else:
            layout = layouts[0]
        if isinstance(layout, experts.RoutedLayout):
            layout = layout.after(func, args, result)
        if self._shares_prefixes:
            layout = self._unshared_if_samples_differ(layout, args, kwargs, result)
        # In a square grid a tensor with the sequence first has the same shape as one with the samples first.
        is_square = layout is not None and layout.grid[0] == layout.grid[1]
        if is_square and may_move_samples(func, args):
            return result
        return self._mark(result, layout)

    def _unshared_if_samples_differ(self, layout: Layout | None, args: Any, kwargs: Any, result: Any) -> Layout | None:
        """Return the layout of a result, which shares no prefix if the operator may tell the samples apart."""
        operands = [(leaf, self._layout(leaf)) for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
        if layout is not None and layout.unshared is not None:
            if treats_alike(layout, operands, result):
                return layout
            layout = layout.unshared
        # A new result can take another layout. A write also reaches all views of its target, which keep theirs.
        has_target = bool(args) and isinstance(args[0], Tensor)
        is_write = has_target and (result is None or result is args[0])
        if is_write and any(operand is not args[0] for operand, _ in operands):
            reason = "the forward writes to the activations of some samples"
            self._require_unshared(args[0], reason)
            if layout is not None and base_of(args[0]) is not None:  # the target is a view, whose base may share
                self.ledger.note(Code.DIFFERENT_PREFIXES, reason, PREFIXES)
        return layout

    def _rows(self, tensor: Tensor, layout: Layout) -> TokenRows:
        """Return the rows of a deferred or an ordinary tensor."""
        if isinstance(tensor, Deferred):
            return tensor.source.rows()
        rows = self._last_packed(tensor, layout)
        if rows is None:
            rows = TokenRows.of(self.ledger, layout, tensor)
            self._scope.note_packed(PackedTensor(weakref.ref(tensor), self._state_of(tensor, layout), rows))
        return rows

    def _existing_rows(self, tensor: Tensor) -> TokenRows | None:
        """Return the rows of a tensor only if that needs no new packing."""
        if isinstance(tensor, Deferred):
            return tensor.source.rows()
        return self._last_packed(tensor, self._layout(tensor))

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
        """Return a tensor for some rows, whose tokens are arranged as those of ``like``."""
        storage = Storage(rows, self._scope)
        self._scope.add(storage)
        return Deferred.of(storage, like.shape[:-1])

    def _defer(self, func: Any, args: Any, kwargs: Any, token_args: list[int], layout: Layout) -> Any:
        """Defer an operator whose arguments at the indexes ``token_args`` have a row for each token."""
        # `compute` must not hold those arguments, or they would stay alive and the next flush would compute them.
        other_args = [None if index in token_args else arg for index, arg in enumerate(args)]
        reads = [arg for arg in (*other_args, *kwargs.values()) if isinstance(arg, Tensor)]
        if Deferred in map(type, reads):  # such as a bias that is itself an activation
            return None
        ledger = self.ledger

        def call(*operands: Tensor) -> Tensor:
            by_index = dict(zip(token_args, operands, strict=True))
            all_args = [by_index.get(index, arg) for index, arg in enumerate(other_args)]
            result = fast_product(ledger, func, all_args, kwargs) if func in _LINEAR else None
            return func(*all_args, **kwargs) if result is None else result

        def compute(_: Tensor | None, *operands: Tensor) -> Tensor:
            if func in _LINEAR and operands[0].requires_grad:  # the backward sums over the layer's outputs
                return with_enough_rows(call, operands[0], num_features)
            return call(*operands)

        operands = [self._rows(args[index], layout) for index in token_args]
        # A call for no tokens shows the dtype and the features of the result.
        if self._is_on_gpu and func is F.linear and not args[1].requires_grad:
            # Autocast does not cache a frozen weight, and would cast it once more. So this leaves out its columns.
            like = func(operands[0].like[:, :0], args[1][:, :0], *args[2:], **kwargs)
        else:
            like = call(*(operand.like for operand in operands))
        num_features = like.size(1)
        work = 0
        frozen_weight = None
        if func in _LINEAR:
            weight = args[token_args[0] + 1]
            work = weight.numel()
            if func is F.linear and not any(tensor.requires_grad for tensor in reads):
                frozen_weight = weight
        rows = TokenRows(self.ledger, layout, compute, operands, reads, like, work=work, frozen_weight=frozen_weight)
        if func in _LINEAR:
            self._rankings.note_linear_layer(layout)
            self.ledger.count_layer(rows.work * layout.size, at_padding=rows.work * len(layout.skipped))
        return self._deferred(rows, args[token_args[0]])

    def _lookup(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle ``F.embedding`` of a matrix of ids, which is where a layout begins."""
        if len(args) < 2:
            return None
        ids, table = args[:2]
        if ids.dim() != 2 or not ids.numel() or not (ids.is_cpu or ids.is_cuda):
            return None
        layout = self._layout_of_ids(ids, table)
        if layout.unshared is not None:
            self._shares_prefixes = True
        return self._mark(self._dense(func, args, kwargs), layout)

    def _layout_of_ids(self, ids: Tensor, table: Tensor) -> Layout:
        """Find the padding and the shared prefixes. All tokens count as real if the host does not know the ids."""
        host_ids = self._mirror.guess(ids)
        vocabulary = len(table)
        # A measurement must take the memory of packing. FSDP warns of outputs that are views, as they are without it.
        packs = self._padding is None or bool(self._sharded)
        if self._padding is None or host_ids is None:
            real = torch.ones(ids.shape, dtype=torch.bool, device="cpu")
            return Layout(real, vocabulary, packs=packs, device=ids.device, ids=host_ids)
        min_shared = self._min_shared()
        return self._padding.layout_of(host_ids, vocabulary, min_shared=min_shared, packs=packs, device=ids.device)

    def _min_shared(self) -> float | None:
        """Return the share of the tokens that must repeat a prefix for it to be shared; None to share nothing."""
        if PREFIXES not in self.ledger.parts:
            return None
        if self.ledger.is_trial:
            return 0  # a check must see sharing at work, however little it saves
        return MIN_SHARED

    def _linear(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle ``F.linear(inputs, weight, bias)``, ``torch.addmm(bias, inputs, weight)`` and ``inputs @ weight``."""
        if func in counting.MATRIX_PRODUCTS and not counting.is_weight(args[-1]):
            return None
        is_addmm = func is torch.addmm
        input_index = 1 if is_addmm else 0
        weight_index = input_index + 1
        if len(args) <= weight_index or args[weight_index].dim() != 2:
            return None
        if is_addmm and args[0].dim() > 1:  # a bias with a row for each token would not fit the packed rows
            return None
        inputs = args[input_index]
        weight = args[weight_index]
        layout = self._layout(inputs)
        if layout is not None and layout.fits(inputs.shape) and self._layout(weight) is None:
            return self._defer(func, args, kwargs, [input_index], layout)
        return None

    def _token_wise(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle the operators of `TOKEN_WISE`, and norms."""
        values = args[0]
        if type(values) is not Deferred:
            return None
        options = [*args[1:], *kwargs.values()]
        if any(option is True for option in options):  # the only flag of these operators is ``inplace``
            return None
        # A matrix, such as an exponent for each token, would not fit the packed rows.
        if any(isinstance(option, Tensor) and option.dim() > 1 for option in options):
            return None
        if func in _NORMS and len(options[0]) != 1:  # a longer ``normalized_shape`` spans several tokens
            return None
        return self._defer(func, args, kwargs, [0], values.source.layout)

    def _arithmetic(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle sums, differences, products and quotients. Numbers and vectors are the same for every token."""
        deferred = [arg for arg in args if type(arg) is Deferred]
        if not deferred:
            return None
        if any(isinstance(option, Tensor) for option in kwargs.values()):  # only positional operands are packed
            return None
        layout = deferred[0].source.layout
        tokens = deferred[0].shape[:-1]
        token_args = [index for index, arg in enumerate(args) if isinstance(arg, Tensor) and arg.dim() > 1]
        operands = [args[index] for index in token_args]
        # An operand that is broadcast, or sparse, has no row for each token to pack.
        if any(operand.shape[:-1] != tokens or operand.layout != torch.strided for operand in operands):
            return None
        # Rows of different layouts belong to different tokens. An ordinary tensor can be packed in any layout, unless
        # that shares prefixes, whose copies may differ in it.
        must_match = deferred if layout.unshared is None else operands
        if any(self._layout(operand) is not layout for operand in must_match):
            return None
        # Only a residual connection is deferred with a tensor that exists. A mask must reach the padding itself.
        is_residual = func in _ADDITIONS and all(self._layout(operand) is not None for operand in operands)
        if not is_residual and len(deferred) != len(operands):
            return None
        return self._defer(func, args, kwargs, token_args, layout)

    def _over_features(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle a softmax or a reduction, which is token-wise if it runs over the last dimension and keeps that."""
        values = args[0]
        if type(values) is not Deferred:
            return None
        dim = args[1] if len(args) > 1 else kwargs.get("dim")
        if type(dim) is not int or dim != -1:
            return None
        keeps_dim = "softmax" in func.__name__ or kwargs.get("keepdim") is True
        if not keeps_dim:
            return None
        return self._defer(func, args, kwargs, [0], values.source.layout)

    def _cast(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle a cast to another floating-point dtype. A call for no tokens shows what its many signatures mean."""
        values = args[0]
        if type(values) is not Deferred or "memory_format" in kwargs:
            return None
        like = values.source.rows().like
        options = [arg.source.rows().like if type(arg) is Deferred else arg for arg in args[1:]]
        result = func(like, *options, **kwargs)
        if result is like:
            return values
        if result.device != like.device or not result.is_floating_point():
            return None
        return self._defer(Tensor.to, (values, result.dtype), {"copy": True}, [0], values.source.layout)

    def _reshape(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle a view that only merges or separates the dimensions of samples and positions."""
        values = args[0]
        if type(values) is not Deferred:
            return None
        if any(isinstance(arg, torch.dtype) for arg in args):  # ``view(dtype)`` reinterprets the bytes
            return None
        shape = func(torch.empty(values.shape, device="meta"), *args[1:], **kwargs).shape
        if not values.source.layout.fits(shape):
            return None
        if values.requires_grad and not torch.is_grad_enabled():  # a view of the storage would pass gradients on
            return None
        return Deferred.of(values.source, shape[:-1])

    def _dropped(self, values: Tensor, mask: Mask) -> Any:
        """Defer dropout. Its mask covers the packed matrix, so a row is dropped alike whenever it is computed."""
        rows = self._existing_rows(values)
        if rows is None:
            return self._mark(mask.apply(values), self._layout(values))
        num_rows = len(rows.layout.live)

        def compute(wanted: Tensor | None, operand: Tensor) -> Tensor:
            return mask.apply(operand, num_rows, wanted)

        # The product makes ``like`` require a gradient only if the current grad mode records one.
        return self._deferred(TokenRows(self.ledger, rows.layout, compute, [rows], (), rows.like * 1), values)

    def _dropped_on_gpu(self, values: Tensor, rate: float) -> Any:
        """Drop elements of the packed tokens. That happens now, since torch's kernel cannot repeat its mask later."""
        rows = self._existing_rows(values)
        if rows is None:
            return None
        self.ledger.used.add(DROPOUT)
        dropped = F.dropout(rows.get(None), rate)
        return self._deferred(TokenRows.of_packed(self.ledger, rows.layout, dropped), values)

    def _select(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle ``x[:, 0]``, ``x[rows, positions]`` and ``x[mask]``."""
        values, index = args
        if not isinstance(index, tuple):
            index = (index,)
        for item in index:
            if type(item) is Tensor and item.dtype == torch.bool:
                # A mask of activations may select made-up padding.
                self._rankings.require_no_filler(item, self._layout(item))
        # The experts' memory would depend on the routing, and the host would have to wait for a GPU's.
        may_route = not (self.ledger.is_bounded or self._is_on_gpu)
        if may_route and (routed := experts.routed_layout(values, index, self._layout(values))):
            return self._mark(self._dense(func, args, kwargs), routed)
        if type(values) is not Deferred:
            self._reads.verify_index(values, index)
            return None
        stops_gradient = values.requires_grad and not torch.is_grad_enabled()
        if all(map(is_full_slice, index)) and not stops_gradient:
            return values
        layout = values.source.layout
        positions = self._reads.indexed_positions(values, index, layout)
        if positions is None:
            return None
        # An expert takes flattened tokens, and puts them back in their places.
        if len(layout.skipped) and values.shape[:-1] == layout.grid:
            self._reads.verify_selected(layout, positions)
        if not self._are_real(layout, positions):
            return None
        wanted = send(layout.packed_row[positions].flatten(), layout.device)
        selection = self._rows_to_select(values).get(wanted).view(*positions.shape, values.size(-1))
        selection = selection.clone()  # its version then counts only the writes to it, which `_finish` looks for
        if not any(map(copies_when_indexing, index)):
            self._selections.append((values.source, selection))
        return selection

    def _attention(self, func: Any, args: Any, kwargs: Any) -> Any:
        self._reads.verify_attention(args, kwargs)
        return super()._attention(func, args, kwargs)

    def _cross_entropy(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle ``F.cross_entropy`` by computing the scores of only those tokens that have a label."""
        scores, targets = args
        if type(scores) is not Deferred or scores.dim() != 2:
            return None
        if targets.shape != scores.shape[:1] or targets.is_floating_point():  # they must be one class for each token
            return None
        targets = self._mirror.values(targets)
        ignore_index = kwargs["ignore_index"]
        if self._padding is None:  # a measurement takes the worst case, in which every token has a label
            targets = targets.masked_fill(targets == ignore_index, 0)
        layout = scores.source.layout
        labelled = (targets != ignore_index).nonzero()[:, 0]
        if kwargs["reduce"] is not None:  # this deprecated option overrides ``reduction``
            return None
        if not self._are_real(layout, labelled):
            return None
        rows = self._rows_to_select(scores)
        wanted = send(layout.packed_row[labelled], layout.device)
        labels = send(targets[labelled], layout.device)
        losses = chunked_cross_entropy(rows, wanted, labels, kwargs, always=self.ledger.is_bounded)
        if losses is None:
            losses = func(rows.get(wanted), labels, **computed(kwargs))
        if not losses.dim():
            return losses
        # Without a reduction each position has a loss, which is zero where there is no label.
        return losses.new_zeros(layout.size).index_copy(0, send(labelled, layout.device), losses)

    def _are_real(self, layout: Layout, positions: Tensor) -> bool:
        """Whether none of these flat positions is padding, for which the packed matrix has only a neighbour's row."""
        are_real = bool(layout.real[positions].all())
        if self.ledger.is_bounded and not are_real:  # torch's operator needs the dense tensor, which was not measured
            self.ledger.stop(Code.READS_PADDING, NEEDS_SKIPPED)
        return are_real

    def _rows_to_select(self, values: Deferred) -> TokenRows:
        """Return the rows to select from. They are all computed first if the forward is known to need them later."""
        rows = values.source.rows()
        if SELECTION not in self.ledger.parts:
            rows.get(None)
        return rows
