"""Deciding for each batch whether and how it is split, and when the gradient check must run."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch import nn

from wavelet.devices import Device
from wavelet.exchange.counts import REPORTED
from wavelet.memory.available import is_allocation_failure
from wavelet.microbatches import cost
from wavelet.microbatches.check import Check, Coupled, Inconclusive, Mismatch, Room, elements_of, make_microbatch
from wavelet.microbatches.microbatch import Microbatch, Unchecked
from wavelet.microbatches.padding import find_sides, sample_lengths
from wavelet.microbatches.rows import Rows, fields_of
from wavelet.microbatches.sandbox import eager, rehearsal
from wavelet.microbatches.verdict import Verdict
from wavelet.microbatches.weighting import SUM, agreed_shares
from wavelet.waves.executor import without_autocast

NOT_FASTER = "microbatches would not be faster"
TOO_SMALL = "the model and the batch are too small to gain from microbatches"


@dataclass
class Split:
    """A batch as it will run.

    Args:
        microbatches: in the order of their forwards.
        reason: for ``engine.schedule``.
        shares: of each in the loss; only an estimate if ``reported``.
        reported: whether the loss itself tells how much each counts.
        verdict: the check that allows this split; None for a whole batch and for a split that the user forced.
        is_whole: whether the one microbatch is the user's batch itself.
        counts_targets: whether a cross-entropy reports its targets, or only whether it has any.
    """

    microbatches: list[Microbatch]
    reason: str
    shares: Sequence[float] = (1.0,)
    reported: bool = False
    verdict: Verdict | None = None
    is_whole: bool = False
    counts_targets: bool = True

    @property
    def is_trimmed(self) -> bool:
        """Whether padding is removed from the microbatches."""
        return self.verdict is not None and bool(self.verdict.sides)

    @classmethod
    def whole(cls, batch: Any, reason: str) -> Split:
        """Leave a batch as it is."""
        return cls([Microbatch(batch, [], {})], reason, is_whole=True)

    @classmethod
    def unchecked(cls, rows: Rows, groups: Sequence[list[int]], reason: str) -> Split:
        """Split without a check, taking the loss for a mean over what it reports, or else over samples."""
        microbatches = [Microbatch(rows.select(each), each, {}) for each in groups]
        return cls(microbatches, reason, [len(each) / rows.size for each in groups], reported=True)


@dataclass
class Wish:
    """How a batch should be split, if the check allows it.

    Args:
        count: the number of microbatches that the user asked for; None to choose.
        min_count: the fewest that a budget wants, even if they are slower.
        trim: whether padding may be trimmed.
        threads: of one wave.
        overlaps: whether the device has room for two waves.
        padding_ids: the token ids that may mean padding.
        room: what a check may take, under a budget.
        fixed: the samples of each microbatch, where a budget has chosen them.
    """

    count: int | None
    min_count: int
    trim: bool
    threads: int
    overlaps: bool
    padding_ids: Sequence[int]
    room: Room | None = None
    fixed: list[list[int]] | None = None

    def is_worthwhile(self, rows: Rows, verdict: Verdict) -> bool:
        """Whether the batch would be split at all."""
        if self.count or self.min_count > 1 or verdict.cost is None:
            return True
        elements = elements_of(rows.batch)
        is_large = cost.is_large(elements * verdict.cost.per_element, self.threads)
        return is_large and verdict.cost.max_microbatches(elements, self.threads) > 1

    def groups(self, rows: Rows, verdict: Verdict) -> list[list[int]]:
        """Return the samples of each microbatch."""
        lengths = sample_lengths(rows, verdict.sides).numpy()
        if self.count or verdict.cost is None:
            return cost.group(lengths, self.count or self.min_count, verdict.min_rows)
        fields = fields_of(rows.batch)
        per_token = (
            max(1, elements_of(rows.batch)) / rows.size / max(1, sum(side.width(fields) or 0 for side in verdict.sides))
        )
        most = max(2, verdict.cost.max_microbatches(lengths.sum() * per_token, self.threads))
        overhead = verdict.cost.overhead(self.threads) / per_token
        groups = cost.best_groups(
            lengths, most, verdict.min_rows, overhead, overlaps=self.overlaps and not verdict.cost.is_serial
        )
        return groups if len(groups) >= self.min_count else cost.group(lengths, self.min_count, verdict.min_rows)

    def split(self, rows: Rows, verdict: Verdict, groups: Sequence[list[int]]) -> Split | None:
        """Make the microbatches; None if the weightings that have matched so far disagree about them."""
        microbatches = [make_microbatch(rows, each, verdict.sides, self.padding_ids) for each in groups]
        if len(groups) == 1 and not any(map(any, microbatches[0].cuts)):
            return Split.whole(rows.batch, NOT_FASTER)
        first = verdict.weightings[0]
        shares = agreed_shares(microbatches, [name for name in verdict.weightings if name != REPORTED])
        if shares is None and first != REPORTED:
            return None
        reason = "the gradient check passed with losses " + ("summed" if first == SUM else f"weighted by {first}")
        if verdict.untrimmed:
            reason += f"; padding stays because with trimming {verdict.untrimmed}"
        return Split(
            microbatches, reason, shares or [len(each) / rows.size for each in groups], first == REPORTED, verdict
        )


class Splitter:
    """Splits batches as far as the gradient check allows.

    Attributes:
        checking: whether the loss function is being called for a check.
        num_checks, seconds: how many checks have run, and how long they took together.
    """

    def __init__(self, model: nn.Module, loss: Callable[[nn.Module, Any], Any], device: Device) -> None:
        self._model, self._loss, self._device = model, loss, device
        self.checking, self.num_checks, self.seconds = False, 0, 0.0

    def split(self, rows: Rows, verdict: Verdict, wish: Wish) -> Split:
        """Split a batch, after a check if ``verdict`` does not cover it. The check updates ``verdict``."""
        if rows.size < 2 * verdict.min_rows:
            return Split.whole(rows.batch, "the batch has too few samples to split")
        if not wish.is_worthwhile(rows, verdict):
            return Split.whole(rows.batch, TOO_SMALL)
        is_due = verdict.seen >= verdict.due or not (verdict.refusal or _covers(verdict, rows, wish))
        if is_due or not (verdict.refusal or rows.size in verdict.sizes):
            self._check(rows, verdict, wish, gradients=is_due)
        while verdict.weightings:
            if split := wish.split(rows, verdict, wish.fixed or wish.groups(rows, verdict)):
                return split
            if is_due:
                return Split.whole(rows.batch, "the check could not tell what the loss is a mean over")
            is_due = True
            self._check(rows, verdict, wish, gradients=True)
        return Split.whole(rows.batch, verdict.refusal or TOO_SMALL)

    def _check(self, rows: Rows, verdict: Verdict, wish: Wish, *, gradients: bool) -> None:
        started, self.checking = time.perf_counter(), True
        due = verdict.next_due()
        try:
            with rehearsal(self._model, self._device) as state, eager(), without_autocast(self._device.device):
                check = Check(
                    self._model,
                    self._loss,
                    self._device,
                    state,
                    wish.padding_ids,
                    needs_outputs=not wish.count,
                    room=wish.room,
                )
                found = (
                    _first_match(check, rows, verdict, wish)
                    if gradients
                    else check.compare_losses(rows, verdict, wish.groups)
                )
        except Exception as error:
            if wish.room and is_allocation_failure(error):
                raise
            found = replace(verdict, refusal=_reason(error), weightings=[])
            if isinstance(error, Coupled):
                due = sys.maxsize
            elif not verdict.refusal and (isinstance(error, Inconclusive) or not isinstance(error, Unchecked)):
                due = verdict.seen + 1  # this batch may be the odd one
        finally:
            self.checking = False
            self.num_checks += 1
            self.seconds += time.perf_counter() - started
        vars(verdict).update(vars(found), due=due)


def _covers(verdict: Verdict, rows: Rows, wish: Wish) -> bool:
    """Whether the batch is padded as the checked ones were."""
    fields = fields_of(rows.batch)
    if not verdict.weightings or any(side.width(fields) is None for side in verdict.sides):
        return False
    known = {name for side in verdict.sides for name in side.fills}
    others = {name: each for name, each in fields.items() if name not in known}
    return not wish.trim or bool(verdict.untrimmed) or not find_sides(others, wish.padding_ids)


def _first_match(check: Check, rows: Rows, verdict: Verdict, wish: Wish) -> Verdict:
    """Try with all padding trimmed, then with less; and, if the model raises, with two samples per microbatch."""
    if _covers(verdict, rows, wish):
        found, untrimmed = [side._replace(min_width=2) for side in verdict.sides], verdict.untrimmed
    else:
        found, untrimmed = find_sides(rows.batch, wish.padding_ids) if wish.trim else [], ""
    options = [found[:count] for count in sorted({len(found), min(1, len(found)), 0}, reverse=True)]
    for sides in options:
        for min_rows in range(verdict.min_rows, 3 if rows.size > 3 else 2):
            try:
                verdict.cost = verdict.cost or check.measure(rows, sides)
                if not wish.is_worthwhile(rows, verdict):
                    return replace(verdict, refusal="")
                outputs = verdict.outputs if verdict.weightings and len(sides) == len(verdict.sides) else None
                tried = replace(
                    verdict, refusal="", sides=sides, untrimmed=untrimmed, min_rows=min_rows, outputs=outputs
                )
                return check.compare_losses(rows, check.compare_gradients(rows, tried), wish.groups)
            except Mismatch as error:
                failure: Unchecked = type(error)(str(error))  # without the traceback, which holds activations
                break
            except Unchecked:
                raise
            except Exception as error:
                if is_allocation_failure(error):
                    raise
                failure = Inconclusive(_reason(error))
        untrimmed = untrimmed or str(failure)
    raise failure


def _reason(error: Exception) -> str:
    if isinstance(error, Unchecked):
        return str(error)
    return f"the loss raised {type(error).__name__} in the gradient check ({str(error).partition(chr(10))[0][:100]})"
