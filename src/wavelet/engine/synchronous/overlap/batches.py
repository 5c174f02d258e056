"""Several whole batches as one piece of work for the executor. Each adds to ``.grad``, as it does in the plain loop.

If a forward fails, the later batches do not start, and the earlier ones still count. If a backward fails, the sum is
spoiled.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NamedTuple

import torch

from wavelet._utils.waiting import NoProgressError, Stopped, Turns
from wavelet.devices import move
from wavelet.devices.streams import Streams
from wavelet.engine.runner.choice import BatchChoice
from wavelet.engine.runner.gradient import BatchGradient
from wavelet.engine.runner.peers import Peers
from wavelet.engine.runner.runner import Runner
from wavelet.engine.runner.shares import GradientRequest
from wavelet.microbatches.split import Split
from wavelet.model.graph import saved_by_nodes
from wavelet.waves import schedules
from wavelet.waves.executor import Forwarded, Work
from wavelet.waves.overlap.valley import Gates, Valley
from wavelet.waves.progress_events import Watcher
from wavelet.waves.schedules import Schedule


class WaitingBatch(NamedTuple):
    """A batch that does not send its gradient to other ranks, and how that gradient is scaled."""

    batch: Any
    request: GradientRequest
    peers: Peers


class OverlappedBatches(Work):
    """Overlapping batches as a `wavelet.waves.executor.Work`.

    Attributes:
        gradients: The work of the batches whose forwards have succeeded.
        failure: The exception of the first forward that has failed, or None.
    """

    direct = True
    is_bounded = False
    is_concurrent = True

    def __init__(self, runner: Runner, streams: Streams, batches: Sequence[WaitingBatch]) -> None:
        self._runner = runner
        self._streams = streams
        self._batches = batches
        self._valley: Valley | None = None
        self._largest = 0
        self._threads_if_alone = 1
        self.gradients: list[BatchGradient] = []
        self.failure: BaseException | None = None

    def run(self, schedule: Schedule) -> str:
        """Run the batches. Return why they could not overlap, or an empty string."""
        self._threads_if_alone = schedule.actions[0].threads
        try:
            with self._streams.update():
                return self._runner.executor.run(schedule, self)
        except BaseException as error:
            if (on_spoiled := self._batches[0].request.on_spoiled) is not None:
                on_spoiled(error)
            raise

    def forward(self, index: int, turns: Turns, guard: AbstractContextManager[Any]) -> Forwarded:
        """Run the forward of a batch beside the backward of the one before it."""
        if self.failure is None:
            with self._streams.forward(index):
                try:
                    return self._forward(index, turns, guard)
                except NoProgressError, Stopped:
                    raise
                except BaseException as error:  # also Ctrl-C, so that the backward of the batch before can end
                    self.failure = error
                    self._current.abandon()
        return Forwarded(None, None, Watcher())

    def before_call(self) -> None:
        self._gates.before_call()

    def after_waiting(self) -> None:
        if self._valley is not None:
            self._valley.follow_to_its_end()
        self._current.after_waiting()

    def _forward(self, index: int, turns: Turns, guard: AbstractContextManager[Any]) -> Forwarded:
        runner = self._runner
        batch, request, peers = self._batches[index]
        # The batches may share memory, which the next loss would change under this one's backward.
        split = Split.whole(move(batch, None, copy=True))
        choice = BatchChoice(split, schedules.serial(1, torch.get_num_threads()), runner.fast_path.switches)
        self._current = BatchGradient(runner.model, runner.options, choice, request, peers, overlaps=True)
        self._gates = gates = Gates(self._valley, self._largest, self._threads_if_alone)
        peers.begin()
        forwarded = self._current.forward(0, turns, guard)
        self._current.complete()  # the loss may have run a backward of its own, apart from the earlier gradients
        peers.after_forward()
        graph = forwarded.graph
        nodes = [] if graph is None or forwarded.obstacle else saved_by_nodes(graph, gates.first_node)
        leaves = [] if graph is None else list(graph.leaves.values())
        self._streams.keep_for_backward(tensor for saved in nodes for tensor in saved.tensors)
        self._valley = Valley(nodes, gates.stops, turns, self._streams)
        self._largest = max(self._largest, self._valley.peak)
        gates.before_backward(self._valley)
        self.gradients.append(self._current)
        return forwarded._replace(watcher=self._valley, around=partial(self._streams.backward, index, leaves))
