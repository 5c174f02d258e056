"""Skipping and the fast kernels, as a feature of an attempt. They share one function mode, which is the `FastPath`."""

from __future__ import annotations

from collections.abc import Sequence, Set
from contextlib import AbstractContextManager
from copy import deepcopy
from dataclasses import replace
from typing import Any

from wavelet.decisions.refusal import Feature, Refusal
from wavelet.engine.runner.attempts.forward_verification import ForwardVerification
from wavelet.engine.runner.features.interface import AttemptFeature, FinishedForward, Rerun
from wavelet.optimizations.kernels.registry import parts_without_skipping
from wavelet.optimizations.ledger import IMAGE_KERNELS, Ledger
from wavelet.optimizations.microbatches.microbatch import Result
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.optimizations.skipping.fast_path import FastPath
from wavelet.waves.schedules import Schedule


class RewrittenOperators(AttemptFeature):
    """Runs the forward under a `FastPath`.

    Skipping is always verified. Kernels without skipping are verified only under DDP or FSDP2.

    Attributes:
        path: Rewrites the operators of this attempt. Its ``parts`` are the optimizations that are on, and its
            ``verdict`` keeps what is learned about them for later batches of this kind.
        ledger: Records which parts this attempt has used, and its first failure.
    """

    name = Feature.TOKENS
    remedy = "To compute all tokens from the start, pass skip=False."
    bypasses_ddp = True
    ledger: Ledger

    def __init__(self, path: FastPath) -> None:
        self.path = path
        self.ledger = path.ledger
        self.omits_padding = self.skips = path.skips
        self.is_verified = path.skips or path.is_verified
        self.rounds_otherwise_in_audit = not IMAGE_KERNELS.isdisjoint(path.parts)

    def parts(self) -> list[Feature]:
        """Skipping comes last, since it gains the most and other parts need it."""
        return sorted(self.path.parts, key=lambda part: (part is Feature.TOKENS, part))

    def forward(self, batch: Any, features: Sequence[AttemptFeature]) -> AbstractContextManager[Any]:
        return self.path.forward(batch)

    def added_operators(self) -> Set[str]:
        return self.path.added_operators

    def after_forward(self, forward: FinishedForward, result: Result, changes: ForwardVerification) -> Result:
        """Verify a forward on the fast path, and prepare its graph for the backward."""
        self.path.prepare_kernels(lambda: forward.graph)
        if not self.skips:
            return result
        if forward.is_whole:  # the Microbatches feature has stricter tests of its own
            with self.path.verifying():
                self._require_same_tensors(changes)
                if not self.path.sharded:  # FSDP assigns by itself
                    self.ledger.note_kept_values(changes.places_of_kept_values())
        self.path.before_backward(forward.graph, is_whole=forward.is_whole, added=forward.operators_added_beside(self))
        return result

    def noted_failure(self) -> Refusal | None:
        return self.ledger.failure

    def for_rerun(self, rerun: Rerun) -> RewrittenOperators:
        path = replace(
            self.path,
            verdict=deepcopy(self.path.verdict) if rerun.is_made_up else self.path.verdict,
            has_dropout=rerun.has_dropout,
            stand_ins=rerun.stand_ins,
            is_trial=rerun.is_trial,
            verifies=rerun.verifies,
        )
        return type(self)(path)

    def program(self) -> Set[str]:
        used = {part.value for part in self.ledger.used}
        if self.ledger.has_padding:  # the loss may have added the padding, so that the batch shows none
            used.add("skipped padding")
        used.update(f"a value kept in {place!r}" for place in self.ledger.kept_in)
        used.update(*self.ledger.padding_uses.values())
        return used

    def after_program(self) -> None:
        self.path.require_compared_values()

    def unchecked_parts(self) -> list[Feature]:
        """Return skipping and the parts that run without it. The other parts are given up together with skipping."""
        unchecked = {Feature.TOKENS, *parts_without_skipping()}
        return sorted(unchecked.intersection(self.path.parts))

    def awaits_comparison(self) -> bool:
        return self.skips and not self.path.verdict.is_compared

    def wrong_results(self) -> dict[str, float]:
        return dict(self.ledger.wrong_results.values())

    def suspicion(self, part: Feature) -> int:
        has_changed_operator = part in (*self.ledger.used, Feature.SELECTION, Feature.TOKENS)
        if not has_changed_operator:
            return -1
        if part in self.ledger.wrong_results:
            return 2
        # Suspect the fast convolutions before channels-last, since giving up the layout would drop both.
        return 1 if part is Feature.FAST_CONVOLUTIONS else 0

    def note_audited(self, *, has_all_features: bool) -> None:
        if self.skips and has_all_features:
            self.path.verdict.note_compared()
        self.path.verdict.note_kept_values(self.ledger.kept_in)

    def checked_at(self) -> int | None:
        return self.path.verdict.checks.passed_at

    def forget_checks(self) -> None:
        if self.skips:
            self.path.verdict.checks.restart()

    def is_named_by(self, refusal: Refusal) -> bool:
        return refusal.feature.is_part_of_fast_path

    def give_up(self, error: Exception, retry: Retry) -> None:
        retry.give_up(self.path.failed(error))

    def conclude(self, schedule: Schedule, elements: int) -> Schedule:
        """Tell the verdict that the gradient was accepted, and return ``schedule`` with the fast path's work added."""
        if self.skips:
            self.path.verdict.note_success()
        else:
            self.path.verdict.note_kernels(elements, self.ledger)
        return replace(
            schedule,
            trimmed=schedule.trimmed or self.ledger.has_padding,
            computed=self.path.computed,
            rewritten=(*schedule.rewritten, *sorted(part.value for part in self.ledger.used)),
        )

    def _require_same_tensors(self, changes: ForwardVerification) -> None:
        changes.require_same_parameters()
        changes.require_same_buffers(self.ledger.note)


def fast_path_among(features: Sequence[AttemptFeature]) -> FastPath | None:
    """Return the attempt's fast path, or None."""
    return next((feature.path for feature in features if isinstance(feature, RewrittenOperators)), None)
