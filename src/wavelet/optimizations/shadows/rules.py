"""Says for each operator which entries of its results depend on made-up values.

1. An entry depends on all that the operator looks at to compute it. The made-up values themselves decide nothing, so a
   maximum has read a candidate that lost, and a saturated ``tanh`` has read its argument.
2. Only known values end a dependence: a factor of zero, an index or a mask that leaves the entry out, or an additive
   mask that makes it lose whatever its true value is.
3. An operator without a rule has read the padding, so a missing rule costs speed and never a result.

For example, the scores ``[3, 5, ?]`` end with a made-up value. Their maximum is made up, even if ``?`` is 0. With the
mask ``[0, 0, -10000]`` added, the last score is `MASKED`. The maximum is 5 for both -5000 and -20000, so it is
known.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from wavelet.optimizations.shadows.calls import MarkedCall, tensors_among
from wavelet.optimizations.shadows.marks import (
    KNOWN,
    MASKED,
    MIXED,
    merged,
    merged_along,
    mixed_where,
    uniform,
    with_dims,
)

Marks = Tensor | tuple[Tensor, ...]
"""Marks that broadcast to each result of a call, or a tuple with such marks for each."""
Rule = Callable[[MarkedCall], Marks | None]

_HUGE = 1000.0
"""The least size of an additive mask. Older models add -10,000, and newer ones the least float."""
_DWARFING = 10
"""A mask must be so many times the largest made-up value, so that half of it still leaves room for the true values."""
_NO_REDUCTION = 0
"""ATen's number for ``reduction="none"``."""
_SELECTORS = frozenset({"index", "indices", "mask", "condition", "lengths", "repeats"})
"""The names of the arguments that say which entries an operator moves."""


def marks_after(call: MarkedCall) -> Marks | None:
    """Return the marks of a call's results, or None if the call counts as a read of the padding."""
    rule = _rule_for(call.func, call.name)
    try:
        marks = None if rule is None else rule(call)
        if marks is None or call.name in _KEEP_MASKS:
            return marks
        if isinstance(marks, tuple):
            return tuple(_without_masked(of_result) for of_result in marks)
        return _where_masked_wins(call, marks) if call.name in _MONOTONE else _without_masked(marks)
    except (RuntimeError, IndexError):  # the arguments are invalid, or the operator takes no integers
        return None


def gives_indexes(call: MarkedCall) -> bool:
    """Whether the made-up integers among a call's results are indexes, such as predicted classes."""
    if call.name in _FIND_INDEXES:
        return all(tensor.is_floating_point() for tensor, _ in call.marked)
    keeps_values = call.name in _COPIES or (call.name in _MOVES and not _marks_of_selectors(call))
    return keeps_values and all(call.holds_indexes(tensor) for tensor, _ in call.marked)


def marks_after_attention(attend: Callable[..., Tensor], heads: list[Tensor], marks: list[Tensor]) -> Tensor:
    """Return the marks of attention's output, given a query, a key and a value with the marks of each.

    ``attend`` applies the call's mask to three such tensors. With equal scores for all keys, its output is positive
    wherever that mask lets a query see a made-up key or value.
    """
    query, key, value = heads
    query_marks, key_marks, value_marks = marks
    is_made_up = (key_marks.amax(-1, keepdim=True) != KNOWN) | (value_marks != KNOWN)
    seen = attend(torch.zeros_like(query), torch.zeros_like(key), torch.zeros_like(value).copy_(is_made_up))
    return torch.maximum(_without_masked(merged_along(query_marks, [-1])), mixed_where(seen != 0))


@cache
def _rule_for(func: Any, name: str) -> Rule | None:
    if func.namespace != "aten":
        return None
    if name in _RULES:
        return _RULES[name]
    _, _, overload = func.__name__.partition(".")
    out_of_place = getattr(getattr(torch.ops.aten, name, None), overload, func)  # an in-place variant may lack the tag
    tags = {*func.tags, *out_of_place.tags}
    return _pointwise if torch.Tag.pointwise in tags and torch.Tag.nondeterministic_seeded not in tags else None


def _without_masked(marks: Tensor) -> Tensor:
    is_masked = marks == MASKED
    return marks.masked_fill(is_masked, MIXED) if is_masked.any() else marks


def _where_masked_wins(call: MarkedCall, marks: Tensor) -> Tensor:
    """Decide the `MASKED` results of a monotone operator. They are known if both ends of the range give the same."""
    is_masked = marks == MASKED
    if not is_masked.any():
        return marks

    def scaled(factor: float, _name: str, value: Any) -> Any:
        own_marks = call.marks(value)
        return value if own_marks is None else torch.where(own_marks == MASKED, value * factor, value)

    halved, doubled = (tensors_among(call.run(partial(scaled, factor))) for factor in (0.5, 2))
    # The order among masked candidates is the same in both runs, so only their values show that it is made up.
    differs = torch.stack([first != second for first, second in zip(halved, doubled, strict=True)]).any(0)
    return torch.where(is_masked, mixed_where(differs), marks)


def _pointwise(call: MarkedCall) -> Tensor:
    return merged([marks for _, marks in call.marked])


def _copy(call: MarkedCall) -> Tensor:
    """A cast to integers may overflow, after which a masked value is no longer huge."""
    dtype = call.inputs.get("dtype")
    marks = _pointwise(call)
    return marks if dtype is None or dtype.is_floating_point else _without_masked(marks)


def _known_where(call: MarkedCall, operand: Any, test: Callable[[Tensor], Tensor]) -> Tensor:
    """Return where an operand, which may be a number, is known and passes a test."""
    passes = test(torch.as_tensor(operand, device="cpu"))
    marks = call.marks(operand)
    return passes if marks is None else passes & (marks == KNOWN)


def _decided_by(names: tuple[str, ...], test: Callable[[Tensor], Tensor], call: MarkedCall) -> Tensor:
    """A known operand that passes the test decides the result alone, as a factor of zero does."""
    marks = _pointwise(call)
    for name in names:
        operand = call.inputs[name]
        if any(tensor is not operand for tensor, _ in call.marked):
            marks = marks * ~_known_where(call, operand, test)
    return marks


def _is_zero(values: Tensor) -> Tensor:
    return values == 0


def _is_true(values: Tensor) -> Tensor:
    """For integers, a bitwise operator also depends on the other bits."""
    return values if values.dtype == torch.bool else torch.zeros_like(values, dtype=torch.bool)


def _equality(call: MarkedCall) -> Tensor:
    """No predicted class equals the negative label of an ignored position."""
    if all(call.holds_indexes(tensor) for tensor, _ in call.marked):
        return _decided_by(("self", "other"), lambda labels: labels < 0, call)
    return _pointwise(call)


def _sum_of_two(call: MarkedCall) -> Tensor:
    """A sum is `MASKED` where it dwarfs the made-up values, and is known where rounding leaves nothing of them."""
    marks = _pointwise(call)
    are_floats = all(tensor.is_floating_point() for tensor, _ in call.marked)
    if not are_floats or not any(_has_huge(call.inputs[name]) for name in ("self", "other")):
        return _without_masked(marks)
    sizes = call.run(lambda _name, value: value).abs()
    is_masked = sizes >= _HUGE
    largest_made_up = 1.0
    for tensor, own_marks in call.marked:
        own_sizes = tensor.abs() * max(1, abs(call.inputs["alpha"]))
        largest_made_up = max(largest_made_up, float(own_sizes.masked_fill(own_marks <= MASKED, 0).amax()))
        is_masked &= (own_marks != MASKED) | (sizes >= own_sizes)  # or else the sum takes an earlier mask away
    is_masked &= (sizes >= _DWARFING * largest_made_up) & (marks != KNOWN)
    is_absorbed = (sizes * torch.finfo(sizes.dtype).eps >= _HUGE * largest_made_up) & (marks != MASKED)
    return torch.where(is_masked, uniform(MASKED) * ~is_absorbed, _without_masked(marks))


def _has_huge(operand: Any) -> bool:
    values = torch.as_tensor(operand, device="cpu")
    return bool(values.amax() >= _HUGE) or bool(values.amin() <= -_HUGE)


def _move(call: MarkedCall) -> Tensor | None:
    """The operator moves the marks as it moves the values."""
    if call.inputs.get("accumulate") or call.inputs.get("reduce"):
        return _accumulation(call)
    of_selectors = _marks_of_selectors(call)
    if of_selectors and call.name not in _SELECT_ENTRY_BY_ENTRY:
        return None

    def marks_for(name: str, value: Any) -> Any:
        if name in _SELECTORS:
            return value
        if isinstance(value, Tensor):
            return call.marks_or_known(value)
        return KNOWN if name == "value" else value

    moved: Tensor = call.run(marks_for)
    return merged([moved, *map(_without_masked, of_selectors)])


def _accumulation(call: MarkedCall) -> Tensor | None:
    """The operator counts the made-up values that it combines in each entry."""
    if _marks_of_selectors(call):
        return None

    def counts_for(name: str, value: Any) -> Any:
        if isinstance(value, Tensor) and name not in _SELECTORS:
            return call.marks_or_known(value).float()
        of_options = {"alpha": 1, "value": 0, "include_self": True, "reduce": _ADDING.get(call.name)}
        return of_options.get(name, value)

    return mixed_where(call.run(counts_for) > 0)


def _marks_of_selectors(call: MarkedCall) -> list[Tensor]:
    selectors = tensors_among([value for name, value in call.inputs.items() if name in _SELECTORS])
    return [marks for selector in selectors if (marks := call.marks(selector)) is not None]


def _packing(call: MarkedCall) -> Marks | None:
    """The second result holds the batch sizes of a packed sequence, which follow from the lengths."""
    if (marks := call.marks_of_first()) is None:
        return None
    packed, _ = call.func(marks, call.inputs["lengths"], call.inputs["batch_first"])
    return packed, uniform(KNOWN)


def _lookup(call: MarkedCall) -> Tensor | None:
    """Made-up ids, such as predicted classes, get made-up rows of a known table."""
    if call.name == "embedding":
        table, ids = call.inputs["weight"], call.inputs["indices"]
    else:
        table, (ids, *other_indexes) = call.inputs["self"], call.inputs["indices"]
        if other_indexes or call.marks(ids) is None or ids.dtype not in (torch.int32, torch.int64):
            return _move(call)
    marks = call.marks(ids)
    if marks is None:
        return call.marks_or_known(table)[ids]
    return with_dims(marks, marks.dim() + table.dim() - 1) if len(call.marked) == 1 else None


def _reduction(call: MarkedCall) -> Tensor | None:
    """Each result depends on all entries along ``dim``. An operator without ``keepdim``, such as a sort, keeps it."""
    if (marks := call.marks_of_first()) is None:
        return _pointwise(call) if "other" in call.inputs else None  # as for the maximum of two tensors
    if "other" in call.inputs or not marks.dim():
        return marks
    given = call.inputs.get("dim")
    dims = [given] if isinstance(given, int) else list(given or range(marks.dim()))
    reduced = merged_along(marks, dims)
    keeps_dims = call.inputs.get("keepdim", given is not None and call.name != "count_nonzero")
    return reduced if keeps_dims else reduced.squeeze(dims)


def _scan(call: MarkedCall) -> Tensor:
    marks, dim = _pointwise(call), call.inputs["dim"]
    return merged_along(marks, [dim]) * (marks.cummax(dim).values != KNOWN)


def _layer_norm(call: MarkedCall) -> Tensor | None:
    marks = call.marks_of_first()
    dims = list(range(-len(call.inputs["normalized_shape"]), 0))
    return None if marks is None else merged_along(marks, dims)


def _batch_norm(call: MarkedCall) -> Marks | None:
    """With stored statistics, each entry is scaled by itself."""
    marks = call.marks_of_first()
    return None if marks is None or call.inputs.get("training") else (marks, uniform(KNOWN), uniform(KNOWN))


def _gate(call: MarkedCall) -> Tensor:
    return merged(_pointwise(call).chunk(2, call.inputs["dim"]))


def _product(call: MarkedCall) -> Tensor:
    """The last two tensors are the factors, and one before them is added."""
    *addends, left, right = tensors_among(list(call.inputs.values()))
    parts = [marks for addend in addends if (marks := call.marks(addend)) is not None]
    left_marks, right_marks = call.marks(left), call.marks(right)
    is_vector = right.dim() == 1
    if is_vector:
        right = right[:, None]
        right_marks = None if right_marks is None else right_marks[:, None]
    of_factors = []
    if left_marks is not None:
        of_factors.append(_through_factor(left_marks, right, right_marks))
    if right_marks is not None:
        transposed_marks = None if left_marks is None else torch.atleast_2d(left_marks).mT
        of_factors.append(_through_factor(right_marks.mT, torch.atleast_2d(left).mT, transposed_marks).mT)
    for marks in of_factors:
        parts.append(marks.reshape(-1 if left.dim() > 1 else ()) if is_vector else marks)
    return merged(parts)


def _through_factor(marks: Tensor, right: Tensor, right_marks: Tensor | None) -> Tensor:
    """Return the marks that a left factor gives a product. Known zeros in the right factor leave its entries out."""
    of_rows = merged_along(marks, [-1])
    has_whole_rows = torch.equal(of_rows, marks.amin(-1, keepdim=True))
    if has_whole_rows:  # as in a linear layer, whose weight then needs no look
        return of_rows
    may_count = right != 0 if right_marks is None else (right != 0) | (right_marks != KNOWN)
    return of_rows * ((marks != KNOWN).float() @ may_count.float() > 0)


def _distances(call: MarkedCall) -> Tensor:
    rows, columns = (merged_along(call.marks_or_known(call.inputs[name]), [-1]) for name in ("x1", "x2"))
    return merged([rows, columns.mT])


def _convolution(call: MarkedCall) -> Tensor | None:
    """All channels count as one, so a window of ones over that channel counts the made-up values."""
    if (marks := call.marks_of_first()) is None:
        return None
    of_positions = merged_along(marks, [1])
    window = torch.ones(1, 1, *call.inputs["weight"].shape[2:], dtype=torch.float32, device="cpu")
    replacements = {"input": of_positions.float(), "weight": window, "bias": None, "groups": 1}
    is_made_up = call.run(replacements.get) > 0
    is_token_wise = window.numel() == 1 and not any(call.inputs["padding"]) and is_made_up.shape == of_positions.shape
    return of_positions if is_token_wise else mixed_where(is_made_up)


def _pooling(call: MarkedCall) -> Tensor:
    """Pooling the marks gives a positive number for a window with any made-up value, and a maximum gives the worst."""
    marks = _pointwise(call).float()
    pooled = next(tensors_among(call.run(lambda name, value: marks if name == "self" else value)))
    if call.name in _MAX_POOLING:
        return mixed_where(pooled > MASKED).masked_fill(pooled == MASKED, MASKED)
    return mixed_where(pooled > 0)


def _recurrence(call: MarkedCall) -> Marks | None:
    """One direction of an LSTM's layer takes the positions first, and returns its output and its two last states."""
    if (marks := call.marks_of_first()) is None:
        return None
    is_made_up = marks.amax(-1, keepdim=True) != KNOWN
    is_reversed = call.inputs["reverse"]
    so_far = is_made_up.flip(0).cummax(0).values.flip(0) if is_reversed else is_made_up.cummax(0).values
    of_states = mixed_where(is_made_up.any(0))
    return mixed_where(so_far), of_states, of_states, uniform(KNOWN)


def _attention(call: MarkedCall) -> Marks | None:
    """The second result has the logarithm of each query's sum of weights."""
    names = "query", "key", "value"
    if call.marks(call.inputs["attn_mask"]) is not None or call.inputs["dropout_p"]:
        return None

    def attend(*heads: Tensor) -> Tensor:
        output: Tensor = call.run(dict(zip(names, heads, strict=True)).get)[0]
        return output

    heads = [call.inputs[name] for name in names]
    marks = marks_after_attention(attend, heads, list(map(call.marks_or_known, heads)))
    return marks, marks.amax(-1)


def _entry_loss(call: MarkedCall) -> Tensor:
    return _pointwise(call) if call.inputs["reduction"] == _NO_REDUCTION else uniform(MIXED)


def _class_loss(call: MarkedCall) -> Marks | None:
    """The loss reads the score of each label that is not ignored. The second result counts those labels."""
    if (marks := call.marks_of_first()) is None:
        return None
    labels = call.inputs["target"]
    is_ignored = labels == call.inputs["ignore_index"]
    of_losses = marks.gather(1, labels.masked_fill(is_ignored, 0).unsqueeze(1)).squeeze(1) * ~is_ignored
    is_reduced = call.inputs["reduction"] != _NO_REDUCTION
    return mixed_where(of_losses.amax() != KNOWN) if is_reduced else of_losses, uniform(KNOWN)


def _alignment_loss(call: MarkedCall) -> Tensor | None:
    """CTC takes the positions first, and reads each sample's scores up to its length."""
    if (marks := call.marks_of_first()) is None:
        return None
    lengths = torch.as_tensor(call.inputs["input_lengths"], device="cpu")
    is_read = torch.arange(len(marks), device="cpu")[:, None] < lengths
    return None if (marks.amax(-1) * is_read).any() else uniform(KNOWN)


_COPIES = frozenset({"clone", "_to_copy"})
_SELECT_ENTRY_BY_ENTRY = frozenset({"where", "masked_fill", "gather"})
"""Each entry of their selector decides one entry of the result, so the selector may be made up."""
_MOVES = _SELECT_ENTRY_BY_ENTRY | {
    *("cat", "stack", "flip", "roll", "repeat", "tril", "triu", "copy", "fill", "zero", "index_select"),
    *("masked_select", "masked_scatter", "index_put", "_index_put_impl", "index_copy", "index_fill", "scatter"),
    *("constant_pad_nd", "reflection_pad1d", "replication_pad1d", "slice_scatter", "select_scatter", "diag_embed"),
}
_ADDING = {"scatter": "add", "scatter_reduce": "sum"}
"""The value of ``reduce`` with which each of these operators adds."""
_SUMS_OF_TWO = frozenset({"add", "sub", "rsub"})
_MAX_POOLING = frozenset({"max_pool2d_with_indices", "adaptive_max_pool2d"})
_FIND_INDEXES = frozenset({"argmax", "argmin", "max", "min", "sort", "topk", "kthvalue", "median"})
_MONOTONE_REDUCTIONS = _FIND_INDEXES | {"amax", "amin", "aminmax", "logsumexp"}
_SOFTMAXES = frozenset({"_softmax", "_safe_softmax", "_log_softmax"})
_MONOTONE_SCANS = frozenset({"cummax", "cummin", "logcumsumexp"})
_OTHER_REDUCTIONS = (
    *("sum", "nansum", "mean", "prod", "var", "std", "var_mean", "std_mean", "norm", "linalg_vector_norm"),
    *("any", "all", "count_nonzero", "mode", "nanmedian"),
)
_MONOTONE = {
    *(*_MONOTONE_REDUCTIONS, *_SOFTMAXES, *_MONOTONE_SCANS, *_MAX_POOLING),
    *("exp", "sigmoid", "tanh", "relu", "threshold", "hardtanh", "softplus", "maximum", "minimum"),
    *("clamp", "clamp_min", "clamp_max", "lt", "le", "gt", "ge"),
}
"""If one of these gives the same result at both ends of a `MASKED` value's range, it does so in between."""
_KEEP_MASKS = {*_MOVES, *_COPIES, *_SUMS_OF_TWO, "index", "mul", "div", "neg"}
"""A `MASKED` result of these still lies between half and twice its true value."""
_RULES: dict[str, Rule] = {
    **dict.fromkeys(("hardswish", "_prelu_kernel", "floor_divide", "complex", "polar"), _pointwise),
    **dict.fromkeys(_COPIES, _copy),
    **dict.fromkeys(("mul", "logical_and", "bitwise_and"), partial(_decided_by, ("self", "other"), _is_zero)),
    **dict.fromkeys(("logical_or", "bitwise_or"), partial(_decided_by, ("self", "other"), _is_true)),
    **dict.fromkeys(("eq", "ne"), _equality),
    **dict.fromkeys(_SUMS_OF_TWO, _sum_of_two),
    **dict.fromkeys(_MOVES, _move),
    **dict.fromkeys(("index_add", "scatter_add", "scatter_reduce"), _accumulation),
    **dict.fromkeys(("embedding", "index"), _lookup),
    **dict.fromkeys((*_MONOTONE_REDUCTIONS, *_SOFTMAXES, *_OTHER_REDUCTIONS), _reduction),
    **dict.fromkeys((*_MONOTONE_SCANS, "cumsum", "cumprod"), _scan),
    **dict.fromkeys(("native_batch_norm", "_native_batch_norm_legit_no_training"), _batch_norm),
    **dict.fromkeys(("mm", "bmm", "mv", "dot", "addmm", "baddbmm", "addmv"), _product),
    **dict.fromkeys(("_cdist_forward", "_euclidean_dist"), _distances),
    **dict.fromkeys((*_MAX_POOLING, "avg_pool2d", "_adaptive_avg_pool2d"), _pooling),
    **dict.fromkeys(("mse_loss", "smooth_l1_loss", "huber_loss"), _entry_loss),
    **dict.fromkeys(("binary_cross_entropy", "binary_cross_entropy_with_logits"), _entry_loss),
    **dict.fromkeys(("nll_loss_forward", "nll_loss2d_forward"), _class_loss),
    "div": partial(_decided_by, ("self",), _is_zero),
    "log_sigmoid_forward": _pointwise,
    "glu": _gate,
    "native_layer_norm": _layer_norm,
    "convolution": _convolution,
    "mkldnn_rnn_layer": _recurrence,
    "_pack_padded_sequence": _packing,
    "_scaled_dot_product_flash_attention_for_cpu": _attention,
    "_ctc_loss": _alignment_loss,
}
