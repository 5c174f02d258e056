"""Defines `Split`, the microbatches of a batch, and `SplitRequest`, which chooses them with the cost model."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from wavelet.batch import cost, sharing
from wavelet.batch.arithmetic import Arithmetic
from wavelet.batch.cost import elements_of
from wavelet.batch.padding import FindSides, Side, needed_widths, sample_lengths, trim
from wavelet.batch.rows import Rows, fields_of
from wavelet.decisions.refusal import Code, Refusal
from wavelet.exchange.counts import REPORTED
from wavelet.optimizations.microbatches.check_runs import CheckLimit
from wavelet.optimizations.microbatches.microbatch import Microbatch
from wavelet.optimizations.microbatches.verdict import Evidence, Verdict
from wavelet.optimizations.microbatches.weighting import count

NOT_FASTER = Refusal(Code.NOT_FASTER, "microbatches would not be faster")
TOO_SMALL = Refusal(Code.TOO_SMALL, "the model and the batch are too small to gain from microbatches or from skipping")
"""Unlike `NOT_FASTER`, this refusal also turns off all kernels except those that gain in a small forward."""
_MIN_SAVING = 0.25
"""The fraction of peak memory that microbatches must save if they are no faster, since a whole batch is simpler."""


class _Fastest(NamedTuple):
    """The samples of each microbatch, whether they skip, and whether they are clearly better than a whole batch."""

    groups: list[list[int]]
    skips: bool
    pays: bool


class Split(NamedTuple):
    """The microbatches in which a batch will run. A whole batch is a single microbatch.

    Args:
        microbatches: The microbatches, in the order of their forwards.
        reason: The explanation that ``engine.schedule`` shows.
        refusal: The reason why the batch stays whole and unchanged, or None if it is split or trimmed.
        shares: Each microbatch's weight in the batch's loss. They are only estimates if ``weighting`` is set.
        weighting: `REPORTED` if the true shares follow from the count that each forward reports, and `DIVISOR` if they
            follow from the divisor in each loss's graph. It is empty if the shares are known before the forwards.
        verdict: The result of the check that allows this split; None for a whole batch or a split that the user forced.
        counts_targets: Whether a cross-entropy reports its number of targets, rather than only whether it has any.
        needs_skipping: False if the microbatches should run without skipping, since that is as fast in less memory.
        overlapped_bytes: The gradient bytes that the ranks can send during the batch's last backward.
        keeps_padding: Whether the microbatches are untrimmed, although the verdict would allow trimming.
    """

    microbatches: list[Microbatch]
    reason: str
    refusal: Refusal | None = None
    shares: Sequence[float] = (1.0,)
    weighting: str = ""
    verdict: Verdict | None = None
    counts_targets: bool = True
    needs_skipping: bool = True
    overlapped_bytes: int = 0
    keeps_padding: bool = False

    @classmethod
    def whole(cls, batch: Any, refusal: Refusal) -> Split:
        """Return a split that leaves the batch whole, because of ``refusal``."""
        return cls([Microbatch(batch, [], {})], refusal.text, refusal)

    @classmethod
    def unchecked(cls, rows: Rows, groups: Sequence[list[int]], reason: str, *, counts_targets: bool = True) -> Split:
        """Split without a check, taking the loss for a mean over what it reports, or else over samples."""
        microbatches = [Microbatch(rows.select(group), group, {}) for group in groups]
        shares = [len(group) / rows.size for group in groups]
        return cls(microbatches, reason, shares=shares, weighting=REPORTED, counts_targets=counts_targets)

    @property
    def is_whole(self) -> bool:
        """Whether the one microbatch is the user's batch itself."""
        return self.refusal is not None

    @property
    def is_forced(self) -> bool:
        """Whether no check has allowed the microbatches, so that their gradient may differ from the whole batch's."""
        return not self.is_whole and self.verdict is None

    @property
    def sides(self) -> Sequence[Side]:
        """The padding that is removed from the microbatches."""
        return () if self.verdict is None or self.keeps_padding else self.verdict.evidence.sides

    @property
    def is_trimmed(self) -> bool:
        """Whether any padding is removed from the microbatches."""
        return bool(self.sides)

    def kept(self) -> float:
        """Return the share of the batch's tokens that trimming has left, of those that the model computes on."""
        kept = kept_share(self.microbatches, self.sides)
        trimmed_work = 1.0 if self.verdict is None else self.verdict.evidence.trimmed_work
        return kept + (1 - trimmed_work) * (1 - kept)

    def elements(self) -> int:
        """Return the number of elements in all microbatches."""
        return sum(elements_of(microbatch.batch) for microbatch in self.microbatches)

    def has_dominant_sample(self) -> bool:
        """Whether one sample has so much of the work that no grouping can give two waves similar shares."""
        single_samples = (microbatch.batch for microbatch in self.microbatches if len(microbatch.rows) == 1)
        return any(elements_of(sample) > cost.DOMINANT_SHARE * self.elements() for sample in single_samples)

    def is_whole_because(self, *codes: Code) -> bool:
        """Whether the batch stays whole for one of these causes."""
        return self.refusal is not None and self.refusal.code in codes

    def untrimmed(self, rows: Rows) -> Split:
        """Return the same microbatches of a batch with all of their padding."""
        microbatches = [
            microbatch._replace(batch=rows.select(microbatch.rows), cuts=((0, 0),) * len(microbatch.cuts))
            for microbatch in self.microbatches
        ]
        return self._replace(microbatches=microbatches, keeps_padding=True)

    def with_note(self, note: str) -> Split:
        """Return the same split with a further clause in its reason."""
        return self._replace(reason=f"{self.reason}; {note}")


class SkippingCost(NamedTuple):
    """The relative costs of a batch's tokens when skipping is on.

    Args:
        per_token: The time of a real token, relative to that without skipping.
        per_skipped: The time of a skipped token, relative to that of a real one.
        gains_from_trimming: False if the tokens stay packed through attention, so that trimming saves only memory.
        prefixes: The batch's tokens, if its samples have common prefixes that skipping computes once.
    """

    per_token: float
    per_skipped: float
    gains_from_trimming: bool
    prefixes: sharing.Prefixes | None


@dataclass(frozen=True)
class SplitRequest:
    """How a batch should be split, if the check allows it.

    The methods take the batch as ``rows``, and as ``evidence`` what the gradient checks have found, such as the cost of
    a forward and the padding that may be trimmed.

    Args:
        count: The number of microbatches that the user asked for; None to choose.
        min_count: The minimum number of microbatches that a budget requires, even if they are slower.
        trim: Whether padding may be trimmed.
        threads: The number of threads per wave.
        overlaps: Whether the device has room for two waves.
        padding_ids, sides_of: The token ids that may mean padding, and the function that finds a batch's padding.
        limit: The memory that a check may use under a budget, or None.
        needs_microbatches: Whether the budget requires microbatches even if they are slower.
        fixed: The sample indices of each microbatch, if a budget has chosen them.
        can_repeat: Whether a batch can still be repeated after its last backward, which other ranks may see.
        skipping: The costs with skipping, or None if the batch cannot skip.
        skipping_has_failed: Whether skipping is off for a reason other than a lack of tokens to skip.
        is_on_gpu: Whether the model is on a GPU, which gets no more microbatches than are asked for, so that its
            kernels stay large.
        batch_number: The number of the batch, for warnings.
        resting_bytes: The memory that training takes beside the activations.
        needs_weighting: Whether even a whole batch needs the check, to learn what its loss is a mean over.
        num_overlapping: How many batches may share the two waves if they stay whole.
        is_audited: Whether an audit in 32 bits follows a check, and is expected to take the whole batch.
        arithmetic: How a CPU computes the products; None on a GPU.
    """

    count: int | None
    min_count: int
    trim: bool
    threads: int
    overlaps: bool
    padding_ids: Sequence[int]
    sides_of: FindSides
    limit: CheckLimit | None = None
    needs_microbatches: bool = False
    fixed: list[list[int]] | None = None
    can_repeat: bool = True
    skipping: SkippingCost | None = None
    skipping_has_failed: bool = False
    is_on_gpu: bool = False
    batch_number: int = 0
    resting_bytes: int = 0
    needs_weighting: bool = False
    num_overlapping: int = 1
    is_audited: bool = False
    arithmetic: Arithmetic | None = None

    def objection(self, rows: Rows, evidence: Evidence, *, was_split: bool) -> Refusal | None:
        """Return why the batch is not worth splitting, or None. With ``was_split``, a large batch is always split."""
        if self.count or self.min_count > 1 or evidence.cost is None:
            return None
        # A budget needs microbatches however fast their products are.
        measured = evidence.cost.computed_in(None if self.needs_microbatches else self.arithmetic)
        elements = elements_of(rows.batch)
        # A budget needs microbatches however many threads would wait for them.
        threads = 1 if self.is_on_gpu or self.needs_microbatches else self.threads
        is_large = cost.is_large(elements * measured.per_element, threads)
        if not is_large or measured.max_microbatches(elements, threads) <= 1:
            is_unbounded_on_cpu = not self.is_on_gpu and not self.needs_microbatches
            may_skip = is_unbounded_on_cpu and (self.skipping is not None or self.skipping_has_failed)
            skipping_pays = may_skip and measured.pays_to_skip(elements, cost.LEAST_COMPUTED, threads)
            return NOT_FASTER if skipping_pays else TOO_SMALL
        is_wanted = self.needs_microbatches or not cost.MIN_WORK  # `wavelet.testing.as_large_model` zeroes MIN_WORK
        if is_wanted or was_split:
            return None
        evidence = replace(evidence, sides=self.sides_of(rows.batch) if self.trim else ())
        lengths = sample_lengths(rows, evidence.sides).numpy()
        return None if self._fastest_groups(rows, evidence, lengths, evidence.min_rows).pays else NOT_FASTER

    def needs_check(self, objection: Refusal | None) -> bool:
        """Whether a batch with this objection needs the gradient check, which also learns the weighting."""
        return objection is None or (self.needs_weighting and objection.code is Code.NOT_FASTER)

    def groups(self, rows: Rows, evidence: Evidence) -> tuple[list[list[int]], bool]:
        """Return the samples of each microbatch, and whether skipping is worth its cost in them."""
        if self.fixed:
            return self.fixed, True
        return self._free_groups(rows, evidence)

    def checked_groups(self, rows: Rows, evidence: Evidence, is_repeat: bool) -> list[list[int]]:
        """Return the microbatches for a check, which needs at least two. For a repeat, two are enough."""
        if not is_repeat:  # samples with a common prefix may be coupled, which shows only if they are apart
            unshared = self.skipping and self.skipping._replace(prefixes=None)
            groups, _ = replace(self, skipping=unshared)._free_groups(rows, evidence)
            if len(groups) > 1:
                return groups
        groups, _ = replace(self, count=2)._free_groups(rows, evidence)
        return groups

    def _free_groups(self, rows: Rows, evidence: Evidence) -> tuple[list[list[int]], bool]:
        lengths = sample_lengths(rows, evidence.sides).numpy()
        wanted = self.count or self.min_count
        # For a single sample, a count of the samples cannot be told from a count of zero that is clamped to one.
        needs_pairs = evidence.form is not None and evidence.form.counts_samples and rows.size >= 2 * wanted
        min_rows = 2 if needs_pairs else evidence.min_rows
        if self.count or self.is_on_gpu or evidence.cost is None:
            return cost.group(lengths, wanted, min_rows), True
        groups, skips, _ = self._fastest_groups(rows, evidence, lengths, min_rows)
        if len(groups) < self.min_count:
            groups = cost.group(lengths, self.min_count, min_rows)
        return groups, skips

    def _fastest_groups(self, rows: Rows, evidence: Evidence, lengths: cost.Lengths, min_rows: int) -> _Fastest:
        """Ask the cost model for the best groups with and without skipping, and take the better."""
        assert evidence.cost is not None
        measured = evidence.cost.computed_in(self.arithmetic, with_kernel=True)
        elements = max(1, elements_of(rows.batch))
        fields = fields_of(rows.batch)
        padded_width = max(1, sum(side.width(fields) or 0 for side in evidence.sides))
        elements_per_token = elements / rows.size / padded_width

        is_large = self.min_count > 1 or cost.is_large(elements * measured.per_element, self.threads)
        overlaps = self.overlaps and not measured.is_serial and is_large
        has_nothing_to_trim = (lengths == lengths[0]).all()
        if overlaps and has_nothing_to_trim and measured.saturates(elements, self.threads):
            max_count = 1
        else:
            max_count = max(2, measured.max_microbatches(lengths.sum() * elements_per_token, self.threads))

        overhead = measured.overhead(self.threads) / elements_per_token
        groups, time = cost.best_groups(lengths, max_count, min_rows, overhead, overlaps=overlaps)
        skips = may_be_faster = True
        padding = 1.0
        if self.skipping is not None:
            per_token, padding, may_be_faster, prefixes = self.skipping
            overhead = measured.overhead(self.threads, skips=True) / elements_per_token
            skipped = cost.best_groups(lengths, max_count, min_rows, overhead, overlaps=overlaps, padding=padding)
            if prefixes is not None and len(prefixes.tokens) == rows.size:  # a sample may have several rows
                skipped = sharing.best_groups(
                    skipped.groups, prefixes, lengths, overhead, overlaps=overlaps, padding=padding
                )
            # Skipping prefers fewer and so larger microbatches, and must pay for that memory with speed.
            doublings = math.log2(len(groups) / len(skipped.groups))
            skips = doublings <= 0 or time > cost.AS_FAST ** max(1, doublings) * per_token * skipped.time
            skips = skips or self._compiles_each_shape(evidence.cost)  # only packed rows are rounded to a few sizes
            groups = skipped.groups if skips else groups
            overlaps = False  # measured against a whole batch that skips, a second wave gains no time

        whole = padding * rows.size * padded_width + (1 - padding) * lengths.sum()
        sizes = cost.sizes_of(lengths, groups, padding)
        batches = self.num_overlapping
        whole_time = cost.time_of(batches * whole, batches, overhead, overlaps=overlaps) / batches
        is_faster = whole_time > cost.AS_FAST * cost.time_of(sum(sizes), len(sizes), overhead, overlaps=overlaps)
        bytes_per_token = measured.saved * elements_per_token
        whole_bytes = self.resting_bytes + measured.cast_bytes + bytes_per_token * whole
        saves_memory = bytes_per_token * (whole - max(sizes)) > _MIN_SAVING * whole_bytes
        return _Fastest(groups, skips, pays=bool((may_be_faster and is_faster) or saves_memory))

    def _compiles_each_shape(self, counted: cost.Cost) -> bool:
        if self.arithmetic is None:
            return False
        return self.arithmetic.as_checked(has_seen_casts=counted.casts_weights).compiles_each_shape()


def make_microbatch(rows: Rows, indexes: list[int], sides: Sequence[Side], padding_ids: Sequence[int]) -> Microbatch:
    """Select some samples, count what they hold, and trim their padding.

    ``indexes`` are the positions of those samples in the batch of ``rows``.
    """
    batch = rows.select(indexes)
    trimmed, cuts = trim(batch, sides, needed_widths(batch, sides)) if sides else (batch, ())
    return Microbatch(trimmed, indexes, count(batch, len(indexes), padding_ids), cuts)


def kept_share(microbatches: Sequence[Microbatch], sides: Sequence[Side]) -> float:
    """Return the share of a batch's tokens, padding included, that are left in its trimmed microbatches."""
    if not sides:
        return 1.0
    num_kept = num_removed = 0
    for microbatch in microbatches:
        fields = fields_of(microbatch.batch)
        num_kept += len(microbatch.rows) * sum(side.width(fields) or 0 for side in sides)
        num_removed += len(microbatch.rows) * sum(left + right for left, right in microbatch.cuts)
    return num_kept / (num_kept + num_removed) if num_kept else 1.0
