"""One attempt at computing a batch's gradient, as a transaction that is undone unless it is committed.

Undoing restores the gradients, the random state, and the attributes and buffers of the modules. There are two
exceptions. A gradient that other ranks have received stays, since a `Correction` will cancel it. And a batch that runs
as in the plain loop adds to the earlier gradients directly, so an error in its backward spoils them, as it would
without Wavelet.
"""

from __future__ import annotations

from contextlib import nullcontext
from types import TracebackType
from typing import NamedTuple

from wavelet._utils._torch.parametrizations import without_setting_to_itself
from wavelet.decisions.refusal import Refusal, Refused
from wavelet.devices.device import Device
from wavelet.engine.common.options import Options
from wavelet.engine.runner.attempts.attempt_verifier import AttemptVerifier
from wavelet.engine.runner.attempts.gradient import BatchGradient
from wavelet.engine.runner.attempts.precautions import Precautions
from wavelet.engine.runner.attempts.rollback import Rollback
from wavelet.engine.runner.attempts.shares import GradientRequest
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.ranks.peers import Peers
from wavelet.safety.state.saved_state import SavedState
from wavelet.waves.executor import Executor


class Workspace(NamedTuple):
    """The parts of an engine that all of its attempts use.

    Args:
    """

    model: Model
    device: Device
    options: Options
    executor: Executor
    rollback: Rollback


class Attempt:
    """A context manager in which a batch runs with the features in ``choice``.

    ``request`` gives the gradient's scale, and ``peers`` communicates with the other ranks. ``is_repeated`` says
    whether an earlier attempt at the batch has failed.

    Attributes:
        gradient: The work that the executor runs. It exists once the context has been entered.
        saved: The state from before the attempt, which exists from then on too.
        has_begun: Whether the context has been entered.
        obstacle: The reason why the batch ran in one wave although its schedule has more, or None.
        was_sent: Whether the attempt was refused after other ranks had received its gradient, so that they need a
            correction.
    """

    gradient: BatchGradient
    saved: SavedState

    def __init__(
        self,
        workspace: Workspace,
        choice: BatchChoice,
        request: GradientRequest,
        peers: Peers,
        *,
        is_repeated: bool = False,
    ) -> None:
        self.workspace = workspace
        self.choice = choice
        self.request = request
        self._peers = peers
        self._is_repeated = is_repeated
        self._has_run = False
        self._is_committed = False
        self.has_begun = False
        self.was_sent = False
        self.obstacle: Refusal | None = None

    def __enter__(self) -> Attempt:
        model, _, options, _, rollback = self.workspace
        self._peers.begin()  # on one rank too, where it moves an accumulated gradient into .grad
        self.saved = rollback.prepare(restores_modules=self.choice.is_checked_split or self.choice.is_overlapped)
        precautions = Precautions.of(model, options, self.choice, self._peers, is_repeated=self._is_repeated)
        reach = model.last_search.take()
        verifier = AttemptVerifier(model, options, self.choice, self.saved, reach) if precautions.verifies else None
        self.gradient = BatchGradient(model, options, self.choice, self.request, self._peers, precautions, verifier)
        self.has_begun = True
        return self

    def run(self) -> None:
        """Run all forwards and backwards. Each forward is verified as it ends."""
        with without_setting_to_itself() if self.choice.features else nullcontext():
            self.obstacle = self.workspace.executor.run(self.choice.schedule, self.gradient)
        self._has_run = True

    def verify(self) -> None:
        """Raise `Refused` if the backwards have shown that the gradient is wrong."""
        self.gradient.verify()

    def commit(self) -> None:
        """Add the gradient to the earlier ones for good."""
        self.gradient.complete()
        self.workspace.rollback.commit()
        self._is_committed = True

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._is_committed:
            return
        is_with_other_ranks = self._has_run and self.gradient.is_shared and self._peers.can_correct
        if is_with_other_ranks:
            self._undo_all_but_gradient()
        else:
            self._undo()
        self.was_sent = is_with_other_ranks and isinstance(error, Refused)
        if error is None or self.was_sent:
            return
        if not self.choice.split.is_whole and hasattr(error, "add_note"):  # from Python 3.11 on
            count = self.choice.schedule.microbatches
            error.add_note(f"Wavelet ran this batch as {count} microbatches; microbatches=1 keeps it whole.")
        if self.gradient.is_spoiled and self.request.on_spoiled is not None:
            self.request.on_spoiled(error)

    def can_be_repeated_after(self, error: Exception) -> bool:
        """Whether the attempt has left no trace, and had a feature that may have caused ``error``."""
        if self.gradient.is_spoiled or self.gradient.is_shared:
            return False
        return any(feature.may_have_caused(error) for feature in self.choice.features)

    def _undo(self) -> None:
        self.gradient.undo()
        self.saved.restore()

    def _undo_all_but_gradient(self) -> None:
        self.gradient.complete()
        # DDP has finished this batch as on the other ranks, and must agree with them on its next broadcast.
        wrappers = [(wrapper, dict(vars(wrapper))) for wrapper in self.workspace.model.wrappers]
        self._undo()
        for wrapper, attributes in wrappers:
            vars(wrapper).update(attributes)
