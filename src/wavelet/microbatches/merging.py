"""Merges the outputs of microbatches so that they look like those of the whole batch.

How an output merges is not guessed. The check tries every merge rule on each leaf of each output, and keeps the rules
that give the whole batch's value. A later batch is merged by the first of them that applies. A rule is one of these
strings, which checkpoints store:

- ``"same"``: all microbatches have the same value.
- ``"sum"``: the values are added.
- The name of a weighting: the values are averaged with the microbatches' shares under it.
- ``"list"``: lists with an entry for each sample are joined, in the order of the batch.
- ``"rows"``: tensors with a row for each sample are joined likewise. A word follows for each further dimension: the
  index of the `Side` whose trimmed padding is put back there, or ``-``. The padding is zero, unless the rule ends in
  ``=`` and another value.

For example, ``"rows 0 -"`` merges logits of shapes (2, 9, 50) and (2, 5, 50), from a batch of width 9, into (4, 9, 50).
The labels beside them merge by ``"rows 0=-100.0"``.

Throughout this file, ``parts`` has a `Result` for each microbatch, with its outputs, the indexes of its samples and the
columns that were trimmed from it.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, islice, product
from typing import Any

import torch
from torch import Tensor

from wavelet.batch.rows import CannotSplit
from wavelet.devices.host import rows_of, send
from wavelet.microbatches.microbatch import Microbatch, Result
from wavelet.microbatches.weighting import all_shares
from wavelet.model.outputs import is_close_leaf, leaves_of, with_leaves

MergeRules = dict[str, list[list[str]]]
"""For each output and each leaf inside it, the merge rules that have matched at every check."""

_Shares = Mapping[str, list[float]]
"""For each weighting, the share of each microbatch."""

_SAME = "same"
_SUM = "sum"
_LIST = "list"
_ROWS = "rows"
_UNTRIMMED = "-"

_AGREEMENT = 2e-4
"""The relative difference up to which two rules give the same result. Less would repeat the check for mere rounding."""


def learn_merge_rules(
    whole: Mapping[str, Any], parts: Sequence[Result], known: MergeRules | None, tolerance: float
) -> MergeRules:
    """Find the rules, among those ``known``, by which the outputs of ``parts`` give those of the ``whole`` batch.

    Raises:
        CannotSplit: No rule reproduces one of the outputs.
    """
    rules: MergeRules = {}
    shares = all_shares(parts)
    microbatches = [part.microbatch for part in parts]
    num_samples = sum(len(microbatch.rows) for microbatch in microbatches)
    for name, output in whole.items():
        whole_leaves = leaves_of(output, num_samples)
        values_by_leaf = _values_by_leaf(name, parts)
        candidates_by_leaf = known.get(name) if known else None
        if not candidates_by_leaf:
            candidates_by_leaf = [list(_candidate_rules(leaf, shares, microbatches)) for leaf in whole_leaves]

        rules[name] = [
            _matching_rules(candidates, leaf, values, microbatches, shares, tolerance)
            for leaf, values, candidates in zip(whole_leaves, values_by_leaf, candidates_by_leaf, strict=False)
        ]
        has_same_structure = len(whole_leaves) == len(values_by_leaf) == len(candidates_by_leaf)
        if not has_same_structure or not all(rules[name]):
            raise CannotSplit(f"the output {name!r} cannot be put together from microbatches")
    return rules


def merge_outputs(parts: Sequence[Result], rules: MergeRules) -> dict[str, Any]:
    """Merge each output by its rules, or as `joined` does if it has none that applies."""
    merged = {}
    for name in dict.fromkeys(name for part in parts for name in part.outputs):
        try:
            merged[name] = _merge_output(name, parts, rules.get(name, ()))
        except CannotSplit:
            owners = [part for part in parts if name in part.outputs]
            merged[name] = joined([part.outputs[name] for part in owners], [part.microbatch.rows for part in owners])
    return merged


def are_ambiguous(parts: Sequence[Result], rules: MergeRules) -> bool:
    """Whether rules that have matched by coincidence, as a sum and a mean of zeros do, now give different results."""
    for name, rules_by_leaf in rules.items():
        if any(len(leaf_rules) > 1 for leaf_rules in rules_by_leaf):
            with suppress(CannotSplit):
                results = _results_by_leaf(name, parts, rules_by_leaf)
                for leaf_rules, (first, *others) in zip(rules_by_leaf, results, strict=True):
                    is_no_longer_same = _SAME in leaf_rules and len(others) + 1 < len(leaf_rules)
                    if is_no_longer_same or not all(is_close_leaf(other, first, _AGREEMENT) for other in others):
                        return True
    return False


def _merge_output(name: str, parts: Sequence[Result], rules_by_leaf: Sequence[list[str]]) -> Any:
    leaves = [next(results) for results in _results_by_leaf(name, parts, rules_by_leaf)]
    return with_leaves(parts[0].outputs[name], len(parts[0].microbatch.rows), iter(leaves))


def _results_by_leaf(name: str, parts: Sequence[Result], rules_by_leaf: Sequence[list[str]]) -> Iterator[Iterator[Any]]:
    """Yield for each leaf of an output what its rules make of it. Raise `CannotSplit` if no rule applies to one."""
    values_by_leaf = _values_by_leaf(name, parts)
    if len(values_by_leaf) != len(rules_by_leaf):
        raise CannotSplit(f"the output {name!r} has changed its structure")
    microbatches, shares = [part.microbatch for part in parts], all_shares(parts)
    for values, rules in zip(values_by_leaf, rules_by_leaf, strict=True):
        results = (merged for _, merged in _apply_rules(rules, values, microbatches, shares))
        if not (first := list(islice(results, 1))):
            raise CannotSplit(f"no rule applies to the output {name!r}")
        yield chain(first, results)


def _values_by_leaf(name: str, parts: Sequence[Result]) -> list[tuple[Any, ...]]:
    """Return, for each leaf of an output, its value in every microbatch."""
    leaves_by_part = [leaves_of(part.outputs.get(name), len(part.microbatch.rows)) for part in parts]
    if len({len(leaves) for leaves in leaves_by_part}) > 1:
        raise CannotSplit(f"the output {name!r} has a different structure in each microbatch")
    return list(zip(*leaves_by_part, strict=True))


def _candidate_rules(leaf: Any, shares: _Shares, microbatches: Sequence[Microbatch]) -> Iterator[str]:
    """Yield every rule that might give a leaf of the whole batch's output, in the order of preference."""
    if isinstance(leaf, Tensor) and leaf.dim():
        num_sides = len(microbatches[0].cuts)
        sides = [_UNTRIMMED, *map(str, range(num_sides))]
        for side_of_each_dimension in product(sides, repeat=leaf.dim() - 1):
            yield " ".join((_ROWS, *side_of_each_dimension))
    yield _LIST
    may_be_mean = isinstance(leaf, float) or (isinstance(leaf, Tensor) and leaf.is_floating_point())
    if may_be_mean:
        yield from (weighting for weighting in shares if weighting != _SUM)
    yield from (_SUM, _SAME)


def _matching_rules(
    candidates: Sequence[str],
    whole: Any,
    values: Sequence[Any],
    microbatches: Sequence[Microbatch],
    shares: _Shares,
    tolerance: float,
) -> list[str]:
    """Return the candidates that merge the microbatches' ``values`` of one leaf into the ``whole`` batch's."""
    return [
        _with_learned_fill(rule, whole, values, microbatches)
        for rule, merged in _apply_rules(candidates, values, microbatches, shares)
        if is_close_leaf(merged, _fill_trimmed(rule, whole, values, microbatches), tolerance)
    ]


def _apply_rules(
    rules: Sequence[str], values: Sequence[Any], microbatches: Sequence[Microbatch], shares: _Shares
) -> Iterator[tuple[str, Any]]:
    """Yield the rules that can be applied to the values, each with its result."""
    for rule in rules:
        # The values are the user's and can be anything. A rule that raises on them does not apply.
        with suppress(RuntimeError, TypeError, ValueError, KeyError, IndexError, AttributeError):
            if rule == _SAME:
                if all(is_close_leaf(value, values[0], 0.0) for value in values):
                    yield rule, values[0]
            elif rule == _LIST:
                if isinstance(values[0], (list, tuple)):
                    yield rule, joined(values, [microbatch.rows for microbatch in microbatches])
            elif rule.startswith(_ROWS):
                yield rule, _merge_rows(rule, values, microbatches)
            elif len({getattr(value, "shape", ()) for value in values}) == 1:  # or else adding would broadcast
                yield rule, _add_up(rule, values, shares)


def _add_up(rule: str, values: Sequence[Any], shares: _Shares) -> Any:
    """Return the sum of the values, or their mean under the weighting that ``rule`` names."""
    if rule == _SUM:
        return sum(values)
    # A microbatch without a share is left out, since its mean of nothing may be NaN.
    return sum(value * share for value, share in zip(values, shares[rule], strict=True) if share)


def _without_fill(rule: str) -> str:
    return rule.partition("=")[0]


def _fill_of(rule: str) -> float:
    """Return the value that a rule for rows puts where padding was trimmed."""
    return float(rule.partition("=")[2] or 0)


def _cuts_under(rule: str, microbatch: Microbatch) -> list[tuple[int, int]]:
    """Return what a microbatch lacks on the left and right of each dimension after the first, by a rule for rows."""
    sides = _without_fill(rule).split()[1:]
    return [(0, 0) if side == _UNTRIMMED else microbatch.cuts[int(side)] for side in sides]


def _merge_rows(rule: str, values: Sequence[Tensor], microbatches: Sequence[Microbatch]) -> Tensor:
    """Return the rows in their original order, with the rule's fill where padding was trimmed.

    Raises:
        ValueError: The values do not have the shapes that the rule implies.
    """
    cuts_by_microbatch = [_cuts_under(rule, microbatch) for microbatch in microbatches]
    untrimmed_shapes = {
        tuple(size + left + right for size, (left, right) in zip(value.shape[1:], cuts, strict=True))
        for value, cuts in zip(values, cuts_by_microbatch, strict=True)
    }
    (row_shape,) = untrimmed_shapes  # raises unless all microbatches agree
    if any(len(value) != len(microbatch.rows) for value, microbatch in zip(values, microbatches, strict=True)):
        raise ValueError("the value has no entry per sample")

    num_samples = sum(map(len, values))
    whole = values[0].new_full((num_samples, *row_shape), _fill_of(rule))
    if all(map(_is_only_channels_last, values)):
        channels, height, width = row_shape  # the whole batch's images would be channels-last too
        whole = whole.view(num_samples, height, width, channels).permute(0, 3, 1, 2)
    for value, microbatch, cuts in zip(values, microbatches, cuts_by_microbatch, strict=True):
        rows = send(torch.tensor(microbatch.rows, device="cpu"), whole.device)
        kept = [slice(left, size - right) for size, (left, right) in zip(row_shape, cuts, strict=True)]
        index: Any = (rows, *kept)
        whole[index] = value
    return whole


def _is_only_channels_last(tensor: Tensor) -> bool:
    """Whether a tensor is channels-last and not also contiguous, as images of one channel or one pixel are."""
    return tensor.is_contiguous(memory_format=torch.channels_last) and not tensor.is_contiguous()


def _fill_trimmed(rule: str, whole: Any, values: Sequence[Any], microbatches: Sequence[Microbatch]) -> Any:
    """Return the whole batch's value with the rule's fill at trimmed padding, where microbatches compute nothing."""
    trimmed = _trimmed_mask(rule, whole, values, microbatches)
    if trimmed is None:
        return whole
    return whole.masked_fill(trimmed, _fill_of(rule))


def _with_learned_fill(rule: str, whole: Any, values: Sequence[Any], microbatches: Sequence[Microbatch]) -> str:
    """Add to a rule the value that an output has at all of its trimmed padding, as labels and masks do."""
    trimmed = _trimmed_mask(rule, whole, values, microbatches)
    if trimmed is None or whole.is_complex() or not trimmed.any():
        return rule
    fill = whole.flatten()[trimmed.flatten().view(torch.uint8).argmax()]  # at the first trimmed position
    if fill != 0 and bool(((whole == fill) | ~trimmed).all()):
        return f"{_without_fill(rule)}={float(fill)}"
    return _without_fill(rule)


def _trimmed_mask(rule: str, whole: Any, values: Sequence[Any], microbatches: Sequence[Microbatch]) -> Tensor | None:
    """Return which entries of ``whole`` no microbatch has; None unless the rule is for rows and gives its shape."""
    if not rule.startswith(_ROWS):
        return None
    kept = [torch.ones_like(value, dtype=torch.bool) for value in values]
    trimmed = ~_merge_rows(_without_fill(rule), kept, microbatches)
    return trimmed if trimmed.shape == whole.shape else None


def joined(values: Sequence[Any], numbers: Sequence[Sequence[int]]) -> Any:
    """Join the outputs of the parts of a batch, without any rules from a check.

    Tensors and lists with an entry for each sample are put in the order of the batch. None, and a string that all parts
    share, are returned once. Anything else keeps one value for each part, since only the user can choose between their
    mean and their sum: stacked if they are tensors of one shape, and otherwise in a list.

    Args:
        values: The output of each part.
        numbers: The indexes of each part's samples; empty if the outputs have no entry for each sample.
    """
    if len(values) == 1:
        return values[0]
    sample_counts = list(map(len, numbers))
    leaves_by_part = [leaves_of(value, count) for value, count in zip(values, sample_counts, strict=True)]
    if len({len(leaves) for leaves in leaves_by_part}) > 1:
        return list(values)
    sample_indexes = list(chain(*numbers))
    order = sorted(range(len(sample_indexes)), key=sample_indexes.__getitem__)
    joined_leaves = (_join_leaf(leaves, sample_counts, order) for leaves in zip(*leaves_by_part, strict=True))
    return with_leaves(values[0], sample_counts[0], joined_leaves)


def _join_leaf(values: Sequence[Any], sample_counts: Sequence[int], order: list[int]) -> Any:
    """Join the parts' values of one leaf. ``order`` takes their concatenated samples to the order of the batch."""
    first = values[0]
    if isinstance(first, Tensor):
        return _join_tensors(values, sample_counts, order)
    if isinstance(first, (list, tuple)):
        items = list(chain(*values))
        return type(first)(items[index] for index in order)
    if first is None:
        return None
    if isinstance(first, str) and values.count(first) == len(values):
        return first
    return list(values)


def _join_tensors(tensors: Sequence[Tensor], sample_counts: Sequence[int], order: list[int]) -> Any:
    """Concatenate tensors that have a row for each sample, stack others of one shape, and list the rest."""
    if len({tensor.shape[1:] for tensor in tensors}) > 1 or len({tensor.dim() for tensor in tensors}) > 1:
        return list(tensors)
    may_have_rows = bool(order) and tensors[0].dim() > 0
    if may_have_rows and all(len(tensor) == count for tensor, count in zip(tensors, sample_counts, strict=True)):
        return rows_of(torch.cat(list(tensors)), order)
    if len({tensor.shape for tensor in tensors}) == 1:
        return torch.stack(list(tensors))
    return list(tensors)
