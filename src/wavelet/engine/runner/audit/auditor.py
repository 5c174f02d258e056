"""Decides when a batch is audited against the plain loop, and which feature is turned off after a mismatch.

1. An audit is due at the intervals that the options ask for, once the weights have first moved, after a check has
   passed, and for a batch whose program, data or features are new.
2. Only results are compared. After a mismatch the batch gives up its first feature, and is chosen and audited again.
3. When the batch then passes, or has no feature left, the feature that went last is at fault. That feature stays off
   for this kind of batch, and the others come back with the next batch, which is audited too.
4. An audit that cannot be made permits nothing. The fast path waits unless an earlier audit covers the batch, and
   microbatches rely on their gradient check. That check is repeated, also if the audit fits only one microbatch.
5. Only a part of a large batch is audited in the first batches under a budget, or if the first update alone has made
   the audit due (a *routine* audit).
6. Under ``audit=None``, skipping is still compared on four samples whenever its check has passed.
7. Where `real_run` allows it, the real attempt is compared, so that the batch runs twice and not three times.
8. If a batch raises with some features and runs without them, those features wait for audits at growing intervals.

For example, a batch has the fast dropout, skipping and two waves, and skipping is wrong. It fails with all three, fails
without the fast dropout, and passes without skipping. Later batches have the fast dropout and two waves.
"""

from __future__ import annotations

import gc
import logging
from dataclasses import replace

from wavelet._utils.phases import Phase
from wavelet.decisions.refusal import Code, Feature, NeedForOneCall, Refusal, Refused, Scope
from wavelet.decisions.stored import ByKind
from wavelet.engine.runner.attempts.attempt import Attempt, Workspace
from wavelet.engine.runner.attempts.shares import GradientRequest
from wavelet.engine.runner.audit import parts, real_run
from wavelet.engine.runner.audit.baseline import Difference, Inconclusive, NoRoom, Unrepeatable, warn_of_failure
from wavelet.engine.runner.audit.comparison import AuditAgain, BatchComparison
from wavelet.engine.runner.audit.records import AuditRecord, fingerprint_of_weights, is_wider, traits_of, widths_of
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.choosing.chooser import notes_on
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.ranks.peers import Peers
from wavelet.model.program import Program
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.optimizations.microbatches.split import NOT_FASTER
from wavelet.safety.state.rehearsal import CheckClock
from wavelet.waves.schedules import Audit, Schedule

logger = logging.getLogger("wavelet")
_UNREPEATABLE = NeedForOneCall(
    "the loss gives another result each time that it is called on the same batch, so the extra calls of checks and "
    "audits have advanced some state of its own beyond the plain loop's",
    "Move what changes from call to call out of the loss, and add it to the batch",
)
_START = 2
"""How many batches, around the first update, get a brief audit under a budget, where batches tend to be huge."""
_FEW_SAMPLES = 4
"""The number of samples that are compared under ``audit=None``. A loss may need pairs, or pairs of pairs."""


class AuditFailed(Refused):
    """The optimized run may differ from the plain loop. The refusal names the feature to give up next."""


class Auditor(CheckClock):
    """Keeps what the audits of one engine have found, in its ``records``.

    Args:
        records: The audit history of each kind of batch, if it is shared with the auditor of another replica.

    Attributes:
        is_watched: Whether the user's code reads ``engine.checking``, and so omits side effects in the extra calls.
        is_comparing_real_run: Whether the running attempt is the real one, and is compared all the same.
        began_with_whole_batch: Whether the first choice of the latest audit neither splits nor skips. Later choices do
            not change this flag, since they are compared with the same run of the plain loop.
    """

    def __init__(self, workspace: Workspace, records: ByKind[AuditRecord] | None = None) -> None:
        self._workspace = workspace
        self.records = ByKind(AuditRecord) if records is None else records
        self.is_watched = False
        self.is_comparing_real_run = False
        self.began_with_whole_batch = False

    @property
    def num_failed_runs(self) -> int:
        """The number of attempts that have raised, whether they were real or an audit's."""
        return self._workspace.executor.num_failures

    def note_watched(self) -> None:
        """Note a read of ``engine.checking``."""
        self.is_watched = True

    def commit_if_equal(self, comparison: BatchComparison, real: Attempt) -> Difference | None:
        """Run a real attempt, and commit it if it matches the plain loop. It is timed as a step, not as an audit."""
        self.is_comparing_real_run = True
        try:
            return real_run.commit_if_equal(real, comparison.baseline)
        finally:
            self.is_comparing_real_run = False

    def refusals(self, context: BatchContext) -> list[Refusal]:
        """Return the features that a batch must do without from its first attempt on."""
        if not any(record.refusals for record in self.records.values()):  # a tiny model never needs the kind
            return []
        self._workspace.model.refresh()
        record = self.records.get(context.kind)
        return [] if record is None else record.standing_refusals()

    def comparison_for(
        self, context: BatchContext, first: BatchChoice, request: GradientRequest, max_samples: int | None
    ) -> BatchComparison:
        """Return the comparison that serves all choices for a batch, starting with the choice ``first``."""
        self.began_with_whole_batch = first.split.is_whole and not first.skips
        record, is_first = self.records[context.kind], not self.num_checks
        return BatchComparison(self._workspace, context, record, request, max_samples, is_first=is_first)


class BatchAudit:
    """The audit of one batch, over all of its attempts.

    The runner passes each ``choice`` of microbatches and features to `candidate`. If that returns an attempt, the
    choice must pass `commit_real_run` or `compare`. The runner calls `end` once the batch has run.

    Attributes:
        standing: The refusals of earlier audits, whose features are off from the first attempt on.
    """

    def __init__(self, auditor: Auditor, context: BatchContext, request: GradientRequest) -> None:
        self._auditor = auditor
        self._context = context
        self._request = request
        self.standing = auditor.refusals(context)
        self._is_off = context.tuning.audit is None
        self._is_routine = False  # whether nothing but the first update has made the audit due
        self._record: AuditRecord | None = None  # once a choice has had a feature
        self._comparison: BatchComparison | None = None
        self._suspect: Refusal | None = None  # the feature that was given up last after a mismatch
        self._waiting: list[Refusal] = []  # the features that were given up for want of an audit
        self._passed: Audit | None = None
        self._tried: set[Feature] = set()  # the features of all of its attempts
        self._remedies: dict[Feature, str] = {}
        self._traits: tuple[BatchChoice, set[str]] | None = None  # the last choice, and the data's traits under it
        self._has_new_program = False
        self._may_compare_real_run = not self._is_off  # tried only once
        self._has_asked_for_check = False
        self._obstacle = ""  # why the audit was inconclusive
        self._lacks_room = False  # whether that obstacle is the budget
        self._num_earlier_failures = auditor.num_failed_runs  # before the last choice; `Recovery` has freed those

    @property
    def waits_for_room(self) -> bool:
        """Whether the batch does without a feature only until an audit has room for it."""
        return any(refusal.code is Code.OVER_BUDGET for refusal in (*self.standing, *self._waiting))

    def candidate(self, choice: BatchChoice) -> Attempt | None:
        """If a choice must be audited before it runs, run the plain loop and return the attempt to `compare` with it.

        Raises:
            AuditFailed: The audit cannot be made, and a feature needs one.
        """
        self._tried.update(choice.parts())
        self._num_earlier_failures = self._auditor.num_failed_runs
        if not self._is_audited(choice):
            return None
        choice = self._as_compared(choice)
        self._record = record = self._auditor.records[self._context.kind]
        self._remedies.update((feature.name, feature.remedy) for feature in choice.features)
        if not self._is_due(record, choice):
            return None
        if not self._obstacle:
            if self._comparison is None:
                max_samples = self._max_samples(record, choice)
                self._comparison = self._auditor.comparison_for(self._context, choice, self._request, max_samples)
            try:
                with self._auditor.timing(Phase.AUDITING):
                    return self._comparison.candidate(choice._replace(program=self._audited_program(record)))
            except Inconclusive as error:
                self._obstacle = str(error)
                self._lacks_room = isinstance(error, NoRoom)
            except AuditAgain:
                raise
            except Exception:  # the recovery reports it, and the next attempt must not meet it again
                self._obstacle = "Wavelet's own code has raised"
                raise
        self._do_without_audit(choice)
        return None

    def commit_real_run(self, choice: BatchChoice, candidate: Attempt, peers: Peers) -> Attempt | None:
        """Try to pass the audit with the real attempt in place of the `candidate`. Return it if it is committed."""
        assert self._comparison is not None
        assert self._record is not None
        may_try = self._may_compare_real_run and not self._auditor.is_watched and not peers.sends
        self._may_compare_real_run = False
        compared = self._comparison.for_real_run(choice) if may_try else None
        if compared is None:
            return None
        needs_more_padding = choice.awaits_whole_batch or not self._is_routine
        with self._auditor.timing(Phase.AUDITING):  # this comes first, since the last call must be the real one
            if needs_more_padding and not self._comparison.passes_with_more_padding(candidate):
                return None
        compared = compared._replace(program=self._record.program, refuses_new_program=self._is_routine)
        real = Attempt(candidate.workspace, compared, self._request, peers, is_repeated=True)
        difference = self._auditor.commit_if_equal(self._comparison, real)
        if difference is None:
            return None
        self._auditor.count()
        self._note_pass(choice, real, difference)
        return real

    def compare(self, choice: BatchChoice, candidate: Attempt) -> None:
        """Run the `candidate` for a choice, and compare its results with the plain loop's.

        Raises:
            AuditFailed: The candidate differs from the plain loop.
            Exception: Any error that the candidate raises.
        """
        assert self._comparison is not None
        choice = self._as_compared(choice)
        model = self._context.model
        # A routine audit need not repeat the first audit's comparison on samples with more padding, and completing a
        # check includes that comparison.
        needs_more_padding = not (self._is_routine or choice.awaits_whole_batch)
        try:
            with self._auditor.timing(Phase.AUDITING):
                difference = self._comparison.compare(candidate)
                if difference.is_rounding and needs_more_padding:
                    difference = self._comparison.fault_with_more_padding(candidate) or difference
            if interference := model.interference.cause():
                raise Unrepeatable(interference.cause)
        except Inconclusive as inconclusive:
            self._obstacle = str(inconclusive)
            if isinstance(inconclusive, Unrepeatable):  # the chooser warns, and calls the loss once if it can
                model.note_need_for_one_call(model.interference.cause() or _UNREPEATABLE)
                raise AuditAgain from None
            self._do_without_audit(choice)
            return
        finally:
            num_audits = 0 if self._is_off else 1  # without audits, the comparison belongs to a check
            self._auditor.count(num_audits + sum(feature.num_checks for feature in candidate.choice.features))
        assert self._record is not None
        self._has_new_program |= self._suspect is None and self._record.program.has_grown
        if not difference.is_rounding:
            suspect = _suspect_in(choice, candidate.choice)
            self._fail(difference.refusal_of(suspect, skips=suspect is choice.skipper))
        if candidate.choice.split.is_whole:
            self._check_split_again(choice)
        self._note_pass(choice, candidate, difference)

    def watching(self, choice: BatchChoice) -> BatchChoice:
        """Return the choice for the real attempt, whose forwards are compared with the audited program."""
        if choice.awaits_whole_batch:  # there was no audit after all
            raise AuditAgain
        if self._record is None or self._is_off or not self._is_audited(choice):
            return choice
        return choice._replace(program=self._record.program, refuses_new_program=not self._is_program_settled())

    def end(self, choice: BatchChoice, schedule: Schedule, retry: Retry) -> Schedule:
        """Count a batch that has run, and return its schedule with what the audits say."""
        self._free_failed_trials()
        record = self._record
        raised = self._refusals_after_errors(choice, retry)
        if record is None and (self.standing or raised):
            record = self._auditor.records[self._context.kind]
        if record is None:
            return schedule
        earlier = record.last
        self._note_outcome(record, self._as_compared(choice), raised)
        # If this is the first batch of its program, all is well, and the schedule has the reason.
        if self._suspect is not None and earlier is not None and not self._has_new_program:
            warn_of_failure(self._suspect, self._context.number, earlier, self._remedies.get(self._suspect.feature, ""))

        audit = None if self._is_off else record.last
        clauses = filter(None, [schedule.reason, *notes_on(record.refusals)])
        return replace(schedule, reason="; ".join(clauses), audit=audit)

    def _is_audited(self, choice: BatchChoice) -> bool:
        tuning = self._context.tuning
        if choice.is_shortcut or choice.split.is_forced:  # by forcing a split, the user has accepted another gradient
            return False
        if self._is_off:
            return any(feature.awaits_comparison() for feature in choice.features)
        is_one_call_promised = tuning.microbatches == 1 and tuning.audit == "auto"
        return choice.changes_forward if is_one_call_promised else bool(choice.features)

    def _as_compared(self, choice: BatchChoice) -> BatchChoice:
        """Under ``audit=None`` only the fast path is compared, unless a budget needs the microbatches."""
        if not self._is_off or choice.room is not None:
            return choice
        skipping = tuple(feature for feature in choice.features if feature.skips)
        return BatchChoice.plain(self._context.batch, NOT_FASTER)._replace(features=skipping)

    def _is_program_settled(self) -> bool:
        """Whether another audit could show no more of this batch's program."""
        return bool(self._obstacle) or (self._passed is not None and not self._is_routine)

    def _audited_program(self, record: AuditRecord) -> Program:
        """Return where the audit records the code that it sees.

        A routine audit may take few samples, so its record is discarded, and new code gets an audit of its own.
        """
        return Program() if self._is_routine else record.program

    def _is_due(self, record: AuditRecord, choice: BatchChoice) -> bool:
        if record.program.has_grown:
            self._has_new_program |= self._suspect is None  # with fewer features, other lines run anyway
            record.note_new_program()
            record.note_size(parts.MeasuredSize())
            if self._is_routine:
                self._is_routine = False
                self._passed = None
        if record.awaits_update:
            was_due = record.timing.is_due or self._is_new(record, choice)
            record.note_weights(fingerprint_of_weights(self._context.model))
            self._is_routine = record.timing.is_due and not was_due
        if self._is_off or not self._traits_of(choice) <= record.traits:
            return True
        if self._suspect is not None and self._passed is None:
            return True
        if self._passed is not None or self._obstacle:
            return False
        return record.timing.is_due or self._is_new(record, choice)

    def _is_new(self, record: AuditRecord, choice: BatchChoice) -> bool:
        """Whether a choice or its batch differs from those of the earlier audits."""
        context = self._context
        if self._is_off or not self._traits_of(choice) <= record.traits:
            return True
        is_evaluated_again = record.last is not None and record.last.batch == context.number  # as by L-BFGS
        was_checked = any(feature.checked_at() == context.number for feature in choice.features)
        if was_checked and not is_evaluated_again:
            return True
        return is_wider(widths_of(context), record.widths, choice)

    def _free_failed_trials(self) -> None:
        """A trial that has raised leaves its frames in a reference cycle, with activations and views of all weights."""
        if self._auditor.num_failed_runs > self._num_earlier_failures:
            gc.collect()

    def _max_samples(self, record: AuditRecord, choice: BatchChoice) -> int | None:
        """Return how many samples the audit has time for, or None for all."""
        if self._is_off:
            return _FEW_SAMPLES
        is_start_under_budget = choice.room is not None and record.timing.num_batches < _START
        is_brief = self._is_routine or (is_start_under_budget and self._context.tuning.audit == "auto")
        return parts.samples_in_time(self._context, choice) if is_brief else None

    def _traits_of(self, choice: BatchChoice) -> set[str]:
        if self._traits is None or self._traits[0] is not choice:  # each batch asks three times
            self._traits = choice, traits_of(self._context, choice)
        return {feature.value for feature in choice.parts()} | self._traits[1]

    def _note_pass(self, choice: BatchChoice, compared: Attempt, difference: Difference) -> None:
        assert self._comparison is not None
        self._passed = Audit(self._context.number, difference.error, self._comparison.share)
        for feature in compared.choice.features:
            feature.note_audited(has_all_features=self._suspect is None)
        self._settle(choice)

    def _settle(self, choice: BatchChoice) -> None:
        """Remember a choice as audited, and free the reference's outputs before the real attempt."""
        assert self._record is not None
        self._comparison = None
        if self._record.program.has_grown:
            self._record.note_new_program()
        self._record.note_batch(self._traits_of(choice), widths_of(self._context))

    def _fail(self, refusal: Refusal) -> None:
        assert self._suspect is None or self._suspect.feature is not refusal.feature, "a refusal was ignored"
        self._suspect = refusal
        raise AuditFailed(*refusal)

    def _do_without_audit(self, choice: BatchChoice) -> None:
        """Go on with the features that were compared in another way or before, unless one of them has just failed."""
        assert self._record is not None
        if self._suspect is not None and self._passed is None:
            self._fail(self._suspect.of(choice.parts()[0]))
        waiting = [part for feature in choice.features for part in feature.unchecked_parts()]
        if waiting and (self._record.last is None or self._is_new(self._record, choice)):
            text = f"the batch could not be audited, as {self._obstacle}"
            code = Code.OVER_BUDGET if self._lacks_room else Code.NOT_AUDITED
            self._waiting.append(Refusal(code, text, waiting[0], Scope.UNTIL_RETRY))
            raise AuditFailed(*self._waiting[-1])
        self._check_split_again(choice)
        self._settle(choice)

    def _check_split_again(self, choice: BatchChoice) -> None:
        """Have the gradient check repeated after an audit that has not compared microbatches.

        Otherwise the audit would vouch for a loss that has begun to mix samples.
        """
        verdict = choice.split.verdict
        if verdict is None or choice.split.is_whole or self._is_off or self._is_routine or self._has_asked_for_check:
            return
        if verdict.checks.passed_at != self._context.number:
            self._has_asked_for_check = True
            verdict.forget()
            raise AuditAgain

    def _refusals_after_errors(self, choice: BatchChoice, retry: Retry) -> list[Refusal]:
        """Return refusals of the features with which the batch raised (rule 8), given the choice that finally ran."""
        errors = {refusal.code: refusal for refusal in retry.refusals.values() if refusal not in self.standing}
        error = errors.get(Code.OWN_FAULT) or errors.get(Code.RAISED)
        if error is None:
            return []
        if error.code is Code.RAISED and Feature.TOKENS in self._tried:
            return []  # the verdicts on skipping and on splitting remember an error of the loss themselves
        suspects = self._tried.difference(choice.parts())
        needs_microbatches = choice.room is not None or self._context.tuning.forces_microbatches
        if error.code is Code.RAISED or needs_microbatches:
            suspects = {feature for feature in suspects if feature.is_part_of_fast_path}
        return [error._replace(feature=feature, scope=Scope.UNTIL_RETRY) for feature in sorted(suspects)]

    def _note_outcome(self, record: AuditRecord, choice: BatchChoice, raised: list[Refusal]) -> None:
        setting = self._context.tuning.audit
        period = setting if isinstance(setting, int) else None
        if raised:
            record.note_inconclusive(None)
        elif self._passed is not None:
            if record.timing.num_batches == 0 and setting == "auto":
                record.note_first_weights(fingerprint_of_weights(self._context.model))
            record.note_pass(self._passed, period)
        elif self._obstacle:
            logger.info("Batch %d is not audited, because %s.", self._context.number, self._obstacle)
            record.note_inconclusive(period)
        if self._passed is not None or self._obstacle:
            record.note_left_out(self._tried.difference(choice.parts()))
        if self._is_program_settled():
            record.program.note_audited()  # what only the real forward calls, no audit can see
        elif record.program.has_grown:
            record.note_new_program()
        record.timing.count_batch()

        for refusal in (*self._waiting, *raised):
            record.note_refusal(refusal)
        if self._suspect is not None:
            record.note_refusal(self._suspect)
        has_seen_all = self._passed is not None and self._passed.share == 1 and not self._is_off
        if has_seen_all and choice.split.verdict is not None:
            choice.split.verdict.note_audited(record.timing.due_at - record.timing.num_batches)


def _suspect_in(choice: BatchChoice, failed: BatchChoice) -> Feature:
    """Return the part of ``choice`` that its ``failed`` run makes most suspect. A tie goes to the earlier part."""
    suspicion = {part: feature.suspicion(part) for feature in failed.features for part in feature.parts()}
    return max(choice.parts(), key=lambda part: suspicion.get(part, 0))
