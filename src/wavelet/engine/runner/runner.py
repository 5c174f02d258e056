"""The retry loop for a batch: choose features, run, verify, and then commit, or give up a feature and repeat.

The loop knows no particular feature. The `Chooser` and a budget's planner say which features an `Attempt` has,
`Recovery` says which feature an error costs, and `Peers` keeps the other ranks in step.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from torch.optim import Optimizer

from wavelet._utils._torch import processor
from wavelet._utils._torch.wrappers import broadcast_buffers_early
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.devices import Device
from wavelet.devices.allocator import MemoryReuse
from wavelet.engine.common.options import Options
from wavelet.engine.runner.attempts.attempt import Attempt, Workspace
from wavelet.engine.runner.attempts.recovery import Recovery
from wavelet.engine.runner.attempts.rollback import Rollback
from wavelet.engine.runner.attempts.shares import GradientRequest, Shares
from wavelet.engine.runner.audit.auditor import Auditor, BatchAudit
from wavelet.engine.runner.audit.comparison import AuditAgain
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.choosing.chooser import Chooser
from wavelet.engine.runner.choosing.listing import Listing, described
from wavelet.engine.runner.choosing.released import ReleasedSplit
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.ranks.peers import Peers
from wavelet.exchange import Exchange
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.waves.executor import Executor
from wavelet.waves.schedules import Schedule

if TYPE_CHECKING:
    from wavelet.engine.runner.budget.planner import BudgetPlanner

logger = logging.getLogger("wavelet")
_MAX_ATTEMPTS = 100
"""Enough to give up each of about twenty features after several tries. A batch that needs more is going in circles."""
_REPLAYING = frozenset({Feature.RECOMPUTATION, Feature.INSIDE})
"""The features that rewind torch's random generator in every batch, to draw the same dropout masks again."""


class Runner:
    """Adds the gradient of a batch to ``.grad``. Under an asynchronous rule, each replica has a runner.

    Args:
        first: The runner of the first replica, with which this runner shares the results of checks and audits.

    Attributes:
        chooser: Chooses the features of each attempt.
        planner: Fits each choice into the memory budget; None without a budget.
        listing: Explains why each optimization was off.
        auditor: Compares batches with the plain loop.
        checkers: All components that call the loss without training.
        released: The way of splitting that a state of an earlier release prescribes, or None.
        batch_number: The number of the batch for which the loss is being called.
        is_skipping: Whether the last attempt skips tokens.
    """

    def __init__(
        self,
        model: Model,
        optimizer: Optimizer,
        device: Device,
        exchange: Exchange,
        options: Options,
        waves: int,
        first: Runner | None = None,
    ) -> None:
        self._model = model
        self._options = options
        executor = Executor(model.device, options.timeout)
        self.workspace = Workspace(model, device, options, executor, Rollback(model, device))
        has_budget = options.memory_limit is not None
        first_chooser = first.chooser if first else None
        self.chooser: Chooser = Chooser(model, device, options, waves, first=first_chooser, is_bounded=has_budget)
        self.planner: BudgetPlanner | None = None
        self._recovery_for: Callable[..., Recovery] = Recovery
        if has_budget:
            from wavelet.engine.runner.budget import planner, recovery  # the default path does not load them

            self.planner = planner.BudgetPlanner(self.workspace, optimizer, exchange, self.chooser, waves)
            self._recovery_for = partial(recovery.BudgetRecovery, self.planner)
        unbounded = self.chooser if self.planner is None else self.planner.ample.chooser
        self.listing: Listing = Listing(unbounded.fast_paths.parts, waves, first.listing if first else None)
        self.released: ReleasedSplit | None = None
        self.auditor: Auditor = Auditor(self.workspace, first.auditor.records if first else None)
        self.checkers = [self.chooser.splitter, self.chooser.fast_paths.skipper, self.auditor]
        if self.planner is not None:
            self.checkers += self.planner.meter, unbounded.splitter, unbounded.fast_paths.skipper
        self._reuse = MemoryReuse()
        self._logged: set[tuple[str, bool, str]] = set()
        self.schedule = Schedule("undecided")
        self.batch_number = 0
        self.is_skipping = False

    @property
    def is_comparing_real_run(self) -> bool:
        """Whether an audit compares the attempt that counts."""
        return self.auditor.is_comparing_real_run

    @property
    def is_auditing_whole_batch(self) -> bool:
        """Whether either side of the audit of a batch that is neither split nor skips is running."""
        return self.auditor.began_with_whole_batch and (self.auditor.checking or self.is_comparing_real_run)

    def run(self, context: BatchContext, request: GradientRequest, peers: Peers) -> Shares:
        """Run a batch, and return its loss and outputs."""
        return self._run(context, request, peers, declines_plain=False).gradient.shares

    def run_unless_plain(self, context: BatchContext, request: GradientRequest, peers: Peers) -> Shares | None:
        """Like `run`, but if the first choice is the plain loop, only count the batch and return None."""
        attempt = self._run(context, request, peers, declines_plain=True)
        return attempt.gradient.shares if attempt.has_begun else None

    def _run(self, context: BatchContext, request: GradientRequest, peers: Peers, *, declines_plain: bool) -> Attempt:
        self.point_at(context)
        self._prepare()
        audit = BatchAudit(self.auditor, context, request)
        recovery = self._recovery_for(self.workspace, request, peers, audit.standing)
        retry = recovery.retry
        with self._model.interference, peers.batch(retry):
            choice, attempt = self._try(
                lambda: self._choose(context, recovery.peers, retry),
                audit,
                recovery,
                trains=True,
                declines_plain=declines_plain,
            )
            awaits_audit = any(refusal.code is Code.NOT_AUDITED for refusal in retry.refusals.values())
            schedule = choice.conclude(attempt.obstacle, awaits_audit=awaits_audit or audit.waits_for_room)
            if self.planner is not None:
                self.planner.end_batch(choice)
                if not _REPLAYING.isdisjoint(choice.parts()):
                    self._model.note_interference(replays_dropout=True)
            if attempt.obstacle is not None:
                choice = choice._replace(refusals={**choice.refusals, Feature.SECOND_WAVE: attempt.obstacle})
            self.report(self.listing.complete(audit.end(choice, schedule, retry), choice, context, retry))
            retry.warn_of_fault()
            peers.finish(recovery.take_correction())
        return attempt

    def audit_only(
        self, context: BatchContext, request: GradientRequest, choose: Callable[[Retry], BatchChoice]
    ) -> tuple[BatchChoice, Schedule]:
        """Choose, audit and count a batch without training on it. The returned schedule has the audit's findings."""
        self.point_at(context)
        audit = BatchAudit(self.auditor, context, request)
        recovery = self._recovery_for(self.workspace, request, Peers(), audit.standing)
        with self._model.interference:
            choice, attempt = self._try(partial(choose, recovery.retry), audit, recovery, trains=False)
        recovery.retry.warn_of_fault()
        schedule = replace(choice.schedule, reason=choice.split.reason)
        return attempt.choice, audit.end(choice, schedule, recovery.retry)

    def report(self, schedule: Schedule) -> None:
        """Keep how the last batch ran, and log it if that is new."""
        self.schedule = schedule
        key = schedule.name, schedule.trimmed, schedule.reason
        if key not in self._logged:
            self._logged.add(key)
            logger.info("%s", schedule)

    def note_overlap(self, objection: Refusal | None) -> None:
        """Add to the schedule of the last batch why it has not overlapped the others of its update, or that it has."""
        reason = self.schedule.reason
        if objection is not None:
            reason += f"; batches do not overlap because {objection.text}"
        listed = *self.schedule.optimizations, described(Feature.OVERLAP, objection)
        self.schedule = replace(self.schedule, reason=reason, optimizations=listed)

    def point_at(self, context: BatchContext) -> None:
        """Note that the next calls of the loss function are for this batch."""
        self.batch_number = context.number

    def check_without_training(self, context: BatchContext) -> None:
        """For benchmarks: run the checks and the audits that a batch would cause, and count it as if it had run."""
        choice, schedule = self.audit_only(
            context, GradientRequest.constant(1.0), partial(self._choose, context, Peers())
        )
        if choice.verdict is not None:
            choice.verdict.count_batch(was_split=choice.is_checked_split)
        self.schedule = replace(self.schedule, audit=schedule.audit)

    def keep_freed_memory(self) -> None:
        """Let the CPU's allocator reuse the memory that a batch frees, which pays for all but tiny batches."""
        if self._model.device.type == "cpu":
            self._reuse.start(self._model.parameters)

    def close(self) -> None:
        """End the threads, and stop keeping freed memory."""
        self.workspace.executor.close()
        if self.planner is not None:
            self.planner.inside.executor.close()
        self._reuse.stop()

    def findings(self) -> dict[str, Any]:
        """Return what the checks and the audits have found, as plain values."""
        audits = self.auditor.records.state_dict()
        return {**self.chooser.state_dict(), "audits": audits, "processor": processor.current().signature()}

    def load_findings(self, findings: dict[str, Any]) -> None:
        """Restore the result of `findings`."""
        self.chooser.load_state_dict(findings)
        self.auditor.records.load_state_dict(findings.get("audits", {}))
        if _is_other_processor(findings):
            self.chooser.decide_anew()

    def state_dict(self) -> dict[str, Any]:
        """Return what decides how later batches run, and what forwards have left in the model."""
        return {
            **self.workspace.rollback.state_dict(),
            "in_place": {
                **self.findings(),
                "budget": self.planner and self.planner.state_dict(),
                "released": self.released and self.released.state_dict(),
            },
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned, or what an earlier release saved."""
        self.workspace.rollback.load_state_dict(state)
        decisions = state.get("in_place") or {"verdicts": {}, "released": ReleasedSplit.of(state).state_dict()}
        self.load_findings(decisions)
        if self.planner is not None and decisions.get("budget"):
            self.planner.load_state_dict(decisions["budget"], is_other_processor=_is_other_processor(decisions))
        keeps_split = decisions["released"] and not self._options.tuning.is_explicit
        self.released = ReleasedSplit.from_state(decisions["released"]) if keeps_split else None

    def _prepare(self) -> None:
        """Do what must happen once for each batch, before its first choice."""
        if self._model.is_stale():
            self._model.refresh()
        if self.chooser.passes_ddp_late and len(self._model.wrappers) == 1:
            broadcast_buffers_early(self._model.wrappers[0])  # the checks and the forwards need them
        if self.planner is not None:
            self.planner.inside.begin_batch()

    def _try(
        self,
        choose: Callable[[], BatchChoice],
        audit: BatchAudit,
        recovery: Recovery,
        *,
        trains: bool,
        declines_plain: bool = False,
    ) -> tuple[BatchChoice, Attempt]:
        """Give features up until a choice passes. Return it and its attempt, which has run if the batch ``trains``."""
        for number in range(2 * _MAX_ATTEMPTS):
            attempt = None
            recovery.clean_up()
            self._model.last_search.take()  # the user's code may have run since
            try:
                if number == _MAX_ATTEMPTS:  # as after any fault of ours, the batch then runs plainly
                    raise AssertionError(f"{number} attempts at one batch have failed")
                choice = choose()
                if (attempt := audit.candidate(choice)) is not None:
                    if trains and (real := audit.commit_real_run(choice, attempt, recovery.peers)):
                        return real.choice, real
                    audit.compare(choice, attempt)
                    attempt = None
                choice = recovery.peers.agree_on(choice)
                self.is_skipping = choice.skips
                attempt = recovery.next_attempt(audit.watching(choice))
                # After a failure, only a plain run inside the runner can show whether a feature was at fault.
                is_declined = declines_plain and number == 0 and not choice.features
                if trains and not is_declined:
                    with attempt:  # which is undone unless it is committed
                        attempt.run()
                        attempt.verify()
                        attempt.commit()
                return choice, attempt
            except Exception as error:
                if not recovery.prepare_retry(error, attempt):
                    raise
            finally:
                self._model.last_search.take()
        recovery.peers.abandon_choice()
        raise RuntimeError(
            "every attempt at this batch has failed, even without optimizations. The fault is Wavelet's, so please "
            "report it. To go on, pass waves=1 and no budget."
        )

    def _choose(self, context: BatchContext, peers: Peers, retry: Retry) -> BatchChoice:
        """Choose the next attempt, which may run checks and measure memory."""
        imposed = peers.imposed_choice(retry)
        if imposed is not None and self.planner is None:
            self._model.interference.begin(self._model.parameters)
            return imposed
        released = None
        if self.released is not None and not (retry.must_stay_whole or self._model.calls_outside_ddp()):
            released = self.released.choose(context)
        if plain := self.chooser.shortcut(context):
            return released or plain

        self._model.refresh()
        self.keep_freed_memory()
        self._model.interference.begin(self._model.parameters)
        num_checks = self._num_checks()
        choice = self._choose_by_checks(context, retry, imposed, released)
        if self._num_checks() > num_checks and self._model.note_interference():
            raise AuditAgain  # the check has shown nothing, and the next choice warns of the cause
        return choice

    def _num_checks(self) -> int:
        return sum(checker.num_checks for checker in self.checkers)

    def _choose_by_checks(
        self, context: BatchContext, retry: Retry, imposed: BatchChoice | None, released: BatchChoice | None
    ) -> BatchChoice:
        if self.planner is None:
            return released or self.chooser.choose(context, retry)
        choice = self.planner.choose(context, retry, given=imposed or released)
        return choice._replace(prepare=released.prepare) if released else choice


def _is_other_processor(findings: dict[str, Any]) -> bool:
    """Whether findings were made on another processor. Those of state version 8 and before do not say."""
    return findings.get("processor") not in (None, processor.current().signature())
