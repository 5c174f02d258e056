"""Validates the model before a run and between its epochs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

from wavelet._utils.phases import Phase, in_phase
from wavelet._utils.text.tables import significant
from wavelet._utils.text.warnings import WaveletWarning, warn
from wavelet.jobs import Job
from wavelet.jobs.loops import Loop
from wavelet.jobs.position import LoaderPosition
from wavelet.tools.cli.signals import StopSignal
from wavelet.tools.report.phase_log import PhaseLog


class _Cancelled(Exception):
    """A signal asks the run to save and end, which must not wait for a long validation."""


class _UntilStopped:
    def __init__(self, batches: Iterable[Any], stop: StopSignal) -> None:
        self._batches, self._stop = batches, stop

    def __iter__(self) -> Iterator[Any]:
        for batch in self._batches:
            if self._stop.number:
                raise _Cancelled
            yield batch


class EpochValidation:
    """All ranks validate, since the others would wait for rank 0 anyway, and might take it for lost.

    Attributes:
        results: the ``step``, ``loss`` and ``accuracy`` of each validation so far.
    """

    def __init__(self, job: Job, loop: Loop, stop: StopSignal, phases: PhaseLog) -> None:
        self.results: list[dict[str, Any]] = []
        self._job, self._loop, self._stop, self._phases = job, loop, stop, phases

    def between(self, batches: Iterator[Any], position: LoaderPosition[Any], num_done: int) -> Iterator[Any]:
        """Yield the batches that follow the first `num_done`, and validate before the first one of each epoch."""
        for step, batch in enumerate(batches, num_done):
            if position.num_batches == 1:
                self._validate(step, f"after epoch {position.epoch}" if step else "before training")
            yield batch

    def _validate(self, step: int, moment: str) -> None:
        if self._job.validation is None:
            return
        self._loop.drain()
        job = replace(self._job, validation=_UntilStopped(self._job.validation, self._stop))
        try:
            with in_phase(Phase.VALIDATING):
                loss, accuracy = job.evaluate()
        except _Cancelled:
            return
        except Exception as error:  # it must not cost the steps so far
            warn(f"the validation {moment} has failed, and the run goes on: {error!r}", WaveletWarning)
            return
        self.results.append({"step": step, "loss": loss, "accuracy": accuracy})
        also = "" if accuracy is None else f", accuracy {significant(accuracy)}"
        self._phases.tell(f"Validation {moment}: loss {significant(loss)}{also}")
