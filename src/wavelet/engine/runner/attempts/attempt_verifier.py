"""Runs the verifications of an attempt's features in order. Each raises `Refused` if the attempt must be abandoned."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from wavelet._utils._torch.collectives import has_other_ranks, noticing_collectives
from wavelet.decisions.refusal import Code, Refusal, Refused, Scope
from wavelet.devices.host import Alarms
from wavelet.engine.common.options import Options
from wavelet.engine.runner.attempts.forward_verification import ForwardVerification
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.features.interface import FinishedForward
from wavelet.engine.runner.model import Model
from wavelet.model.compiling import has_compiled_parts
from wavelet.model.graph import Graph
from wavelet.model.program import NewProgram
from wavelet.optimizations.microbatches.microbatch import Result
from wavelet.optimizations.skipping.experts import require_reached_experts
from wavelet.safety.state.reach import Reach
from wavelet.safety.state.saved_state import SavedState

_COMMUNICATES = Refusal(Code.COMMUNICATES, "the loss communicates with other ranks", scope=Scope.THIS_BATCH)


class AttemptVerifier:
    """Verifies an attempt that may have to be repeated.

    Args:
        saved: The attempt's saved state, to which the modules and the user's objects are added.
        reach: The search for those objects that the choice has made, or None.

    Attributes:
        alarms: Failure flags that are held in tensors. CPU flags take effect at once, and GPU flags are read together.
    """

    def __init__(
        self, model: Model, options: Options, choice: BatchChoice, saved: SavedState, reach: Reach | None
    ) -> None:
        self._model = model
        self._choice = choice
        self._new_program: Refusal | None = None
        self._leaf_ids: set[int] = set()  # the graph leaves of all forwards so far
        self._ledger = choice.ledger
        self.alarms = Alarms() if self._ledger is None else self._ledger.alarms
        has_budget = options.memory_limit is not None  # a budget repeats even a plain forward that takes a new path
        restores_model = any(feature.restores_model for feature in choice.features)
        others = list(model.others.values())
        saved.capture_modules(model.tree, others, covers_model=has_budget or restores_model or choice.is_checked_split)
        saved.capture_objects(options.loss, model.tree, reach)
        self._verification = ForwardVerification(
            model.tree,
            saved,
            choice.split.verdict,
            is_compiled=model.is_compiled() or any(map(has_compiled_parts, others)),
            has_mode=self._ledger is not None,
            alarms=self.alarms,
            program=choice.program if choice.refuses_new_program else None,
            before_call=choice.before_call,
        )

    @contextmanager
    def forward(self) -> Iterator[None]:
        """Surround a call of the loss function."""
        with self._without_collectives(), self._verification.forward():
            yield

    def after_forward(self, forward: FinishedForward, result: Result) -> Result:
        """Let each feature verify a forward, and return the result with the features' findings added."""
        for feature in self._choice.features:
            result = feature.after_forward(forward, result, self._verification)
        return result

    def after_real_forward(self, graph: Graph, *, is_last: bool) -> None:
        """Verify what an audit cannot show: that no side effect is new, and no expert gets None in place of zeros.

        ``graph`` is the autograd graph of the forward's loss, and ``is_last`` says that no microbatch follows.
        """
        self._verification.require_known_side_effects()
        self._leaf_ids.update(map(id, graph.leaves.values()))
        is_cut = any(any(cut) for microbatch in self._choice.split.microbatches for cut in microbatch.cuts)
        lacks_padding = is_cut or (self._ledger is not None and self._ledger.has_padding)
        if is_last and lacks_padding and not self._model.sharded_modules():  # FSDP's forward cannot be abandoned
            require_reached_experts(self._model.tree, graph, self._leaf_ids)

    def require_repeatable_loss(self, *, hides_gradients: bool) -> None:
        """Raise `NewProgram` if a forward shows that the loss must be called only once, before a check calls it again.

        ``hides_gradients`` says that ``.grad`` is not the plain loop's. After a failure the chooser warns, and keeps
        all batches plain if the options allow that.
        """
        need = self._verification.need_for_one_call(hides_gradients=hides_gradients)
        can_be_repeated = self._choice.is_verified and not self._model.is_sharded
        if need is not None and can_be_repeated and self._model.need_for_one_call is None:
            self._model.note_need_for_one_call(need)
            raise NewProgram(Code.LOSS_CHANGED, need.cause)

    def require_nothing_to_broadcast(self) -> None:
        """Raise `Refused` if a forward that bypassed DDP several times changed a buffer, which DDP would broadcast."""
        if name := self._verification.changed_buffer():
            raise Refused(Code.COMMUNICATES, f"the loss calls DDP again after it has changed {name!r}")

    def require_audited(self) -> None:
        """Verify that an audit has seen all the code that the forward called, and all the values that it kept."""
        self._compare_program()
        for feature in self._choice.features:
            feature.after_program()

    def _compare_program(self) -> None:
        """Raise `NewProgram` if the forward has called anything that no audit has seen.

        A batch that could not be repeated counts all the same, and the next one is audited.
        """
        choice = self._choice
        if choice.program is None:
            return
        used = {name for feature in choice.features for name in feature.program()}
        refusal = self._verification.add_to(choice.program, used)
        if refusal is None or not choice.refuses_new_program:
            return
        if self._model.sharded_modules():  # the ranks vote, and all repeat the batch
            self._new_program = refusal
            return
        # A checked forward is stopped before any collective, and the fast path before a backward of the loss's own.
        if choice.is_verified or (choice.changes_forward and not has_other_ranks()):
            raise NewProgram(*refusal)

    def end_backwards(self) -> None:
        """Add the alarms that the backwards have left."""
        self._verification.add_leak_alarm()

    def noted_failure(self) -> Refusal | None:
        """Return a failure that was noted and not raised, because the forward had to go on or had already ended."""
        for feature in self._choice.features:
            if failure := feature.noted_failure():
                return failure
        return self._new_program

    def after_backwards(self, *, can_repeat: bool) -> None:
        """Verify the whole attempt, once the alarms have been read."""
        for feature in self._choice.features:
            if failure := feature.noted_failure():
                raise Refused(*failure)
        self._verification.after_backwards(can_repeat=can_repeat)

    @contextmanager
    def _without_collectives(self) -> Iterator[None]:
        """Stop a forward that was checked before its first collective, which no check has seen.

        This rank may repeat the batch, or split it differently from other ranks, so only a plain forward may
        communicate.
        """
        may_be_repeated_alone = self._choice.is_verified and has_other_ranks()
        if not may_be_repeated_alone or self._model.sharded_modules():  # FSDP's ranks decide together
            yield
            return
        was_called = False

        def refuse() -> NoReturn:
            nonlocal was_called
            was_called = True
            raise Refused(*_COMMUNICATES)

        with noticing_collectives(refuse):
            yield
        if was_called:  # the loss function has caught the exception
            refuse()

    def note_written_modules(self) -> None:
        """Before the attempt is undone, note the written modules outside the model, so that later runs save them."""
        for module in self._verification.written_others():
            self._model.note_outside(module)
