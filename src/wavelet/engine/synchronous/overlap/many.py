"""Running the batches of one `step_many` or `backward_many`: together where they can overlap, and otherwise alone."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from wavelet._utils._torch.draws import noticing_other_threads
from wavelet.engine.common.step import Step
from wavelet.engine.runner.attempts.shares import GradientRequest, Shares
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.synchronous.core import EngineCore
from wavelet.engine.synchronous.overlap.overlapper import FIRST_OVERLAPPED, Overlapper, WaitingBatch
from wavelet.waves.schedules import Schedule


class ManyBatches:
    """Runs a list of batches, and passes as many as can overlap to the ``overlapper``."""

    def __init__(self, core: EngineCore, overlapper: Overlapper) -> None:
        self._core = core
        self._overlapper = overlapper

    def run(
        self,
        batches: Sequence[Any],
        num_local: int,
        together: Callable[[range], list[Step]],
        alone: Callable[[int, int], Step],
    ) -> list[Step]:
        """Run batches of one update. Only the first ``num_local`` may overlap, since a later one sends its gradient.

        Args:
            together: A function that overlaps the longest possible prefix of the batches with the given indexes.
            alone: A function that runs one batch, given its index and the number of batches that may overlap.
        """
        steps: list[Step] = []
        is_next_alone = False
        while (index := len(steps)) < len(batches):
            if num_local < 2:
                steps.append(alone(index, 1))
                continue
            with self._core.call():
                context = self._core.context(batches[index], is_last=False, accumulates=True, sends=False)
                objection = self._overlapper.objection(context)
            has_partner = index < num_local - 1
            is_warm = context.number >= FIRST_OVERLAPPED
            if objection or is_next_alone or not (has_partner and is_warm):
                steps.append(alone(index, 1 if objection else num_local))
                self._overlapper.note_alone(context, objection)
                is_next_alone = False
            else:
                with self._core.call(), self._core.copying(batches[index:num_local]), noticing_other_threads():
                    steps += together(range(index, num_local))
                is_next_alone = True  # the next batch has failed, or is of another kind
        return steps

    def contexts(self, batches: Sequence[Any], indexes: range) -> list[BatchContext]:
        """Describe the batches with these indexes, which are the next to run."""
        contexts = (
            self._core.context(batches[index], is_last=False, accumulates=True, sends=False) for index in indexes
        )
        return [
            replace(context, number=context.number + ahead, num_overlapping=len(indexes))
            for ahead, context in enumerate(contexts)
        ]

    def overlap(
        self, contexts: Sequence[BatchContext], requests: Sequence[GradientRequest], begin: Callable[[], None] | None
    ) -> list[tuple[Shares, Schedule]]:
        """Run the longest prefix of the batches that can overlap. ``begin`` is called before each batch.

        ``contexts`` holds the batches in order, and ``requests`` says how each batch's gradient is to be scaled.
        """
        peers = (self._core.peers(context, begin, sends=False) for context in contexts)
        return self._overlapper.run(list(map(WaitingBatch, contexts, requests, peers)))
