"""Checks a loss on a few samples of a batch, and keeps how batches of that kind may be split."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Any

from torch import Tensor, nn

from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.batch.cost import Cost, elements_of
from wavelet.batch.padding import Side, find_sides, needed_widths, sample_lengths, trim
from wavelet.batch.rows import CannotSplit, Rows
from wavelet.devices import Device
from wavelet.microbatches.independence import (
    NUM_SAMPLES,
    Comparison,
    Coupled,
    Forward,
    Inconclusive,
    compare,
    results_of,
    samples_to_check,
)
from wavelet.microbatches.merging import MergeRules, are_ambiguous, learn_merge_rules
from wavelet.microbatches.microbatch import Microbatch, Result
from wavelet.microbatches.weighting import count, disagreement, do_agree, empty_counts, num_empty_counts_of_tokens

MAX_CHECKS = 4
"""A check is repeated if its samples have left a question open, such as one about padding. Three more tries suffice."""
NO_PADDING_SEEN = "the checked samples had no padding"


@dataclass
class Finding:
    """What the checks have found about one kind of batch. It is saved with the engine.

    Args:
        refusal: The reason why such batches must stay whole, or an empty string.
        weightings: What the loss may be a mean over, in the order of preference.
        outputs: The rules that merge the loss's other outputs.
        sides: The padding that may be trimmed.
        untrimmed: The reason why no padding may be trimmed, or an empty string.
        min_rows: The fewest samples that a microbatch may have.
        tolerance: The relative difference that is due to rounding.
        cost: The cost of a forward, from the first check that has passed.
        is_open: Whether the next batch should be checked, since no check has been decisive yet.
    """

    refusal: str = ""
    weightings: list[str] = field(default_factory=list)
    outputs: MergeRules = field(default_factory=dict)
    sides: list[Side] = field(default_factory=list)
    untrimmed: str = ""
    min_rows: int = 1
    tolerance: float = 0.0
    cost: Cost | None = None
    is_open: bool = True
    num_checks: int = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the finding as plain values."""
        sides = [tuple(side) for side in self.sides]
        return asdict(replace(self, sides=[], cost=None)) | {"sides": sides, "cost": self.cost and tuple(self.cost)}

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> Finding:
        """Restore what `state_dict` returned."""
        sides = [Side(*side) for side in state["sides"]]
        return replace(cls(**state), sides=sides, cost=state["cost"] and Cost(*state["cost"]))


@dataclass
class LossCheck:
    """The check of one batch.

    Args:
        forward: Calls the loss.
        padding_ids: The token ids that may mean padding.
        trims: Whether to try to trim the padding.
        max_samples: The most samples that may run together.
    """

    forward: Forward
    model: nn.Module
    device: Device
    rows: Rows
    padding_ids: Sequence[int]
    trims: bool = False
    max_samples: int = NUM_SAMPLES

    def run(self, known: Finding) -> Finding:
        """Return what is known after checking. That can only narrow what an earlier check has allowed.

        The check is repeated while it rules out weightings, and those that are left differ for this batch's samples.
        """
        while True:
            found = self._run_once(known)
            is_final = found.refusal or found.num_checks >= MAX_CHECKS or found.weightings == known.weightings
            if is_final or do_agree(self._samples, found.weightings):
                return found
            known = found

    @cached_property
    def _samples(self) -> list[Microbatch]:
        return [self._microbatch(self.rows, [index], ()) for index in range(self.rows.size)]

    def _run_once(self, known: Finding) -> Finding:
        sides = find_sides(self.rows.batch, self.padding_ids) if self.rows.is_aligned else []
        lengths = sample_lengths(self.rows, sides).sum(1)
        indexes = samples_to_check(lengths, self.max_samples, self._most_telling(lengths, known))
        few = self.rows.subset(self._in_telling_order(indexes, known) if known.weightings else indexes)
        whole = self._microbatch(few, list(range(few.size)), ())
        known = replace(known, num_checks=known.num_checks + 1)
        may_trim = self.trims and known.untrimmed in ("", NO_PADDING_SEEN)
        errors: list[CannotSplit] = []
        untrimmed = NO_PADDING_SEEN if may_trim else known.untrimmed
        for trimmed, groups in self._ways(few, sides if may_trim else [], known.min_rows):
            parts = [self._microbatch(few, group, trimmed) for group in groups]
            try:
                found = self._narrowed(known, compare(self.forward, self.model, self.device, whole, parts), trimmed)
            except CannotSplit as error:
                errors.append(error)
                untrimmed = "trimming would change the result" if trimmed else untrimmed
                if not trimmed and isinstance(error, Coupled) and math.isfinite(error.difference):
                    break  # other parts could only hide it
                continue
            return replace(found, untrimmed="" if trimmed else untrimmed)
        if any(isinstance(error, Inconclusive) for error in errors):
            return known if known.weightings else replace(known, refusal=str(errors[-1]))
        return replace(known, refusal=str(errors[-1]), is_open=False)

    def settle_outputs(self, known: Finding, results: Sequence[Result]) -> MergeRules:
        """Narrow merge rules that disagree about a batch's ``results``, as a sum and a mean do once they are not zero.

        The check's few samples might give zero again, so a microbatch that has not runs whole and in halves.
        """
        # Two copies of a result have another sum than mean, unless it is zero.
        telling = next((part for part in results if are_ambiguous([part, part], known.outputs)), results[-1])
        indexes = telling.microbatch.rows
        indexes = indexes if len(indexes) >= 2 * known.min_rows else 2 * indexes
        sides, numbers = known.sides, list(range(len(indexes)))
        widths = needed_widths(self.rows.select(indexes), sides)

        def of_same_width(group: list[int]) -> Microbatch:
            selected = self._microbatch(self.rows, [indexes[number] for number in group], ())
            batch = trim(selected.batch, sides, widths)[0] if sides else selected.batch
            return Microbatch(batch, group, selected.counts, ((0, 0),) * len(sides))

        middle = len(numbers) // 2
        groups = list(map(of_same_width, (numbers, numbers[:middle], numbers[middle:])))
        try:
            whole, *halves = results_of(self.forward, self.model, self.device, groups)
        except Exception:  # the loss may refuse these samples, and the batch's gradient is complete
            return known.outputs
        rules = dict(known.outputs)
        for name in rules.keys() & whole.outputs.keys():
            try:
                rules |= learn_merge_rules({name: whole.outputs[name]}, halves, rules, known.tolerance)
            except CannotSplit as error:
                rules[name] = []
                warn(f"{error}, so it has one value for each. Return sums, and combine them later.", ScheduleWarning)
        return rules

    def _most_telling(self, lengths: Tensor, known: Finding) -> list[int]:
        """Return the sample to run alone, and those that set the weightings apart.

        The first is short, so that it has padding. It must have targets, or the other part would stand for the whole.
        The others have a label that it lacks, or lack one that it has, so that two means with different counts show.
        """
        samples = self._samples
        alone = min(lengths.argsort(stable=True).tolist(), key=lambda index: num_empty_counts_of_tokens(samples[index]))
        chosen = [alone]
        if len(known.weightings) > 1:
            gaps = [disagreement([samples[alone], sample], known.weightings).max() for sample in samples]
            chosen.append(gaps.index(max(gaps)))
        differences = [empty_counts(sample) ^ empty_counts(samples[alone]) for sample in samples]
        while len(chosen) < NUM_SAMPLES - 1:
            differences = [difference - differences[chosen[-1]] for difference in differences]
            if not any(differences):
                break
            chosen.append(differences.index(max(differences, key=len)))
        return chosen

    def _in_telling_order(self, indexes: list[int], known: Finding) -> list[int]:
        """Rotate the samples if their parts happen to have the same shares under all weightings that are left.

        For example, samples with 1, 3, 0 and 0 labels give the first a quarter of the samples and of the labels.
        """
        for start in range(len(indexes)):
            rotated = indexes[start:] + indexes[:start]
            parts = [self._microbatch(self.rows, group, ()) for group in _groupings(rotated, known.min_rows)[0]]
            if not do_agree(parts, known.weightings):
                return rotated
        return indexes

    def _ways(self, few: Rows, sides: list[Side], min_rows: int) -> Iterator[tuple[list[Side], list[list[int]]]]:
        """Yield the sides to trim and the samples of each part, with the most useful way first."""
        for groups in _groupings(range(few.size), min_rows):
            if sides and any(map(any, self._microbatch(few, groups[0], sides).cuts)):
                yield sides, groups
            yield [], groups

    def _microbatch(self, few: Rows, indexes: list[int], sides: Sequence[Side]) -> Microbatch:
        return make_microbatch(few, indexes, sides, self.padding_ids)

    def _narrowed(self, known: Finding, comparison: Comparison, sides: list[Side]) -> Finding:
        whole, parts = comparison.whole, comparison.parts
        weightings = [name for name in comparison.weightings if name in known.weightings or not known.weightings]
        if not weightings:
            raise CannotSplit("the loss is no mean over one count, such as that of its samples or its tokens")
        # Rules name the trimmed sides by their index, so they hold only for the same sides.
        earlier_rules = known.outputs if len(sides) == len(known.sides) else None
        outputs = learn_merge_rules(whole.outputs, parts, earlier_rules, comparison.tolerance)
        widths = needed_widths(parts[0].microbatch.batch, sides)  # a convolution may fail on anything narrower
        return replace(
            known,
            refusal="",
            weightings=weightings,
            outputs=outputs,
            sides=[side._replace(min_width=width) for side, width in zip(sides, widths, strict=True)],
            tolerance=comparison.tolerance,
            min_rows=len(parts[0].microbatch.rows),
            cost=known.cost
            or Cost.of(comparison.counts, elements_of(whole.microbatch.batch), is_serial=comparison.is_serial),
            is_open=False,
        )


def _groupings(samples: Sequence[int], min_rows: int) -> list[list[list[int]]]:
    """Return the ways to divide the checked samples into two parts, with the most useful first."""
    first, *others = samples
    groupings = [[[first], others[::-1]]]  # in reverse, which breaks up any pairs that the loss relies on
    if len(samples) >= 4:  # many losses fail for a single sample, as after a ``squeeze()``
        groupings = [*groupings[min_rows - 1 :], [[others[-1], first], others[:-1]]]
    return groupings


def make_microbatch(rows: Rows, indexes: list[int], sides: Sequence[Side], padding_ids: Sequence[int]) -> Microbatch:
    """Select the samples with these ``indexes``, count what they hold, and trim the padding of ``sides``."""
    batch = rows.select(indexes)
    trimmed, cuts = trim(batch, sides, needed_widths(batch, sides)) if sides else (batch, ())
    return Microbatch(trimmed, indexes, count(batch, len(indexes), padding_ids), cuts)
