"""Verifies what forwards have done before their gradient is used. A whole batch is tested only for rule 1.

A check has seen a few batches, and the loss may do something else in any other. So in each split batch:

1. No forward may change a module or a parameter, since it would do so once for each microbatch.
2. No forward may replay its dropout masks, or run a backward.
3. The loss may have only the kinds of operator, the terms and the coefficients that were checked.
4. No gradient may reach the padding that is left, since the padding that was trimmed would have got one too.
5. The loss may not begin to change its own variables, as one does that logs from some step on.

For example, a loss that adds a penalty from step 100 on has a second term there. Rule 3 fails after the first
microbatch, the attempt is undone, and the batch is checked again with both terms.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Set
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import NoReturn

from torch import Tensor, nn

from wavelet._utils._torch.tensors import without_dispatch_modes
from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.decisions.refusal import Code, NeedForOneCall, Refusal, Refused, Scope
from wavelet.devices.host import Alarms
from wavelet.model.graph import Graph
from wavelet.model.module_tree import ModuleTree
from wavelet.model.outputs import without_caches
from wavelet.model.program import Program
from wavelet.optimizations.microbatches.coefficients import Coefficients
from wavelet.optimizations.microbatches.leaks import READS_PADDING, Leaks
from wavelet.optimizations.microbatches.microbatch import Result
from wavelet.optimizations.microbatches.terms import read_terms
from wavelet.optimizations.microbatches.verdict import Verdict
from wavelet.safety.checks.history import require_checked_operators
from wavelet.safety.checks.operator_observer import BeforeCall, OperatorObserver
from wavelet.safety.checks.sandbox import refusing_replays
from wavelet.safety.state.module_changes import first_other_change
from wavelet.safety.state.saved_state import SavedState


class ForwardVerification:
    """Watches one attempt at a batch. Its methods raise `Refused` if the attempt must be abandoned.

    Args:
        saved: The modules and the objects as they were before the attempt. It gets the log of the writes.
        verdict: The result of the check that allows the split; None for a whole batch or a split that the user forced.
        is_compiled: Whether any module that the loss is known to call is compiled.
        has_mode: Whether the fast path's mode surrounds the forwards.
        alarms: The collector of conditions that are computed on a GPU and read later.
        program: The calls that earlier forwards have made. The effects of any other call are kept undoable.
        before_call: Is called before each of torch's functions in a forward, and may wait or raise `Refused`.
    """

    def __init__(
        self,
        tree: ModuleTree,
        saved: SavedState,
        verdict: Verdict | None,
        *,
        is_compiled: bool,
        has_mode: bool,
        alarms: Alarms,
        program: Program | None,
        before_call: BeforeCall | None,
    ) -> None:
        self._tree = tree
        self._verdict = verdict
        self._alarms = alarms
        self._leaks = Leaks()
        self._has_leaked = False
        self._state, self._loss_state = saved.modules, saved.loss_state
        self._observer = OperatorObserver(
            saved, allows_backward=verdict is None, program=program, before_call=before_call
        )
        self._has_mode = has_mode
        self._is_compiled = is_compiled
        form = verdict.evidence.form if verdict else None
        self._coefficients = Coefficients(form) if form else None

    @contextmanager
    def forward(self) -> Iterator[None]:
        """Wrap a call of the loss function. Compiled modules are not watched, since torch warns about the hook."""
        with (
            nullcontext() if self._is_compiled else self._state.watching(),
            nullcontext() if self._verdict is None else refusing_replays(),
            nullcontext() if self._is_compiled else self._observer.forward(has_mode=self._has_mode),
        ):
            yield

    def after_forward(
        self, result: Result, loss: Tensor, graph: Graph, *, is_last: bool, added: Set[str] = frozenset()
    ) -> Result:
        """Verify a microbatch, and return its result with the loss's terms and without caches.

        ``added`` are the kinds of node that the fast path may have put into the graph. ``is_last`` says that no
        microbatch follows, so the slow comparisons of values are due.
        """
        assert self._verdict is not None
        assert self._coefficients is not None
        evidence = self._verdict.evidence
        assert evidence.form is not None

        self.require_same_parameters()
        # Comparing values is slow, so it is done once, after the last forward.
        if changed := self._state.changed(by_value=is_last, strictly=False, waits=False):
            _refuse_change(changed)
        if is_last:  # the last backward may send the gradient, so this cannot wait until after it
            changes = Alarms()
            for change, differs in self._state.changed_on_gpu(only_buffers=False):
                changes.add(differs, partial(_refuse_change, change.name))
            changes.read()
        if self._observer.swaps_data:
            text = "the forward replaces the .data of a tensor, which the backward of another microbatch may read"
            raise Refused(Code.CHANGES_STATE, text, scope=Scope.THIS_BATCH)

        require_checked_operators(graph, self._verdict.operators, added, self._observer.kinds)
        with without_dispatch_modes():  # dispatch modes cannot handle the Python numbers that a graph has saved
            terms = read_terms(loss, graph, per_sample=evidence.form.per_sample)
        result = result._replace(outputs=without_caches(result.outputs), terms=terms)
        self._coefficients.verify(result)
        self._leaks.watch(graph, result.microbatch.batch, evidence.sides)
        return result

    def need_for_one_call(self, *, hides_gradients: bool) -> NeedForOneCall | None:
        """Return why the loss must run once and plainly, if a forward has shown that it must.

        ``hides_gradients`` says that ``.grad`` during the forward is not what the plain loop would have there.
        """
        if self._observer.writes_through_numpy:
            return NeedForOneCall("the loss writes to a parameter through NumPy", "Write to it with torch")
        if self._observer.reads_gradient and hides_gradients:
            return NeedForOneCall("the loss reads the .grad of a parameter", "Read it outside the loss")
        return None

    def add_to(self, program: Program, more: set[str]) -> Refusal | None:
        """Add the forwards' calls so far, and ``more``, to ``program``. Return the result of `Program.add`."""
        writes = {"a write to a parameter"} if self._observer.written else set()
        return program.add(self._observer.calls, self._state.calls, self._tree.paths, more | writes)

    def require_known_side_effects(self) -> None:
        """Verify rule 5. Only a real forward shows side effects, since a loss may skip them in an audit."""
        if self._verdict is None:
            return
        variable = self._loss_state.changed()
        if self._verdict.is_new_side_effect(bool(variable)):
            raise Refused(Code.LOSS_CHANGED, f"the loss has begun to change {variable!r}")

    def require_same_parameters(self) -> None:
        """Verify that no forward has written a parameter, which a later microbatch or deferred layer would read."""
        if self._observer.written:
            _refuse_change(self._observer.written)

    def require_same_buffers(self, fail_later: Callable[[Code, str], object]) -> None:
        """Verify a forward of the whole batch, whose statistics would include the values at skipped tokens.

        A change that only the values on a GPU show is reported to ``fail_later`` when the alarms are read.
        """
        if changed := self._state.changed_buffer(waits=False, counts_statistics=False):
            _refuse_change(changed)
        on_gpu = list(self._state.changed_on_gpu(only_buffers=True))
        statistics = self._state.running_statistics() if on_gpu else set()
        for change, differs in on_gpu:
            if id(change.new) not in statistics:
                self._alarms.add(differs, partial(fail_later, Code.CHANGES_STATE, _describe_change(change.name)))

    def changed_buffer(self) -> str:
        """Return the name of a buffer that the forwards have changed, or an empty string."""
        return self._state.changed_buffer(waits=False)

    def places_of_kept_values(self) -> set[str]:
        """Return where a forward of the whole batch has kept values, and verify that it has changed nothing else."""
        changes = self._state.without_running_statistics(self._state.changes(by_value=False, strictly=False))
        if name := first_other_change(changes):
            _refuse_change(name)
        return {change.place.strip(".") for change in changes}

    def add_leak_alarm(self) -> None:
        """Queue the padding test of `after_backwards`, to be read with other alarms. All backwards must have run."""
        if self._verdict is not None:
            self._alarms.add(self._leaks.any(), self._note_leak)

    def after_backwards(self, *, can_repeat: bool) -> None:
        """Verify rule 4 once the alarms are read. If it is broken and the gradient is already shared, warn instead.

        ``can_repeat`` says that the batch can still be repeated, because other ranks either do not have its gradient or
        accept a correction.
        """
        if self._verdict is None or not self._has_leaked:
            return
        self._verdict.note_read_padding()
        if can_repeat:
            raise Refused(Code.READS_PADDING, READS_PADDING)
        warn(
            f"{READS_PADDING}, which it did not when it was checked. Other ranks already have this batch's gradient, "
            "which may differ from the plain loop's. Later batches keep their padding.",
            ScheduleWarning,
        )

    def written_others(self) -> list[nn.Module]:
        """Return the modules outside the model, if the forwards have written to any parameter or buffer."""
        has_written = self._observer.written or self._observer.has_assigned or self._state.changed_buffer(waits=False)
        return self._state.called if has_written else []

    def _note_leak(self) -> None:
        self._has_leaked = True


def _describe_change(name: str) -> str:
    return f"the forward changes {name!r}"


def _refuse_change(name: str) -> NoReturn:
    raise Refused(Code.CHANGES_STATE, _describe_change(name), scope=Scope.THIS_BATCH)
