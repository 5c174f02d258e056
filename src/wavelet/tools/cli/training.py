"""Runs, times and evaluates one training run for the command line, and records its timeline on request."""

import signal
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sized
from dataclasses import dataclass, replace
from itertools import repeat
from operator import attrgetter
from typing import Any, cast

from wavelet._utils.phases import Phase, in_phase
from wavelet._utils.text.tables import significant
from wavelet._utils.text.warnings import WaveletWarning, warn
from wavelet.budget.plan import Plan
from wavelet.exchange import Alone
from wavelet.jobs import Job
from wavelet.jobs.best_epoch import BestEpoch
from wavelet.jobs.loops import Loop, WavesLoop, drive, warmup_batches
from wavelet.jobs.metrics import Metrics, Validator
from wavelet.jobs.position import LoaderPosition
from wavelet.jobs.pretrained import PretrainedJob
from wavelet.tools.cli.ranks import all_began_alike, is_first, noted, num_ranks
from wavelet.tools.cli.saving import Saver
from wavelet.tools.cli.signals import StopSignal, Terminated
from wavelet.tools.cli.tradeoff import copy_of
from wavelet.tools.report.machine import peak_resident_bytes
from wavelet.tools.report.phase_log import PhaseLog, Stopwatch
from wavelet.tools.report.progress import Bar, LossLog, measuring, tell
from wavelet.tools.report.timeline import TimelineSpan, measured_spans
from wavelet.waves.schedules import Schedule

NUM_FINAL_LOSSES = 10
NUM_RECORDED = 24
"""The number of batches that a report or a trace shows."""
NUM_REPLAYED = 4

_ALIKE = (
    "wavelet: all ranks began with the same batch, so together they learn no more than one: let the job's loader give "
    "each rank samples of its own, as torch.utils.data.DistributedSampler does."
)
_STEPS_TO_TELL_CLASSES = 10
"""A new head often predicts one class at first. This guess at how long that lasts only chooses the advice."""


@dataclass(frozen=True)
class TrainingResult:
    """The results of a training run.

    Args:
        fields: The results to write to the JSON file.
        spans: The timeline of the recorded batches, for a report or a trace.
        schedule: The schedule that most batches ran, since a short last batch may differ. None for the plain loop.
        failure: The exception that ended the final validation. It is raised only after the results are written.
        metrics: The result of the final validation.
    """

    fields: dict[str, Any]
    spans: list[TimelineSpan]
    schedule: Schedule | None
    failure: Exception | None = None
    metrics: Metrics | None = None

    @property
    def has_collapsed(self) -> bool:
        """Whether the model takes all validation examples for one class, and too few steps do not explain that."""
        if self.fields["steps"] < _STEPS_TO_TELL_CLASSES:
            return False
        return bool(self.metrics and self.metrics.matrix and self.metrics.matrix.only_prediction())

    def going_back_to(self, step: int | None) -> TrainingResult:
        """Return the result after ``--keep-best`` has restored the weights that the model had after ``step`` batches.

        The final validation describes the discarded weights, so it moves to the list of earlier validations.
        """
        assert self.metrics is not None
        last = {"step": (self.fields["resumed_from"] or 0) + self.fields["steps"], **self.metrics.numbers()}
        unknown = {f"validation_{name}": None for name in self.metrics.numbers()}
        changed = {**unknown, "validations": [*self.fields["validations"], last], "best_step": step}
        return replace(self, fields=self.fields | changed, metrics=None)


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


class _EpochValidation:
    """Validates the model before a run and between its epochs.

    All ranks validate, since the other ranks would wait for rank 0 anyway, and might time out.

    Attributes:
        results: The ``step`` and the `Metrics` of each validation so far.
    """

    def __init__(
        self, job: Job, validator: Validator, loop: Loop, stop: StopSignal, phases: PhaseLog, best: BestEpoch | None
    ) -> None:
        self._best = best
        self._validator = validator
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
        try:
            with in_phase(Phase.VALIDATING):
                metrics = self._validator.metrics(_UntilStopped(self._job.validation, self._stop))
        except _Cancelled:
            return
        except Exception as error:  # a failed validation must not lose the training so far
            warn(f"the validation {moment} has failed, and the run goes on: {error!r}", WaveletWarning)
            return
        self.results.append({"step": step, **metrics.numbers()})
        if self._best is not None and step:
            self._best.offer(step, metrics)
        self._phases.tell(f"Validation {moment}: {metrics}")


def run(
    job: Job,
    loop: Loop,
    waves: int,
    steps: int | None,
    epochs: int | None,
    *,
    record: bool,
    validator: Validator,
    validates_epochs: bool,
    stop: StopSignal,
    phases: PhaseLog,
    saver: Saver | None = None,
    best: BestEpoch | None = None,
) -> TrainingResult:
    """Train until the end or until a signal. The speed is timed after the warm-up and the recorded batches.

    Args:
        loop: The plain loop or Wavelet's engine, which this function enters and closes.
        waves: The number of waves, which sets the length of the warm-up and how late losses are read.
        steps: The number of batches in the whole run, including those before a resume, or None to count epochs.
        epochs: The number of epochs if ``steps`` is None. The default is one.
        record: Whether to record the timeline of some batches, for a report or a trace.
        validates_epochs: Whether to validate before the first batch of each epoch.
        stop: The signal handler that says when Ctrl-C, SIGTERM or SIGHUP ends the run early.
        phases: The log of the time spent on work other than training, such as checks and validation. The steady
            speed excludes that time.
        saver: The writer of checkpoints, which then also supplies the batches, or None without ``--save``.
        best: The holder of the weights with the best validation so far, or None without ``--keep-best``.
    """
    position, source = _batches(job, loop, None if steps else epochs or 1, stop, saver)
    schedules: Counter[Schedule] = Counter()
    if isinstance(loop, WavesLoop):
        source = _counting(source, loop, schedules)
    before = saver.num_batches if saver else 0
    validation = _EpochValidation(job, validator, loop, stop, phases, best)
    if validates_epochs:
        source = validation.between(source, position, before)
    left = max(0, steps - before) if steps else None
    total = num_steps(job, steps, epochs)
    losses: list[float] = []
    log, whole_run = LossLog(total), phases.stopwatch()
    startup_seconds = phases.age()

    def on_loss(_: int, computed: float) -> None:
        loss = computed * job.loss_unit if isinstance(job, PretrainedJob) else computed
        losses.append(loss)
        rate = len(losses) * job.samples_per_batch / whole_run.outside_phases()
        bar.update(before + len(losses), f"loss {significant(loss)}  {significant(rate)} samples/s")
        step = before + len(losses)
        # A loss is read some batches late, and its line must not follow the validation of a later step.
        is_overtaken = bool(validation.results) and step <= validation.results[-1]["step"]
        log.add(step, loss, rate * num_ranks(), may_write=not is_overtaken)

    with Bar(job.name, total) as bar, phases.shown_on(bar), loop:
        bar.update(before)
        warmup = warmup_batches(waves)
        count = warmup if left is None else min(warmup, left)
        done = drive(loop, source, count, on_loss=on_loss)
        if is_first() and all_began_alike():
            print(_ALIKE, file=sys.stderr)
        spans: list[TimelineSpan] = []
        if record and isinstance(loop, WavesLoop):
            spans, recorded = _record(loop, source, None if left is None else left - done, on_loss)
            done += recorded
        rest = None if left is None else left - done
        after_warmup = phases.stopwatch()
        timed = drive(loop, source, rest, behind=2 * waves, on_loss=on_loss)
        speed = _speed(job, timed, after_warmup) if timed else _speed(job, done, whole_run)
        times = {
            "startup_seconds": startup_seconds,
            "phase_seconds": {phase.value: seconds for phase, seconds in whole_run.by_phase().items()},
            "training_seconds": whole_run.outside_phases(),
        }
        log.flush()
        if saver:
            saver.finish()  # before the flush, so that a resumed run can continue the unfinished update
        loop.flush()
    peak = peak_resident_bytes()
    final = losses[-NUM_FINAL_LOSSES:]
    fields = {
        "steps": len(losses),
        "ranks": num_ranks(),
        "samples": len(losses) * job.samples_per_batch * num_ranks(),
        **speed,
        **times,
        "training_loss": sum(final) / len(final) if final else None,
        "validation_loss": None,
        "validation_accuracy": None,
        "validation_macro_f1": None,
        "validation_constant_guess": None,
        "validations": validation.results,
        "peak_resident_bytes": peak,
        "losses": losses,
        "resumed_from": before or None,
    }
    # `_counting` counts a batch only when the next one is requested, so it may have missed the last batch.
    if losses and isinstance(loop, WavesLoop) and len(losses) > schedules.total():
        schedules[loop.engine.schedule] += 1
    return TrainingResult(fields, spans, most_common(schedules))


def _batches(
    job: Job, loop: Loop, epochs: int | None, stop: StopSignal, saver: Saver | None
) -> tuple[LoaderPosition[Any], Iterator[Any]]:
    """Return the loader's position, and an iterator over the batches that stops early on a signal."""
    if saver:
        return saver.position, noted(saver.batches())
    position = LoaderPosition(job.loader, epochs)
    check_ranks = loop.engine.runtime.check if isinstance(loop, WavesLoop) else lambda: None
    return position, noted(stop.until_stopped(position, check_ranks))


def num_steps(job: Job, steps: int | None, epochs: int | None) -> int | None:
    """Return the number of batches in the whole run, or None if that depends on a loader without a length."""
    if steps:
        return steps
    try:
        return (epochs or 1) * len(cast("Sized", job.loader))
    except TypeError:  # a DataLoader has the method even if its data set has no length
        return None


def _speed(job: Job, num_timed: int, stopwatch: Stopwatch) -> dict[str, Any]:
    """Return the JSON fields for the speed, without the time spent on validation.

    The steady speed also leaves out the checks and measurements of a request.
    """
    num_samples = num_timed * job.samples_per_batch * num_ranks()
    seconds = stopwatch.seconds() - stopwatch.by_phase().get(Phase.VALIDATING, 0.0)
    return {
        "timed_steps": num_timed,
        "timed_seconds": seconds,
        "samples_per_second": num_samples / seconds,
        "steady_samples_per_second": num_samples / stopwatch.outside_phases(),
    }


def validate(job: Job, validator: Validator, trained: TrainingResult, stop: StopSignal) -> TrainingResult:
    """Validate on rank 0, and add the metrics to the result. An error or a signal becomes the result's `failure`."""
    if job.validation is None or not is_first():
        return trained
    cancelled = "the training is complete, and only the validation is left out"
    if stop.number:
        return replace(trained, failure=Terminated(stop.number, cancelled))
    try:
        with in_phase(Phase.VALIDATING), Bar("validating", None):
            metrics = validator.metrics(job.validation)
    except KeyboardInterrupt:
        return replace(trained, failure=Terminated(signal.SIGINT, cancelled))
    except Exception as error:
        return replace(trained, failure=error)
    results: dict[str, Any] = {f"validation_{name}": value for name, value in metrics.numbers().items()}
    if metrics.constant_guess is not None:
        results["validation_constant_guess"] = metrics.constant_guess._asdict()
    return replace(trained, fields=trained.fields | results, metrics=metrics)


def most_common(schedules: Counter[Schedule]) -> Schedule | None:
    """Return a schedule of the kind that most batches ran. Their shares of saved work may differ."""
    kind_of = attrgetter("name", "microbatches", "waves", "trimmed")
    num_batches = Counter(map(kind_of, schedules.elements()))
    return max(
        reversed(schedules), key=lambda schedule: (num_batches[kind_of(schedule)], schedules[schedule]), default=None
    )


def _counting(source: Iterator[Any], loop: WavesLoop, schedules: Counter[Schedule]) -> Iterator[Any]:
    """Yield the batches, and count each one's schedule when the next is requested."""
    for batch in source:
        yield batch
        schedules[loop.engine.schedule] += 1


_KERNELS_OF_OPTIONS = {
    "fast_dropout": {"fast dropout"},
    "fast_attention": {"fast attention"},
    "fast_products": {"fast products", "widened products"},
    "channels_last": {"channels-last"},
    "fast_convolutions": {"fast convolutions", "fast normalization", "fast max pooling"},
}


def switches_of(schedule: Schedule) -> dict[str, bool]:
    """Return the engine's arguments that turn on the skipping and the kernels of a schedule, and no others."""
    used = {option: not kernels.isdisjoint(schedule.rewritten) for option, kernels in _KERNELS_OF_OPTIONS.items()}
    return {"skip": schedule.computed != 1, **used}


def replay(job: Job, batch: Any, schedule: Schedule, update: str, accumulate: int) -> tuple[Plan, list[TimelineSpan]]:
    """Record a copy of the job on one batch, with a finished run's rule, microbatches, waves and kernels.

    Only an engine with a budget records its blocks, but a budget can change how batches are split. So the real run is
    never given a budget for this purpose. The copy gets a budget so large that no wave waits. A ratio has its memory
    measured more closely, but only ample bytes allow skipping and the image kernels.
    """
    options: dict[str, Any] = {"microbatches": schedule.microbatches, "trim": schedule.trimmed, **switches_of(schedule)}
    if update != "synchronous":  # under a budget, an asynchronous rule has staggered waves
        options = {"update": update, "accumulate": accumulate}
    needs_ample_room = any(options.get(name) for name in ("skip", "channels_last", "fast_convolutions"))
    budget = "auto" if needs_ample_room else f"{schedule.waves + 1}x"
    with measuring("the timeline of a copy"), copy_of(job) as copy:
        with WavesLoop(copy, exchange=Alone(), waves=schedule.waves, budget=budget, **options) as loop:
            drive(loop, repeat(batch), 2)  # the first batches are measured and checked
            while loop.engine.plan is None:  # an asynchronous rule needs more of them
                drive(loop, repeat(batch), 1)
            spans, _ = _record(loop, repeat(batch), NUM_REPLAYED, lambda *_: None)
    if needs_ample_room and switches_of(loop.engine.schedule) != switches_of(schedule):
        tell(f"Unlike the run, the copy for the timeline had this schedule: {loop.engine.schedule}")
    assert loop.engine.plan is not None
    return loop.engine.plan, spans


def _record(loop: WavesLoop, source: Iterator[Any], left: int | None, on_loss: Any) -> tuple[list[TimelineSpan], int]:
    """Train some batches, and return their timeline and their number. Without a memory plan, train none."""
    runtime, plan = loop.engine.runtime, loop.engine.plan
    if plan is None or left == 0:
        return [], 0
    loop.drain()
    events = runtime.record()
    count = NUM_RECORDED if left is None else min(NUM_RECORDED, left)
    done = drive(loop, source, count, behind=2 * plan.waves, on_loss=on_loss)
    runtime.stop_recording()
    return measured_spans(events, num_waves=plan.waves, num_blocks=plan.profile.num_blocks), done
