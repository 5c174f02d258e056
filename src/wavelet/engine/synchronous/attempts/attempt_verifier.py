"""The verifications of all features of one attempt, in their order. Each raises `Refused` if it must be abandoned."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from torch import Tensor

from wavelet._utils._torch.collectives import has_other_ranks, noticing_collectives
from wavelet.devices.host import Alarms
from wavelet.engine.common.options import Options
from wavelet.engine.synchronous.choosing.choice import BatchChoice
from wavelet.engine.synchronous.inside.modules import ADDED_OPERATORS
from wavelet.engine.synchronous.model import Model
from wavelet.waves.graph import Graph
from wavelet.waves.microbatches.forward_verification import ForwardVerification
from wavelet.waves.microbatches.microbatch import Result
from wavelet.waves.program import NewProgram
from wavelet.waves.refusal import Code, Refusal, Refused, Scope
from wavelet.waves.skipping.experts import require_reached_experts

_COMMUNICATES = Refusal(Code.COMMUNICATES, "the loss communicates with other ranks", scope=Scope.THIS_BATCH)


class AttemptVerifier:
    """Verifies an attempt that may have to be repeated, and restores the modules if it is.

    Attributes:
        alarms: the failures that only a GPU knows of so far. All are read at once, so that the host waits only once.
    """

    def __init__(self, model: Model, options: Options, choice: BatchChoice) -> None:
        self._model = model
        self._choice = choice
        self._new_program: Refusal | None = None
        self._leaf_ids: set[int] = set()  # of all forwards so far
        self.alarms = Alarms() if choice.fast is None else choice.fast.ledger.alarms
        self._verification = ForwardVerification(
            model.tree,
            list(model.others.values()),
            choice.split.verdict,
            is_compiled=model.is_compiled(),
            loss=options.loss,
            covers_model=choice.fast is not None or choice.inside is not None or choice.is_overlapped,
            has_mode=choice.fast is not None,
            alarms=self.alarms,
            program=choice.program if choice.refuses_new_program else None,
            before_call=choice.before_call,
        )

    @contextmanager
    def forward(self) -> Iterator[None]:
        """Surround a call of the loss function."""
        with self._without_collectives(), self._verification.forward():
            yield

    def after_forward(self, result: Result, loss: Tensor, graph: Graph, *, is_last: bool) -> Result:
        """Verify a forward, and return its result with what that has shown."""
        choice, fast = self._choice, self._choice.fast
        if fast is not None and fast.skips:
            if choice.split.is_whole:  # microbatches are held to more, below
                with fast.verifying():
                    self._verification.require_same_parameters()
                    self._verification.require_same_buffers(fast.ledger.note)
                    if not fast.sharded:  # FSDP assigns by itself
                        fast.ledger.note_kept_values(self._verification.places_of_kept_values())
            added = frozenset() if choice.inside is None else ADDED_OPERATORS
            fast.before_backward(graph, is_whole=choice.split.is_whole, added=added)
        if choice.is_overlapped:
            self._verification.require_same_parameters()
        if not choice.is_checked_split:
            return result
        rewritten = set() if fast is None else fast.added_operators
        return self._verification.after_forward(result, loss, graph, is_last=is_last, added=rewritten)

    def after_real_forward(self, graph: Graph, *, is_last: bool) -> None:
        """Verify what an audit cannot show: that no side effect is new, and no expert gets None in place of zeros."""
        self._verification.require_known_side_effects()
        split, fast = self._choice.split, self._choice.fast
        self._leaf_ids.update(map(id, graph.leaves.values()))
        is_cut = any(any(cut) for microbatch in split.microbatches for cut in microbatch.cuts)
        lacks_padding = is_cut or (fast is not None and fast.ledger.has_padding)
        if is_last and lacks_padding and not self._model.sharded_modules():  # FSDP's forward cannot be abandoned
            require_reached_experts(self._model.tree, graph, self._leaf_ids)

    def require_repeatable_loss(self, *, hides_gradients: bool) -> None:
        """Verify a forward before any check can follow.

        ``hides_gradients`` says that ``.grad`` is not the plain loop's. After a failure the chooser warns, and keeps
        all batches plain if the options allow that.
        """
        need = self._verification.need_for_one_call(hides_gradients=hides_gradients)
        can_be_repeated = self._choice.is_checked and not self._model.is_sharded
        if need is not None and can_be_repeated and self._model.need_for_one_call is None:
            self._model.note_need_for_one_call(need)
            raise NewProgram(Code.LOSS_CHANGED, need.cause)

    def require_audited(self) -> None:
        """After a forward, verify that an audit has seen all that it has called and kept."""
        self._compare_program()
        if self._choice.fast is not None:
            self._choice.fast.require_compared_values()

    def _compare_program(self) -> None:
        """Raise `NewProgram` if it has called anything that no audit has seen.

        A batch that could not be repeated counts all the same, and the next one is audited.
        """
        choice, fast = self._choice, self._choice.fast
        if choice.program is None:
            return
        used = set() if fast is None else {part.value for part in fast.ledger.used}
        if fast is not None and fast.ledger.has_padding:  # the loss may have made it, so that the batch shows none
            used.add("skipped padding")
        if fast is not None:
            used.update(f"a value kept in {place!r}" for place in fast.ledger.kept_in)
            used.update(*fast.ledger.padding_uses.values())
        refusal = self._verification.add_to(choice.program, used)
        if refusal is None or not choice.refuses_new_program:
            return
        if self._model.sharded_modules():  # the ranks vote, and all repeat the batch
            self._new_program = refusal
            return
        # A checked forward is stopped before any collective, and the fast path before a backward of the loss's own.
        is_undone = fast is not None or choice.inside is not None or choice.recomputes
        if choice.is_checked or (is_undone and not has_other_ranks()):
            raise NewProgram(*refusal)

    def end_backwards(self) -> None:
        """Add the alarms that the backwards have left."""
        self._verification.add_leak_alarm()

    def noted_failure(self) -> Refusal | None:
        """Return a failure that was noted and not raised, because the forward had to go on or had already ended."""
        fast, inside = self._choice.fast, self._choice.inside
        if fast is not None and fast.ledger.failure:
            return fast.ledger.failure
        if inside is not None and inside.failure:
            return inside.failure
        return self._new_program

    def after_backwards(self, *, can_repeat: bool) -> None:
        """Verify the whole attempt, once the alarms have been read."""
        fast, inside = self._choice.fast, self._choice.inside
        if fast is not None:
            fast.ledger.verify()
        if inside is not None:
            inside.verify()
        self._verification.after_backwards(can_repeat=can_repeat)

    @contextmanager
    def _without_collectives(self) -> Iterator[None]:
        """Stop a forward that was checked before its first collective, which no check has seen.

        This rank may repeat the batch, or have other microbatches than the next, so only the plain way may send.
        """
        may_be_repeated_alone = self._choice.is_checked and has_other_ranks()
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

    def undo(self) -> None:
        """Restore the modules. Later runs save those outside the model before the loss can touch them."""
        for module in self._verification.written_others():
            self._model.note_outside(module)
        self._verification.undo()
