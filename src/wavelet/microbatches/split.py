"""Defines `Split`, the microbatches of a batch, and `SplitRequest`, which groups its samples with the cost model."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from wavelet.batch import cost
from wavelet.batch.arithmetic import Arithmetic
from wavelet.batch.cost import Cost, elements_of
from wavelet.batch.padding import Side, sample_lengths
from wavelet.batch.rows import Rows, fields_of
from wavelet.exchange.counts import REPORTED, SAMPLES
from wavelet.microbatches.finding import Finding, make_microbatch
from wavelet.microbatches.microbatch import Microbatch
from wavelet.microbatches.weighting import known_shares


class Split(NamedTuple):
    """The microbatches in which a batch will run. A whole batch is a single microbatch.

    Args:
        microbatches: The microbatches, in the order of their forwards.
        reason: Why the batch stays whole, or is split without a passed check. It is empty if neither needs a reason.
        is_whole: Whether the one microbatch is the user's batch itself.
        shares: Each microbatch's weight in the batch's loss.
        is_reported: Whether the shares are only estimates, and the true ones follow from what each forward reports.
        finding: What the check has found that allows this split; None for a whole batch or a forced split.
        sides: The padding that is removed from the microbatches.
        kept: The share of the batch's tokens, padding included, that trimming has left.
    """

    microbatches: list[Microbatch]
    reason: str = ""
    is_whole: bool = False
    shares: Sequence[float] = (1.0,)
    is_reported: bool = False
    finding: Finding | None = None
    sides: Sequence[Side] = ()
    kept: float = 1.0

    @classmethod
    def whole(cls, batch: Any, reason: str = "") -> Split:
        """Return a split that leaves the batch whole."""
        return cls([Microbatch(batch, [], {})], reason, is_whole=True)

    @classmethod
    def forced(cls, rows: Rows, groups: Sequence[list[int]], reason: str) -> Split:
        """Split without a check, taking the loss for a mean over what it reports, or else over samples."""
        microbatches = [Microbatch(rows.select(group), group, {}) for group in groups]
        return cls(microbatches, reason, shares=[len(group) / rows.size for group in groups], is_reported=True)

    @classmethod
    def checked(cls, rows: Rows, groups: Sequence[list[int]], finding: Finding, request: SplitRequest) -> Split:
        """Return the microbatches with these ``groups`` of samples, which ``finding`` allows."""
        sides = request.trimmed_sides(rows, finding)
        microbatches = [make_microbatch(rows, group, sides, request.padding_ids) for group in groups]
        known = known_shares(microbatches)
        shares = next((known[name] for name in finding.weightings if name in known), known[SAMPLES])
        # A last backward that sends the gradient must run, and a mean over nothing could make it NaN.
        order = sorted(range(len(groups)), key=lambda index: shares[index] > 0)
        return cls(
            [microbatches[index] for index in order],
            shares=[shares[index] for index in order],
            is_reported=finding.weightings[0] == REPORTED,
            finding=finding,
            sides=sides,
            kept=_kept_share(microbatches, sides),
        )

    @property
    def is_forced(self) -> bool:
        """Whether no check has allowed the microbatches, so that their gradient may differ from the whole batch's."""
        return not self.is_whole and self.finding is None

    def has_dominant_sample(self) -> bool:
        """Whether one sample has so much of the work that no grouping can give two waves similar shares."""
        total = sum(elements_of(microbatch.batch) for microbatch in self.microbatches)
        single_samples = (microbatch.batch for microbatch in self.microbatches if len(microbatch.rows) == 1)
        return any(elements_of(sample) > cost.DOMINANT_SHARE * total for sample in single_samples)


def _kept_share(microbatches: Sequence[Microbatch], sides: Sequence[Side]) -> float:
    num_kept = num_removed = 0
    for microbatch in microbatches if sides else ():
        fields = fields_of(microbatch.batch)
        num_kept += len(microbatch.rows) * sum(side.width(fields) or 0 for side in sides)
        num_removed += len(microbatch.rows) * sum(left + right for left, right in microbatch.cuts)
    return num_kept / (num_kept + num_removed) if num_kept else 1.0


@dataclass(frozen=True)
class SplitRequest:
    """How a batch should be split, if the check allows it.

    Args:
        count: The number of microbatches that the user asked for; None to choose.
        min_count: The fewest microbatches to choose. With 1, a batch that is too small to gain stays whole.
        trims: Whether padding may be trimmed.
        skips: Whether the forwards skip their padding, so that it costs little.
        overlaps: Whether the device has room for two waves.
        padding_ids: The token ids that may mean padding.
        arithmetic: How a CPU computes the products; None on a GPU, which gets as few microbatches as possible.
    """

    count: int | None
    min_count: int
    trims: bool
    skips: bool
    overlaps: bool
    padding_ids: Sequence[int]
    arithmetic: Arithmetic | None

    def trimmed_sides(self, rows: Rows, finding: Finding) -> Sequence[Side]:
        """Return the padding to remove. A batch whose tensors differ in width from each other keeps its own."""
        fields = fields_of(rows.batch)
        return finding.sides if self.trims and all(side.width(fields) for side in finding.sides) else ()

    def divide_batch(self, rows: Rows, finding: Finding, padded: Sequence[Side]) -> list[list[int]]:
        """Return the samples of each microbatch. Those of similar length on the ``padded`` sides go together."""
        assert finding.cost is not None
        sides = padded if self.skips else self.trimmed_sides(rows, finding)
        fields = fields_of(rows.batch)
        num_tokens = rows.size * max(1, sum(side.width(fields) or 0 for side in sides))
        # The check has estimated the work for each element of the batch, whereas lengths count tokens.
        work_per_token = finding.cost.per_element * max(1, elements_of(rows.batch)) / num_tokens
        token_cost = finding.cost._replace(per_element=work_per_token)
        return self.divide_lengths(sample_lengths(rows, sides).numpy(), token_cost, finding.min_rows)

    def divide_lengths(self, lengths: cost.Lengths, token_cost: Cost, min_rows: int) -> list[list[int]]:
        """Return the samples of each microbatch, given their ``lengths`` and a forward's cost for each token."""
        if self.count or self.arithmetic is None:
            return cost.group(lengths, self.count or self.min_count, min_rows)
        estimate, threads = token_cost.computed_in(self.arithmetic), cost.wave_threads()
        if not cost.is_large(lengths.sum() * estimate.per_element, threads):
            return cost.group(lengths, self.min_count, min_rows)
        fastest = cost.best_groups(
            lengths,
            max(2, estimate.max_microbatches(int(lengths.sum()), threads)),
            min_rows,
            estimate.overhead(threads, skips=self.skips),
            overlaps=self.overlaps and not estimate.is_serial,
            padding=cost.SKIPPED if self.skips else 1.0,
        )
        min_count = max(2, self.min_count)  # whoever asks for microbatches wants the memory that they save
        return fastest if len(fastest) >= min_count else cost.group(lengths, min_count, min_rows)
