"""Running the batches of one `step_many` or `backward_many`: together where they can overlap, and otherwise alone."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from wavelet.devices import make_streams
from wavelet.devices.cpu import Cpu
from wavelet.engine.common.step import Step
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.describing import OVERLAP, BatchOutcome
from wavelet.engine.runner.shares import GradientRequest, Shares
from wavelet.engine.synchronous.core import EngineCore
from wavelet.engine.synchronous.overlap.batches import OverlappedBatches, WaitingBatch
from wavelet.waves import schedules
from wavelet.waves.schedules import Optimization

_FIRST_OVERLAPPED = 2
"""The number of the first batch that may overlap. Earlier forwards may set things up, and show what forwards change."""


class ManyBatches:
    """Overlaps each batch's forward with the previous batch's backward, where that is possible and may be faster."""

    def __init__(self, core: EngineCore) -> None:
        self._core = core
        self._runner = core.runner
        self._streams = make_streams(core.device, core.options.streams)

    def run(
        self,
        batches: Sequence[Any],
        num_local: int,
        together: Callable[[range], list[Step]],
        alone: Callable[[int], Step],
    ) -> list[Step]:
        """Run batches of one update. Only the first ``num_local`` may overlap, since a later one sends its gradient.

        Args:
            together: A function that overlaps the batches with the given indexes.
            alone: A function that runs one batch, given its index.
        """
        steps: list[Step] = []
        objection = ""
        while (index := len(steps)) < len(batches):
            if index < num_local - 1:
                with self._core.call():
                    objection = self._objection(self._core.context(batches[index], accumulates=True, sends=False))
                if not objection and self._core.num_batches >= _FIRST_OVERLAPPED:
                    with self._core.call(), self._core.copying(batches[index:num_local]):
                        steps += together(range(index, num_local))
                    continue
            steps.append(alone(index))
            if objection:
                self._report_obstacle(objection)
        return steps

    def run_in_turn(self, steps: Iterator[Step]) -> list[Step]:
        """Exhaust an iterator that loads and runs one batch at a time, and say why these batches have not overlapped.

        Loading ahead would give a loader the random numbers that belong to the forwards before it.
        """
        finished = list(steps)
        if len(finished) > 1:
            self._report_obstacle("they come from an iterator, and not from a list")
        return finished

    def contexts(self, batches: Sequence[Any], indexes: range) -> list[BatchContext]:
        """Describe the batches with these indexes, which are the next to run."""
        contexts = (self._core.context(batches[index], accumulates=True, sends=False) for index in indexes)
        return [replace(context, number=context.number + ahead) for ahead, context in enumerate(contexts)]

    def overlap(
        self, contexts: Sequence[BatchContext], requests: Sequence[GradientRequest], begin: Callable[[], None] | None
    ) -> tuple[list[Shares], BaseException | None]:
        """Run the batches until a forward raises. Return the results of those before it, and its error or None.

        ``requests`` says how each batch's gradient is to be scaled, and ``begin`` is called before each batch.
        """
        core, runner = self._core, self._runner
        runner.prepare(contexts[0])
        if isinstance(core.device, Cpu):
            schedule = runner.chooser.scheduler.tick_tock(len(contexts))
        else:  # the streams of a GPU overlap what one thread launches
            schedule = schedules.serial(len(contexts), torch.get_num_threads())
        waiting = [
            WaitingBatch(context.batch, request, core.peers(context, begin, sends=False))
            for context, request in zip(contexts, requests, strict=True)
        ]
        savings = runner.fast_path.take_savings()
        with runner.fast_path.scope(runner.fast_path.switches, savings):
            work = OverlappedBatches(runner, self._streams, waiting)
            obstacle = work.run(schedule)
        if work.gradients:
            as_it_ran = schedules.over_batches(schedule, 1 if obstacle else len(work.gradients))
            runner.report(BatchOutcome(as_it_ran, None if runner.fast_path.switches is None else savings))
            if obstacle:
                self._report_obstacle(obstacle)
            else:
                runner.add_to_report(Optimization(OVERLAP, is_on=True))
        return [gradient.shares for gradient in work.gradients], work.failure

    def _report_obstacle(self, cause: str) -> None:
        self._runner.add_to_report(Optimization(OVERLAP, False, cause), f"batches do not overlap because {cause}")

    def _objection(self, context: BatchContext) -> str:
        """Return why batches like this one run one after another, or an empty string."""
        model, options = context.model, self._core.options
        is_cpu = isinstance(self._core.device, Cpu)
        if self._core.waves == 1 or (is_cpu and torch.get_num_threads() == 1):
            return "there is only one wave or one thread"
        if not is_cpu and options.streams != "separate":
            return "a GPU needs streams='separate' for that"
        if options.memory_limit is not None:
            return "a budget plans each batch by itself"
        if options.tuning.asks_for_microbatches:
            return "the waves overlap the microbatches of each"
        # The user insists by two streams on a GPU, and by microbatches=1.
        needs_gain = is_cpu and options.tuning.microbatches != 1
        if needs_gain and context.is_tiny:
            return "they are too small to gain from it"
        model.refresh()
        if needs_gain and model.tree.of_kind(nn.Conv2d):
            return "a convolutional network frees its memory too late in the backward for the next forward to gain"
        return model.against_second_wave()
