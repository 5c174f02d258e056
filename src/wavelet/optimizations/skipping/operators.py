"""The function mode that skips tokens: it defers a forward's operators, and computes only the tokens that are read.

1. A lookup in an embedding table gives its result a `Layout`, which operators pass on as `lineage` describes. Padded
   features have one from the start.
2. A linear layer on a tensor with a row for each of those tokens returns a `Deferred` one. Operators that treat each
   token by itself keep it so; see `token_wise`.
3. Deferred operators wait, so that selecting tokens and cross-entropy compute only the tokens that they read. But
   waiting takes twice the Python code. So a layer runs at once if the check has seen it need all tokens, and any other
   operator does if its operands exist. Either way the values are the same.
4. Operators that split a token's features into heads, and attention itself, keep the rows packed; see `arranging`.
5. Any other operator computes all but the padding, and runs on the unpacked tensor.

A handler returns None if it cannot be sure that its call treats each token by itself. Rule 5 then applies.

For example, ids of shape (2, 5) have 8 real tokens, of which 3 have a label. In
``cross_entropy(head(gelu(linear(hidden))).view(10, -1), labels)`` nothing runs before the cross-entropy. That takes 3
rows of ``hidden``, which is (2, 5, 16), and runs both layers and the activation on (3, 16).
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Container, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch import processor
from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import GROUPED_PRODUCT, base_of, tree_leaves, version_of
from wavelet._utils.blame import delegate
from wavelet.batch.layouts import MIN_SHARED, Layout, Padding
from wavelet.decisions.refusal import Code, Refusal
from wavelet.devices.host import send
from wavelet.devices.products.row_counts import are_rounded
from wavelet.devices.quantized import has_packed_weight, is_of_quantized_module
from wavelet.model.writes import is_write
from wavelet.optimizations.awaited import MAY_WRITE
from wavelet.optimizations.kernels.registry import multiply
from wavelet.optimizations.ledger import (
    FUSED_HEADS,
    NEEDS_SKIPPED,
    PACKED_ATTENTION,
    PREFIXES,
    QUANTIZED,
    SELECTION,
    TOKENS,
    Ledger,
)
from wavelet.optimizations.skipping import arranging, experts, quantized
from wavelet.optimizations.skipping.arguments import (
    ARITHMETIC,
    MATRIX_PRODUCTS,
    PRODUCTS,
    copies_when_indexing,
    is_full_slice,
    is_weight,
    multiplications,
    operators_named,
)
from wavelet.optimizations.skipping.arranged import Arranged, Memo
from wavelet.optimizations.skipping.deferred import Deferred, Storage, computed
from wavelet.optimizations.skipping.fused import FusedCall, PerToken
from wavelet.optimizations.skipping.heads import MIN_TERMS, chunked_cross_entropy, with_enough_rows
from wavelet.optimizations.skipping.lineage import SPLITS, Descent, at_start, without_placement
from wavelet.optimizations.skipping.masks import MaskReader
from wavelet.optimizations.skipping.mirror import Mirror
from wavelet.optimizations.skipping.placement import placement_of_rows
from wavelet.optimizations.skipping.postponed import Postponed
from wavelet.optimizations.skipping.prefixes import treats_alike
from wavelet.optimizations.skipping.reads import COUNTS, RANKINGS, PaddingReads, Rankings
from wavelet.optimizations.skipping.row_counts import on_rounded_rows
from wavelet.optimizations.skipping.rows import ComputedRows, TokenRows
from wavelet.optimizations.skipping.token_wise import TokenWise
from wavelet.optimizations.skipping.uses import PaddingUses

_LINEAR = {F.linear, torch.addmm, *MATRIX_PRODUCTS}
_CUTS = operators_named("narrow", "split", "chunk", "tensor_split")
_GATHERS = operators_named("gather", "take_along_dim", "index_select", "select")
_QUANTIZED_BY_TORCH = Refusal(
    Code.NOT_FASTER, "the layers are quantized with torch.ao.quantization, whose operators cannot skip tokens"
)


class Skipping(TokenWise):
    """Surrounds one forward that skips tokens.

    Args:
        ledger: The attempt's ledger, which says which parts may be used and records failures.
        padding: The batch's padding; None to pack and compute every token, which measures the worst case of memory.
        uses: Names each call of a layer and the padding by which it skips, so that a new combination gets an audit.
        early: The ids of the weights whose layers are known to need all real tokens.
    """

    def __init__(
        self, ledger: Ledger, padding: Padding | None, uses: PaddingUses, *, is_on_gpu: bool, early: Container[int]
    ) -> None:
        super().__init__(ledger)
        self._padding = padding
        self._is_on_gpu = is_on_gpu
        self._early = early
        self._mirror = Mirror(ledger)
        self._uses = uses
        self._reads = PaddingReads(ledger, self._mirror, self.lineage)
        self._rankings = Rankings(ledger, self.lineage.layout)
        self._selections: list[tuple[Storage, Tensor]] = []  # what `_select` has read from, and what it has returned
        self._fused_outputs: list[weakref.ref[PerToken]] = []
        self._shares_prefixes = False
        self._handlers |= {
            **dict.fromkeys(_LINEAR, self._linear),
            **dict.fromkeys(RANKINGS | COUNTS, self._rankings.verify),
            **dict.fromkeys(_GATHERS, self._reads.verify_gather),
            **dict.fromkeys(_CUTS, self._cut),
            GROUPED_PRODUCT: self._grouped_product,
            F.batch_norm: self._reads.verify_batch_norm,
            F.embedding: self._lookup,
            F.cross_entropy: self._cross_entropy,
            Tensor.__getitem__: self._select,
        }

    def reading_masks(self, modules: Sequence[nn.Module], *, skips_floats: bool) -> AbstractContextManager[None]:
        """Surround a forward that may call these modules with padding of its own making."""
        if self._padding is None:
            return nullcontext()
        return MaskReader(self, self._padding, self._mirror, self._uses, skips_floats=skips_floats).reading(modules)

    def adopt_features(self) -> None:
        """Treat the batch's padded sequences of floats as the activations of tokens."""
        for number, (features, real) in enumerate(self._padding.features if self._padding else (), 1):
            if features.dim() > 2:  # samples of audio pass a convolution first, and then come with a mask
                self.adopt(features, Layout(real, 0, name=f"the batch's features {number}", is_of_batch=True))

    def adopt(self, tensor: Tensor, layout: Layout) -> None:
        super().adopt(tensor, self._uses.allowed(layout))

    def apply(self, call: Callable[..., Any], function: type, args: Any, kwargs: Any) -> Any:
        """Apply a custom function, which skips tokens if it looks like a quantized layer or a fused head."""
        if has_packed_weight(args):
            return self._quantized_layer(partial(super().apply, call, function), args, kwargs)
        may_postpone = FUSED_HEADS in self.ledger.parts and self._scope is self._root and self._is_in_reach()
        if may_postpone and args and not kwargs and self.lineage.layout(args[0]) is not None:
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

        layout = self.lineage.layout_of_rows(inputs)
        weight = next((other for other in others if isinstance(other, Tensor)), None)
        name = "a quantized layer" if weight is None else self._uses.count_call(weight)
        has_other_tokens = any(map(self.lineage.layout, (*others, *kwargs.values())))
        may_pack = QUANTIZED in self.ledger.parts and self._is_in_reach() and not has_other_tokens
        if not may_pack or layout is None or layout.is_full:
            return quantized.on_all_tokens(self.ledger, layer, self._plain(inputs))
        if layout.num_skipped:
            self._uses.note_layer(name, layout)
        with without_modes():
            rows = self._rows(computed(inputs, self._computed_unless_usable), layout)
            weight_shape = () if weight is None else weight.shape
        outputs = quantized.on_real_tokens(self.ledger, layer, rows, inputs.dim(), weight_shape)
        with without_modes():
            return self._deferred(outputs, inputs)

    def _grouped_product(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle the product of all experts with their tokens."""
        inputs = args[0]
        layout = self.lineage.layout_of_rows(inputs)
        if not isinstance(layout, experts.RoutedLayout) or not experts.is_grouped_by_rows(args, kwargs):
            return None
        self._uses.note_layer(self._uses.count_call(args[1]), layout)
        rows = experts.grouped_product(func, self._rows(inputs, layout), computed(args[1]), kwargs)
        return self._deferred(rows, inputs)

    def _postpone_fused_head(self, call: Callable[..., Any], args: Any) -> Any:
        """Return lazy outputs for a call; None if it is not a fused head."""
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
        self._compute_fused_outputs()  # an output that is still alive may be read after the weights have changed
        super()._finish()
        for union in self.lineage.unions.values():
            self._uses.note_union(union)
        self.ledger.note_padding_uses(self._uses.by_padding)  # now, since a recomputation counts its calls again

    def _compute_fused_outputs(self) -> None:
        for reference in self._fused_outputs:
            computed(reference())

    def _call(self, func: Any, args: Any, kwargs: Any) -> Any:
        may_write = func in MAY_WRITE or "out" in kwargs or "inplace" in kwargs  # most operators need no further call
        if may_write and self.ledger.awaited.may_change_unnoticed(func, args, kwargs):  # as when weights are swapped
            self._compute_fused_outputs()
            self._scope.flush()
        result = self._mirror.call(func, args, kwargs) if self._is_on_gpu else delegate(func, *args, **kwargs)
        self._count(func, args, result)
        return result

    def _arrange(self, func: Any, args: Any, kwargs: Any) -> Any:
        if PACKED_ATTENTION not in self.ledger.parts:
            return None
        if func in ARITHMETIC and len(args) > 1:
            packed, other = args[:2] if type(args[0]) is Arranged else (args[1], args[0])
            is_mixed = type(packed) is Arranged and type(other) is Tensor
            if is_mixed and self.lineage.has_tokens_at_padding(other, packed.token_layout):
                return None
        return arranging.arrange(self.ledger, self._scope, func, args, kwargs)

    def _count(self, func: Any, args: Any, result: Any) -> None:
        if func in PRODUCTS:
            self.ledger.count_unskipped(multiplications(func, args, result))
        elif self.ledger.is_trial and is_of_quantized_module(func):  # only a check reports that reason
            self.ledger.decline(TOKENS, _QUANTIZED_BY_TORCH)

    def _pass_on(self, func: Any, args: Any, kwargs: Any, result: Any) -> Any:
        outputs = result if type(result) in (list, tuple) and result else (result,)
        if type(result) is torch.return_types.topk:  # a router's gates, and not its choices, which `Rankings` allows
            outputs = (result.values,)
        for output in outputs:
            descent = self.lineage.after(func, args, kwargs, output)
            if descent is not None and is_write(func, kwargs):
                self.lineage.follow_write(func, args, kwargs, descent)
            if descent is not None and output is not outputs[0] and func not in SPLITS:
                descent = without_placement(descent.layout)
            if self._shares_prefixes:
                descent = self._unshared_if_samples_differ(descent, args, kwargs, output)
            self.lineage.mark(output, descent)
        return result

    def _unshared_if_samples_differ(
        self, descent: Descent | None, args: Any, kwargs: Any, result: Any
    ) -> Descent | None:
        """Return the descent of a result, which shares no prefix if the operator may tell the samples apart."""
        operands = [
            (leaf, self.lineage.layout(leaf)) for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)
        ]
        if descent is not None and (unshared := descent.layout.unshared) is not None:
            if treats_alike(descent, operands, result):
                return descent
            descent = Descent(unshared, descent.placement)
        # A new result can take another layout. A write also reaches all views of its target, which keep theirs.
        has_target = bool(args) and isinstance(args[0], Tensor)
        writes = has_target and (result is None or result is args[0])
        if writes and any(operand is not args[0] for operand, _ in operands):
            reason = "the forward writes to the activations of some samples"
            self._require_unshared(args[0], reason)
            base = base_of(args[0])
            may_base_share = base is not None and (self.lineage.layout(base) is None or self._shares_prefix(base))
            if descent is not None and may_base_share:
                self.ledger.note(Code.DIFFERENT_PREFIXES, reason, PREFIXES)
        return descent

    def _lookup(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle ``F.embedding`` of a matrix of ids, which is where a layout begins."""
        if len(args) < 2:
            return None
        ids, table = args[:2]
        if ids.dim() != 2 or not ids.numel() or not (ids.is_cpu or ids.is_cuda):
            return None
        layout = self._uses.allowed(self._layout_of_ids(ids, table))
        if layout.unshared is not None:
            self._shares_prefixes = True
        embeddings = self._dense(func, args, kwargs)
        return self.lineage.mark(embeddings, at_start(layout, embeddings))

    def _layout_of_ids(self, ids: Tensor, table: Tensor) -> Layout:
        """Find the padding and the shared prefixes. All tokens count as real if the host does not know the ids."""
        host_ids = self._mirror.guess(ids)
        call = self._uses.count_call(table)
        vocabulary = len(table)
        # A measurement must take the memory of packing. FSDP warns of outputs that are views, as they are without it.
        packs = self._padding is None or bool(self._sharded)
        if self._padding is None or host_ids is None:
            real = torch.ones(ids.shape, dtype=torch.bool, device="cpu")
            return Layout(real, vocabulary, packs=packs, device=ids.device, ids=host_ids)
        name = self._uses.name_of_text(call, host_ids)
        return self._padding.layout_of(
            host_ids, vocabulary, min_shared=self._min_shared(), packs=packs, device=ids.device, name=name
        )

    def _min_shared(self) -> float | None:
        """Return the share of the tokens that must repeat a prefix for it to be shared; None to share nothing."""
        if PREFIXES not in self.ledger.parts:
            return None
        if self.ledger.is_trial:
            return 0  # a check must see sharing at work, however little it saves
        return MIN_SHARED

    def _linear(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle ``F.linear(inputs, weight, bias)``, ``torch.addmm(bias, inputs, weight)`` and ``inputs @ weight``."""
        if func in MATRIX_PRODUCTS and not is_weight(args[-1]):
            return None
        input_index = 1 if func is torch.addmm else 0
        before, after = args[:input_index], args[input_index + 1 :]
        if not after or after[0].dim() != 2:
            return None
        for bias in (*before, *after[1:], *kwargs.values()):
            if isinstance(bias, Tensor) and bias.dim() > 1:  # it may have a row for each token
                return None
        inputs = args[input_index]
        weight = after[0]
        name = self._uses.count_call(weight)
        layout = self.lineage.layout_of_rows(inputs)
        if layout is None:
            return None
        is_early = id(weight) in self._early
        if not is_early and self.lineage.layout(weight) is not None:  # it is an activation too
            return None
        self._rankings.note_linear_layer(layout)
        if is_early and layout.is_full:  # the dense tensors are the packed ones
            if not are_rounded(inputs):
                return None
            is_early = False  # `ComputedRows` cannot have a full layout

        if layout.num_skipped:
            self._uses.note_layer(name, layout)
        operand = self._rows(inputs, layout)
        if is_early:
            values = _run_linear_layer(self.ledger, func, before, after, kwargs, None, operand.get(None))
            return self._deferred(ComputedRows.of_layer(self.ledger, layout, values, weight.numel()), inputs)
        compute = partial(_run_linear_layer, self.ledger, func, before, after, kwargs)
        call = Postponed(func, args, kwargs, [input_index])
        return self._deferred(self._pending(call, compute, [operand], weight), inputs)

    def _select(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Handle ``x[:, 0]``, ``x[rows, positions]`` and ``x[mask]``."""
        values, index = args
        if not isinstance(index, tuple):
            index = (index,)
        for item in index:
            if type(item) is Tensor and item.dtype == torch.bool:
                # A mask of activations may select made-up padding.
                self._rankings.require_no_filler(item, self.lineage.layout(item))
        if (routed := self._routed_layout(values, index)) is not None:
            rows = self._dense(func, args, kwargs)
            return self.lineage.mark(rows, Descent(routed, placement_of_rows(routed.grid, rows.size(-1))))
        if (layout := self.lineage.layout_along(values, 1)) is not None:
            self._uses.note_range(index, layout)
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
        if layout.num_skipped and values.tokens == layout.grid:
            self._reads.verify_selected(layout, positions)
        if not self._are_real(layout, positions):
            return None
        wanted = send(layout.packed_row[positions].flatten(), layout.device)
        selection = self._rows_to_select(values).get(wanted).view(*positions.shape, values.size(-1))
        selection = selection.clone()  # its version then counts only the writes to it, which `_finish` looks for
        if not any(map(copies_when_indexing, index)):
            self._selections.append((values.source, selection))
        return selection

    def _cut(self, func: Any, args: Any, kwargs: Any) -> None:
        """Note the padding in the parts that one of `_CUTS` returns, and leave the call to others."""
        if (layout := self.lineage.layout_along(args[0], 1)) is not None:
            self._uses.note_parts(func, args, kwargs, layout)

    def _routed_layout(self, values: Tensor, index: tuple[Any, ...]) -> Layout | None:
        """Return the layout of ``values[index]`` if that lists tokens for an expert, which can skip some of them."""
        layout = self.lineage.layout_of_rows(values)
        positions = None if layout is None else experts.rows_taken(values, index, layout)
        if layout is None or positions is None:
            return None
        self.lineage.note_taken(positions, layout)
        # The experts' memory would depend on the routing, and the host would have to wait for a GPU's.
        may_route = not (self.ledger.is_bounded or self._is_on_gpu)
        return experts.routed_layout(layout, positions) if may_route else None

    def _attention(self, func: Any, args: Any, kwargs: Any) -> Any:
        self._reads.verify_attention(args, kwargs)
        output = self._packed_attention(args, kwargs) if arranging.are_packed_heads(args[:3]) else None
        return super()._attention(func, args, kwargs) if output is None else output

    def _packed_attention(self, args: Any, kwargs: Any) -> Arranged | None:
        """Attend on the packed rows of the query, the key and the value, if the fast attention takes the call."""
        query, key, value = heads = args[:3]
        if self._fast_attention is None or key.token_layout is not value.token_layout:
            return None

        def packed_rows() -> list[Tensor]:
            memo: Memo = {}
            return [tensor.packed(memo) for tensor in heads]

        other_args, kwargs = computed((args[3:], kwargs))
        layouts = query.token_layout, key.token_layout
        output = self._fast_attention.attend_packed((*heads, *other_args), kwargs, layouts, packed_rows, self._mask)
        return None if output is None else arranging.of_attention(self.ledger, self._scope, query.token_layout, output)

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


def _run_linear_layer(
    ledger: Ledger, func: Any, before: Any, after: Any, kwargs: Any, _wanted: Tensor | None, rows: Tensor
) -> Any:
    """Run one of `_LINEAR` on some rows, given the arguments ``before`` and ``after`` its inputs."""
    weight = after[0]

    def layer(inputs: Tensor) -> Any:
        return multiply(ledger, func, (*before, inputs, *after), kwargs)

    may_be_rounded = processor.current().has_bf16_units  # other processors are spared the host time of finding out
    product = partial(on_rounded_rows, ledger, layer, weight) if may_be_rounded else layer
    num_outputs = weight.shape[0 if func is F.linear else 1]  # the backward sums over them
    if num_outputs < MIN_TERMS or not rows.requires_grad:
        return product(rows)
    return with_enough_rows(product, rows, num_outputs)
