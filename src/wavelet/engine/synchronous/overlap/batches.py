"""Several whole batches as one piece of work for the executor, each with an `Attempt` of its own.

1. The batches' gradients are summed in ``.grad``, whose earlier contents are set aside meanwhile.
2. If a forward fails, its batch is undone and the later ones do not start. The earlier ones still count.
3. If a backward or a verification fails, the batches' gradients cannot be told apart, so all batches are undone.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

import torch

from wavelet._utils._torch.autograd import clear_cached_weights
from wavelet.decisions.refusal import Code, Feature, Refusal, Refused
from wavelet.devices.host import Alarms
from wavelet.devices.streams import Streams
from wavelet.engine.runner.attempts.attempt import Attempt, Workspace
from wavelet.engine.runner.attempts.forward_verification import ForwardVerification
from wavelet.engine.runner.attempts.rollback import EarlierGradients
from wavelet.engine.runner.attempts.shares import GradientRequest
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.features.interface import FinishedForward, PlannedFeature
from wavelet.engine.runner.ranks.peers import Peers
from wavelet.model.graph import saved_by_nodes
from wavelet.optimizations.microbatches.microbatch import Result
from wavelet.optimizations.microbatches.retry import drop_frames
from wavelet.safety.checks.probe import reaches_back
from wavelet.waves import schedules
from wavelet.waves.executor import Forwarded, Work
from wavelet.waves.overlap.hazards import Hazards, storages_of
from wavelet.waves.overlap.valley import Gates, Valley
from wavelet.waves.progress_events import Watcher
from wavelet.waves.schedules import Schedule
from wavelet.waves.turns import NoProgressError, Turns

_EARLIER_GRAPH = Refusal(
    Code.EARLIER_GRAPH, "the loss uses a tensor that was computed with gradients before the call", Feature.OVERLAP
)


class ChosenBatch(NamedTuple):
    """The arguments of the attempt at one batch."""

    choice: BatchChoice
    request: GradientRequest
    peers: Peers


class BesideBackward(PlannedFeature):
    """The feature that marks a forward as overlapping the previous batch's backward. It forbids parameter writes."""

    name = Feature.OVERLAP
    is_verified = True
    restores_model = True

    def after_forward(self, forward: FinishedForward, result: Result, changes: ForwardVerification) -> Result:
        """Require that the forward has left the parameters alone, and pass on the loss function's ``result``."""
        changes.require_same_parameters()
        return result


class OverlappedBatches(Work):
    """Overlapping batches as a `wavelet.waves.executor.Work`. Leaving its context undoes what was not committed.

    Args:
        workspace, streams: The engine's workspace, and the streams on which the batches run.
        batches: The batches, in the order in which they run.
        direct: Whether weight gradients may be computed outside autograd.

    Attributes:
        attempts: The attempts of the batches whose forwards have succeeded.
        failure: The exception of the first forward that has failed, or None.
        gradients: The earlier gradients of the tensors that the batches train, which are set aside.
    """

    def __init__(
        self, workspace: Workspace, streams: Streams, batches: Sequence[ChosenBatch], *, direct: bool = True
    ) -> None:
        self._workspace = workspace
        self._streams = streams
        self._batches = batches
        self._undo = ExitStack()
        self._alarms = Alarms()
        self._weights = storages_of(workspace.model.parameters)
        self._hazards = [Hazards((), self._weights)]  # all are kept, since a GPU may still read their copies
        self._valley: Valley | None = None
        self._largest = 0
        self._threads_if_alone = 1
        self.direct = direct
        self.is_bounded = False
        self.attempts: list[Attempt] = []
        self.failure: Exception | None = None
        self.gradients = EarlierGradients()

    def __enter__(self) -> OverlappedBatches:
        self._undo.callback(self.gradients.put_back)
        self.gradients.set_aside(self._workspace.model.parameters)
        return self

    def __exit__(self, *_: object) -> None:
        self._undo.close()

    def run(self, schedule: Schedule) -> None:
        """Run the batches, and verify those whose forwards have succeeded."""
        self._threads_if_alone = schedule.actions[0].threads
        with self._streams.update():
            self._workspace.executor.run(schedule, self)
        self._alarms.read()
        for attempt in self.attempts:
            attempt.verify()

    def commit(self) -> None:
        """Keep the gradients and side effects of the batches whose forwards have succeeded."""
        self.gradients.merge(1.0)
        for attempt, batch in zip(self.attempts, self._batches, strict=False):
            attempt.commit()
            batch.peers.after_forward()

    def forward(self, index: int, turns: Turns) -> Forwarded:
        """Run the forward of a batch beside the backward of the one before it."""
        if self.failure is not None:
            return Forwarded(None, None, Watcher())
        with self._streams.forward(index):
            hazards = self._hazards[-1]
            try:
                forwarded = self._forward(index, turns, hazards)
            except NoProgressError:
                raise
            except Exception as error:
                drop_frames(error)
                self.failure = error
                forwarded = Forwarded(None, None, Watcher())
            hazards.after_forward(self._alarms)
        return forwarded

    def _forward(self, index: int, turns: Turns, hazards: Hazards) -> Forwarded:
        choice, request, peers = self._batches[index]
        gates = Gates(self._valley, self._largest, self._threads_if_alone)

        def before_call(func: Any, args: Any, kwargs: dict[str, Any]) -> None:
            hazards.before_call(func, args, kwargs)
            gates.before_call()

        clear_cached_weights()  # cached weights would make the batches share autograd nodes
        choice = choice._replace(
            schedule=schedules.serial(1, torch.get_num_threads()),
            features=(*choice.features, BesideBackward()),
            before_call=before_call,
        )
        attempt = Attempt(self._workspace, choice, request, peers)
        self._undo.enter_context(attempt)  # undo it only after all backwards, since they read the buffers
        forwarded = attempt.gradient.forward(0, turns)
        graph = forwarded.graph
        if graph is not None and (obstacle := graph.obstacle()):
            raise Refused(*obstacle.of(Feature.OVERLAP))
        # A backward would free the earlier graph, which cannot be undone.
        if graph is not None and reaches_back(graph, gates.first_node):
            raise Refused(*_EARLIER_GRAPH)

        nodes = [] if graph is None else saved_by_nodes(graph, gates.first_node)
        leaves = [] if graph is None else list(graph.leaves.values())
        self.gradients.set_aside(leaves)  # the loss may train tensors outside the model
        self._streams.keep_for_backward(tensor for saved in nodes for tensor in saved.tensors)
        self._hazards.append(Hazards(nodes, self._weights))
        self._valley = Valley(nodes, gates.stops, turns, self._streams)
        self._largest = max(self._largest, self._valley.peak)
        gates.before_backward(self._valley)
        self.attempts.append(attempt)
        return forwarded._replace(watcher=self._valley, around=partial(self._streams.backward, index, leaves))
