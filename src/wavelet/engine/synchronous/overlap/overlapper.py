"""Deciding which of the batches of one update overlap, and running those.

1. Each batch is chosen and audited by the `Runner`, as if it ran alone. Whole batches of one kind may then overlap.
2. They overlap if the cost model predicts a gain or the options force it, and if an audit of a pair has passed.
3. A batch that fails leaves no trace. The runner then runs it alone, and finds out which feature to give up.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import takewhile
from typing import Annotated, NamedTuple

import torch

from wavelet._utils._torch import self_tests
from wavelet._utils.phases import Phase
from wavelet._utils.text.warnings import ScheduleWarning, WaveletWarning, warn
from wavelet.batch import cost
from wavelet.batch.cost import Cost
from wavelet.decisions.faults import fault_report, is_own_fault, raises_faults
from wavelet.decisions.refusal import Code, Feature, Refusal, Scope, blames_fast_path, refusal_for
from wavelet.decisions.stored import REFUSAL, ByKind, Key, StoredRecord, arguments_of
from wavelet.devices import Cpu, make_streams
from wavelet.engine.runner.attempts.shares import GradientRequest, Shares
from wavelet.engine.runner.choosing.choice import MAX_KINDS, BatchChoice
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.loss import arithmetic_of
from wavelet.engine.runner.ranks.peers import Peers
from wavelet.engine.runner.runner import Runner
from wavelet.engine.synchronous.overlap.audit import audit_pair, measure_cost
from wavelet.engine.synchronous.overlap.batches import ChosenBatch, OverlappedBatches
from wavelet.model.compiling import has_compiled_parts
from wavelet.model.program import NewProgram
from wavelet.optimizations.microbatches.retry import Retry, drop_frames
from wavelet.safety.checks.history import CheckSchedule
from wavelet.safety.checks.operator_observer import allows_function_mode
from wavelet.safety.checks.probe import tolerance_on
from wavelet.waves import schedules
from wavelet.waves.schedules import Schedule
from wavelet.waves.turns import NoProgressError

FIRST_OVERLAPPED = 2
"""The number of the first batch that may overlap. Earlier forwards may set things up, and show what forwards change."""

_ONE_WAVE = Refusal(Code.NOT_WANTED, "there is only one wave or one thread")
_ONE_STREAM = Refusal(Code.NOT_WANTED, "a GPU needs streams='separate' for that")
_BUDGET = Refusal(Code.NOT_WANTED, "a budget plans each batch by itself")
_AUDITS_ALL = Refusal(Code.NOT_WANTED, "audit=1 compares each batch in the state that the one before it has left")
_RELEASED = Refusal(Code.NOT_WANTED, "the loaded state is from a release that splits every batch")
_UNOBSERVED = Refusal(Code.HIDDEN_CODE, "the forward is compiled or takes a fused path, which cannot be observed")
_TOO_MANY_KINDS = Refusal(Code.TOO_MANY_KINDS, "too many differently structured batches have been audited")
_TOO_SMALL = Refusal(Code.TOO_SMALL, "they are too small to gain from it")
_SATURATED = Refusal(Code.NOT_FASTER, "one batch is predicted to keep all threads busy")
_CONVOLUTIONAL = Refusal(
    Code.NOT_FASTER, "a convolutional network frees its memory too late in the backward for the next forward to gain"
)


@dataclass
class OverlapVerdict(StoredRecord):
    """What is known about overlapping the batches of one kind. It is saved with the engine.

    Args:
        audits: The schedule for auditing the next pair. A refusal lasts until that audit.
        refusal: The reason why the batches run one after another, or None.
        cost: The cost of a forward. It is measured only if the gradient check has not done so.
    """

    audits: CheckSchedule = field(default_factory=CheckSchedule)
    refusal: Annotated[Refusal | None, Key("refusal", REFUSAL)] = None
    cost: Annotated[Cost | None, Key("cost", arguments_of(Cost))] = None

    def standing_refusal(self) -> Refusal | None:
        """Return the refusal, unless it is time for another try."""
        return None if self.audits.is_due else self.refusal

    def note_cost(self, cost: Cost) -> None:
        """Keep a measured cost."""
        self.cost = cost

    def accept(self, batch_number: int, period: int | None) -> None:
        """Allow overlapping, until the next audit is due."""
        self.refusal = None
        self.audits.note_pass(batch_number)
        self.audits.wait_for_next_audit(period)

    def refuse(self, refusal: Refusal) -> None:
        """Run the batches one after another for as long as the refusal's scope says."""
        self.refusal = refusal
        self.audits.withdraw()
        self.audits.postpone(refusal.scope)


class _RunsAlone(BaseException):
    """Aborts the preparation of a batch that cannot overlap. An `Exception` would make the runner drop a feature."""


class WaitingBatch(NamedTuple):
    """The arguments of `Runner.run`. The batch must not be one that sends its gradient to other ranks."""

    context: BatchContext
    request: GradientRequest
    peers: Peers


class Overlapper:
    """Overlaps each batch's forward with the previous batch's backward, where that is correct and faster."""

    def __init__(self, runner: Runner, waves: int) -> None:
        self._runner = runner
        self._model, device, self._options, *_ = runner.workspace
        self._is_cpu = isinstance(device, Cpu)
        self._waves = waves
        # Skip the cost model if the user has asked for overlap: by two streams on a GPU, or by microbatches=1.
        self._predicts_gain = self._is_cpu and self._options.tuning.microbatches != 1
        self._streams = make_streams(device, self._options.streams)
        self.verdicts = ByKind(OverlapVerdict)

    def objection(self, context: BatchContext) -> Refusal | None:
        """Return why batches like this one run one after another, as far as that is known without calling the loss."""
        if refusal := self._against_engine():
            return refusal
        threads = cost.wave_threads(is_on_gpu=False)
        if self._predicts_gain and cost.is_tiny(self._model.size, context.elements, threads):
            return _TOO_SMALL
        if refusal := self._against_model():
            return refusal
        if context.kind not in self.verdicts and len(self.verdicts) >= MAX_KINDS:
            return _TOO_MANY_KINDS
        verdict = self.verdicts.get(context.kind)
        return (verdict and verdict.standing_refusal()) or self._against_size(context)

    def note_alone(self, context: BatchContext, objection: Refusal | None) -> None:
        """Count a batch that has run alone, so that a refusal expires, and report why it did not overlap."""
        if self.verdicts and context.kind in self.verdicts:  # this avoids computing the kind for a tiny model
            self.verdicts[context.kind].audits.count_batch()
        if objection is not None:
            self._runner.note_overlap(objection)

    def run(self, waiting: Sequence[WaitingBatch]) -> list[tuple[Shares, Schedule]]:
        """Run the longest prefix of the batches that can overlap. `objection` must have accepted the first batch."""
        first = waiting[0].context
        alike = list(takewhile(lambda batch: batch.context.kind == first.kind, waiting))
        if len(alike) < 2 or self._runner.chooser.against_checks(first):
            return []
        verdict = self.verdicts[first.kind]
        chosen: list[ChosenBatch] = []
        described: list[Schedule] = []
        try:
            if self._needs_cost() and self._cost_of(first) is None:
                self._runner.point_at(first)
                with self._runner.auditor.timing(Phase.AUDITING):
                    verdict.note_cost(measure_cost(self._runner.workspace, first))
            for context, request, peers in alike:
                prepared = None if self._against_size(context) else self._prepare(context, request)
                if prepared is None:
                    break
                choice, schedule = prepared
                chosen.append(ChosenBatch(choice, request, peers))
                described.append(schedule)
            if len(chosen) > 1 and verdict.audits.is_due:
                self._audit(verdict, chosen[:2], first)
            return self._run_chosen(chosen, described, first) if chosen else []
        except (NoProgressError, WaveletWarning):  # the user may have made warnings errors
            raise
        except Exception as error:
            self._note_failure(error, verdict, None)
            return []

    def _prepare(self, context: BatchContext, request: GradientRequest) -> tuple[BatchChoice, Schedule] | None:
        """Choose and audit a batch as if it ran alone. Return None if it is to be split."""

        def choose(retry: Retry) -> BatchChoice:
            choice = self._runner.chooser.choose(context, retry)
            if not choice.split.is_whole or choice.verdict is None:
                raise _RunsAlone
            return choice

        self._runner.keep_freed_memory()
        try:
            choice, schedule = self._runner.audit_only(context, request, choose)
        except _RunsAlone:
            return None
        # Even an audit of this very batch has not seen what the forwards before it will change.
        choice = choice._replace(refuses_new_program=choice.program is not None)
        return choice._replace(prepare=partial(self._runner.point_at, context)), schedule

    def _against_engine(self) -> Refusal | None:
        if self._waves == 1 or (self._is_cpu and torch.get_num_threads() == 1):
            return _ONE_WAVE
        if not self._is_cpu and self._options.streams != "separate":
            return _ONE_STREAM
        if self._runner.planner is not None:
            return _BUDGET
        if self._options.tuning.audit == 1:
            return _AUDITS_ALL
        return None if self._runner.released is None else _RELEASED

    def _against_model(self) -> Refusal | None:
        model = self._model
        model.refresh()
        if refusal := model.needs_plain_backward():
            return refusal
        is_compiled = model.is_compiled() or any(map(has_compiled_parts, model.others.values()))
        if is_compiled or not allows_function_mode(model.all_modules()):
            return _UNOBSERVED
        reason = self_tests.obstacle(self_tests.SECOND_WAVE) or self_tests.obstacle(self_tests.MICROBATCHES)
        return Refusal(Code.TORCH_INTERFACE, reason) if reason else None

    def _against_size(self, context: BatchContext) -> Refusal | None:
        """Return why the cost model predicts no gain, or None if it predicts one or is not consulted."""
        measured = self._cost_of(context) if self._predicts_gain else None
        if measured is None or not cost.MIN_WORK:  # `wavelet.testing.as_large_model` sets MIN_WORK to 0
            return None
        measured = measured.computed_in(arithmetic_of(self._model, self._options))
        threads = cost.wave_threads(is_on_gpu=False)
        is_large = cost.is_large(2 * context.elements * measured.per_element, threads)  # a pair at least
        if not is_large or measured.max_microbatches(context.elements, threads) < 1:
            return _TOO_SMALL
        if measured.is_convolutional:
            return _CONVOLUTIONAL
        return _SATURATED if measured.saturates_beside_another(context.elements, threads) else None

    def _needs_cost(self) -> bool:
        """Whether a forward's cost is needed: to predict the gain, or to tell an audit on a GPU about 16-bit casts."""
        return self._predicts_gain or (not self._is_cpu and self._options.tuning.audit is not None)

    def _has_16_bits(self, context: BatchContext) -> bool:
        """Whether the forward computes in 16 bits, which includes an autocast that a trainer has put inside it."""
        measured = self._cost_of(context)
        return self._runner.chooser.fast_paths.has_16_bits(context) or (measured is not None and measured.casts_weights)

    def _cost_of(self, context: BatchContext) -> cost.Cost | None:
        own = self.verdicts.get(context.kind)
        if own is not None and own.cost is not None:
            return own.cost
        split_verdict = self._runner.chooser.verdicts.get(context.kind)
        return None if split_verdict is None else split_verdict.evidence.cost

    def _schedule(self, num_batches: int) -> Schedule:
        threads = torch.get_num_threads()
        if not self._is_cpu or num_batches == 1:  # the streams of a GPU overlap what one thread launches
            return schedules.serial(num_batches, threads)
        return self._runner.chooser.scheduler.tick_tock(num_batches)

    def _audit(self, verdict: OverlapVerdict, pair: Sequence[ChosenBatch], first: BatchContext) -> None:
        setting = self._options.tuning.audit
        if setting is not None:
            self._runner.auditor.count()
            schedule = self._schedule(len(pair))
            tolerance = tolerance_on(first.model.device, has_16_bits=self._has_16_bits(first))
            with self._runner.auditor.timing(Phase.AUDITING):
                audit_pair(self._runner.workspace, self._streams, pair, schedule, tolerance)
        verdict.accept(first.number, setting if isinstance(setting, int) else None)

    def _run_chosen(
        self, chosen: Sequence[ChosenBatch], described: Sequence[Schedule], context: BatchContext
    ) -> list[tuple[Shares, Schedule]]:
        verdict = self.verdicts[context.kind]
        schedule = self._schedule(len(chosen))
        with OverlappedBatches(self._runner.workspace, self._streams, chosen) as work:
            work.run(schedule)
            num_run = len(work.attempts)
            if work.failure is not None:
                self._note_failure(work.failure, verdict, chosen[num_run].choice)
            work.commit()

        together = schedules.over_batches(schedule, num_run)
        results = []
        for attempt, alone in zip(work.attempts, described, strict=False):
            verdict.audits.count_batch()
            as_it_ran = attempt.choice._replace(schedule=together).conclude(None, awaits_audit=alone.audit is None)
            as_it_ran = replace(as_it_ran, reason=alone.reason, audit=alone.audit)
            self._runner.report(self._runner.listing.complete(as_it_ran, attempt.choice, context, Retry()))
            if num_run > 1:
                self._runner.note_overlap(None)
            results.append((attempt.gradient.shares, self._runner.schedule))
        return results

    def _note_failure(self, error: Exception, verdict: OverlapVerdict, choice: BatchChoice | None) -> None:
        """Update the verdict after an error. ``choice`` belongs to the batch whose forward raised, or is None."""
        if is_own_fault(error):
            if raises_faults():
                raise error
            warn(fault_report(error), ScheduleWarning)
        refusal = refusal_for(error, "the loss", " while they overlapped", Scope.UNTIL_RETRY)
        drop_frames(error)
        if choice is not None and isinstance(error, NewProgram):  # the runner audits it, and the overlap goes on
            choice.forget_checks()
            return
        if choice is not None and refusal.code is Code.LOSS_CHANGED:
            for feature in choice.features:
                feature.give_up(error, Retry())  # the next forward would no longer find the operator new
        if blames_fast_path(error):  # the failure may be due to this one batch
            refusal = refusal._replace(scope=Scope.UNTIL_RETRY)
        if refusal.code is Code.DIFFERENT_RESULT and verdict.audits.passed_at is not None:
            warn(
                f"batches no longer overlap, because {refusal.text}. Gradients since batch {verdict.audits.passed_at}, "
                "counting from 0, may differ from the plain loop's. To rule that out, pass the batches one by one.",
                ScheduleWarning,
            )
        verdict.refuse(refusal.of(Feature.OVERLAP))
