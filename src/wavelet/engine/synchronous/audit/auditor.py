"""Deciding when a batch is audited, and what a mismatch costs.

1. An audit is due at the intervals that the options ask for, and whenever a check has run, since the program or the
   data may then be new.
2. It compares only results. After a mismatch the batch gives up its first feature, and is chosen and audited again.
3. When it then passes, or has become the plain loop, the feature that went last is at fault. That one stays off for
   this kind of batch, and the others come back with the next batch, which is audited too.

For example, a batch has the fast dropout, skipping and two waves, and skipping is wrong. It fails with all three, fails
without the fast dropout, and passes without skipping. Later batches have the fast dropout and two waves.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.devices import Device
from wavelet.engine.synchronous.attempt import Attempt, Workspace
from wavelet.engine.synchronous.audit.outcome import difference, gradient_error
from wavelet.engine.synchronous.audit.records import AuditRecord, BatchAudit
from wavelet.engine.synchronous.audit.runs import Reference, run_candidate, run_plainly
from wavelet.engine.synchronous.choice import BatchChoice
from wavelet.engine.synchronous.context import BatchContext
from wavelet.waves.checks.probe import TOLERANCE, TOLERANCE_IN_16_BITS, TOLERANCE_ON_GPU
from wavelet.waves.faults import is_own_fault
from wavelet.waves.microbatches.padding import find_sides
from wavelet.waves.microbatches.rows import Rows, fields_of
from wavelet.waves.refusal import Code, Feature, Refusal, Refused, Scope
from wavelet.waves.schedules import Audit

logger = logging.getLogger("wavelet")

_ROUNDING_MARGIN = 4
"""How many times the plain loop's own difference between two orders of its samples still counts as rounding."""
_MAX_ROUNDING = 20
"""In tolerances. A larger difference shows that the order matters to the loss, and is no rounding."""
_CHANNELS_LAST_ROUNDING = 0.1
"""What ``channels_last=True`` accepts. BatchNorm's coarser sums switch ReLUs, which moves gradients by up to 5%."""


class AuditFailed(Refused):
    """The chosen way differs from the plain loop. Its feature is the next to do without."""


class Auditor:
    """Audits the batches of one engine.

    Attributes:
        checking: whether the loss function is being called for an audit.
        num_checks, seconds: how many comparisons it has made, and how long they took.
    """

    def __init__(self, workspace: Workspace, device: Device) -> None:
        self._workspace = workspace
        self._device = device
        self._tuning = workspace.options.tuning
        self._records: dict[str, AuditRecord] = {}
        self.checking = False
        self.num_checks = 0
        self.seconds = 0.0

    def begin(self, context: BatchContext, num_checks: int) -> BatchAudit:
        """Start on a batch, given how many checks the chooser has run so far."""
        self._workspace.model.refresh()  # its kind depends on the modules
        return BatchAudit(context, self._records.setdefault(context.kind, AuditRecord()), num_checks)

    def prepare(self, audit: BatchAudit, choice: BatchChoice, num_checks: int) -> bool:
        """Run the plain loop if this choice must be audited before it runs, and return whether it can and must be."""
        if audit.is_settled or not self._features_of(choice):
            return False
        if choice.split.is_forced:  # the user has accepted another gradient
            return False
        may_be_new = num_checks > audit.checks_before
        has_failed = audit.suspect is not None
        if not (audit.record.timing.is_due or may_be_new or has_failed):
            return False
        with self._checking():
            audit.note_reference(audit.reference or self._reference(audit.context.batch))
        return audit.reference is not None

    def audit(self, audit: BatchAudit, candidate: Attempt) -> None:
        """Compare an attempt with the plain loop, after `prepare`.

        Raises:
            AuditFailed: they differ.
            Exception: whatever the attempt raises.
        """
        assert audit.reference is not None
        with self._checking():
            self._compare(audit, audit.reference, candidate)

    def end(self, audit: BatchAudit) -> Audit | None:
        """Count a batch that has run, and return the last audit of its kind."""
        record = audit.record
        earlier = record.last
        if audit.passed is not None:
            record.note_pass(audit.passed, self._period(record))
        record.timing.count_batch()
        if audit.suspect is not None:
            record.note_fault(audit.suspect)
            _warn_of_failure(audit.suspect, audit.context.number, earlier)
        return record.last

    def state_dict(self) -> dict[str, Any]:
        """Return the records as plain values."""
        return {kind: record.state_dict() for kind, record in self._records.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        self._records = {kind: AuditRecord.from_state(stored) for kind, stored in state.items()}

    @contextmanager
    def _checking(self) -> Iterator[None]:
        started = time.perf_counter()
        self.checking = True
        try:
            yield
        finally:
            self.checking = False
            self.seconds += time.perf_counter() - started

    def _reference(self, batch: Any) -> Reference | None:
        """Run the plain loop. If that is not possible the batch is not audited, and raises its own errors later."""
        try:
            reference = run_plainly(self._workspace, self._device, batch)
        except Exception as error:
            if is_own_fault(error) and not isinstance(error, OSError):
                raise
            logger.warning("A batch is not audited, since the plain loop could not be run beside it: %s", str(error))
            return None
        return reference if reference.outcome.is_finite else None

    def _compare(self, audit: BatchAudit, reference: Reference, candidate: Attempt) -> None:
        context, model = audit.context, self._workspace.model.module
        self.num_checks += 1
        found = run_candidate(candidate, self._device, reference.trained)
        fields = fields_of(context.batch)
        paddings = [side.padding(fields) for side in find_sides(context.batch, context.padding_ids)]
        error, name = difference(model, found, reference.outcome, paddings)

        tolerance = self._tolerance(reference, candidate.choice)
        if error > tolerance and error > _ROUNDING_MARGIN * self._rounding(audit, reference, tolerance):
            text = f"an audit has found the {name} to differ from the plain loop's by {error:.2g} of its size"
            feature = self._features_of(candidate.choice, has_run=True)[0]
            refusal = Refusal(Code.DIFFERENT_RESULT, text, feature, Scope.FOREVER)
            audit.note_mismatch(refusal)
            raise AuditFailed(*refusal)
        audit.note_match(error)

    def _period(self, record: AuditRecord) -> int | None:
        """Return after how many batches the next audit is due; None for the growing intervals of the checks."""
        if isinstance(self._tuning.audit, int):
            return self._tuning.audit
        # Terms and adapters that start at zero have a gradient once the weights have moved.
        return None if record.timing.num_batches else self._workspace.options.settings.accumulate

    def _tolerance(self, reference: Reference, choice: BatchChoice) -> float:
        has_channels_last = choice.fast is not None and Feature.CHANNELS_LAST in choice.fast.ledger.used
        if has_channels_last and self._tuning.asks_for_channels_last:
            return _CHANNELS_LAST_ROUNDING
        if reference.is_rounded:
            return TOLERANCE_IN_16_BITS
        return TOLERANCE if self._workspace.model.device.type == "cpu" else TOLERANCE_ON_GPU

    def _rounding(self, audit: BatchAudit, reference: Reference, tolerance: float) -> float:
        """Measure how much the plain loop's gradient changes with its samples in reverse; 0 if that is no rounding."""
        rows = audit.context.rows
        if not isinstance(rows, Rows) or reference.is_rounded:
            return 0.0
        if audit.rounding is None:
            model = self._workspace.model.module
            in_reverse = self._reference(rows.select(list(reversed(range(rows.size)))))
            audit.note_rounding(gradient_error(model, in_reverse.outcome, reference.outcome) if in_reverse else 0.0)
        assert audit.rounding is not None
        is_rounding = audit.rounding <= _MAX_ROUNDING * tolerance
        return audit.rounding if is_rounding else 0.0

    def _features_of(self, choice: BatchChoice, *, has_run: bool = False) -> list[Feature]:
        """Return the features of a choice, with those first that others do not need and that gain the least."""
        features = []
        if choice.schedule.waves > 1 and not self._workspace.model.wrappers:  # DDP needs the backwards joined
            features.append(Feature.SECOND_WAVE)
        if choice.fast is not None:
            parts = {*choice.fast.parts}
            if has_run:
                parts &= {*choice.fast.ledger.used, Feature.SELECTION, Feature.TOKENS}
            features += sorted(parts - {Feature.TOKENS}) + sorted(parts & {Feature.TOKENS})
        if choice.split.is_trimmed:
            features.append(Feature.TRIM)
        if not choice.split.is_whole:
            features.append(Feature.SPLIT)
        if has_run and not features:  # a part that has changed no operator is the only difference that is left
            assert choice.fast is not None
            features += sorted(choice.fast.parts)
        return features


def _warn_of_failure(refusal: Refusal, batch_number: int, passed: Audit | None) -> None:
    since = f" Results since the audit of batch {passed.batch} may differ from the plain loop's." if passed else ""
    warn(
        f"at batch {batch_number}, counting from 0, {refusal.text}. That batch and later ones do without the feature "
        f"{refusal.feature.value!r}.{since}",
        ScheduleWarning,
    )
