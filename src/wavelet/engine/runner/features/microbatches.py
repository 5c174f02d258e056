"""Microbatches and their trimming, as a feature of an attempt. `wavelet.optimizations.microbatches` does the work."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from wavelet.decisions.refusal import Feature, Refusal
from wavelet.engine.runner.attempts.forward_verification import ForwardVerification
from wavelet.engine.runner.features.interface import AttemptFeature, FinishedForward
from wavelet.optimizations.microbatches.matching import with_terms_of_whole_batch
from wavelet.optimizations.microbatches.microbatch import Result
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.optimizations.microbatches.split import Split
from wavelet.optimizations.microbatches.terms import Terms
from wavelet.waves.schedules import Schedule


class Microbatches(AttemptFeature):
    """Each microbatch of a split has a forward of its own, which is verified unless the user has forced the split.

    Args:
        split: The batch's microbatches. Its ``verdict`` is the record of the gradient check that has allowed them, or
            None if the user has forced them or a resumed run splits as an earlier release did.
    """

    name = Feature.SPLIT
    splits = True

    def __init__(self, split: Split) -> None:
        self._split = split
        self.is_verified = self.bypasses_ddp = self.restores_model = not split.is_forced
        self.omits_padding = split.is_trimmed

    @classmethod
    def of(cls, split: Split) -> Microbatches | None:
        """Return the feature unless the batch stays whole."""
        return None if split.is_whole else cls(split)

    def parts(self) -> list[Feature]:
        return [Feature.TRIM, Feature.SPLIT] if self._split.is_trimmed else [Feature.SPLIT]

    def after_forward(self, forward: FinishedForward, result: Result, changes: ForwardVerification) -> Result:
        """Verify a microbatch's forward, unless the split is forced, and return ``result`` with any findings added."""
        if self._split.is_forced:
            return result
        added = forward.operators_added_beside(self)
        return changes.after_forward(result, forward.loss, forward.graph, is_last=forward.is_last, added=added)

    def unchecked_parts(self) -> list[Feature]:
        return []

    def awaits_whole_batch(self) -> bool:
        return self._split.verdict is not None and self._split.verdict.awaits_whole_batch

    def complete_check(self, terms: Terms, results: Sequence[Result]) -> bool:
        verdict = self._split.verdict
        assert verdict is not None
        evidence = with_terms_of_whole_batch(verdict.evidence, terms, results)
        if evidence is not None:
            verdict.confirm(evidence)
        return evidence is not None

    def checked_at(self) -> int | None:
        return None if self._split.verdict is None else self._split.verdict.checks.passed_at

    def forget_checks(self) -> None:
        if self._split.verdict is not None:
            self._split.verdict.forget()

    def is_named_by(self, refusal: Refusal) -> bool:
        return not refusal.feature.is_part_of_fast_path

    def give_up(self, error: Exception, retry: Retry) -> None:
        retry.after_split_failed(error, self._split.verdict)

    def conclude(self, schedule: Schedule, elements: int) -> Schedule:
        return replace(schedule, trimmed=schedule.trimmed or self._split.is_trimmed, kept=self._split.kept())
