"""Which CUDA graphs may run when, although those of all blocks and all buckets share one pool.

A *recording* has the steps of one pass through a stack. It is captured in the order in which it runs: the forwards
from the first block on, and then the backwards from the last. So each graph spares the activations of the blocks before
it, and nothing else. A *lane* is a pool with its recordings, and serves one pass at a time. A second forward before the
first backward, as in a contrastive loss, gets another lane.
"""

import weakref
from collections.abc import Hashable, Sequence

import torch
from torch import Tensor

from wavelet.devices.graphs import GraphPool, has_room, kernel_choices
from wavelet.tape.programs.launch import BlockLaunch, Gradients
from wavelet.tape.programs.steps import CapturedBlock, signature_of, warm_up

_MAX_LANES = 3
"""Enough for an anchor, a positive and a negative."""
_MAX_RECORDINGS = 48
"""For each lane. The one that was used least recently makes room."""
_PASSES_PER_CAPTURE = 16
"""After `_MAX_RECORDINGS` captures, so many passes pay for each further one. A capture takes as long as a few."""
_MAX_FAILURES = 2

_NO_LANE = "several forwards await their backwards"
_TOO_VARIED = "its batches or its weights' addresses vary too much"
_NO_ROOM = "the GPU has too little free memory"
_OTHER_PATH = "the blocks ran otherwise than when they were captured"


class Lane:
    """A pool, its recordings from the least recently used on, and the pass whose activations it holds."""

    def __init__(self) -> None:
        self.pool: GraphPool | None = None
        self.recordings: dict[Hashable, list[CapturedBlock]] = {}
        self.largest = 0.0
        self.owner: weakref.ref[Pass] | None = None

    def is_free(self) -> bool:
        """Whether no backward can need the activations in the pool."""
        owner = None if self.owner is None else self.owner()
        return owner is None or not owner.pending

    def clear(self) -> None:
        """Give the pool back to the GPU."""
        self.pool, self.largest = None, 0.0
        self.recordings.clear()
        torch.cuda.empty_cache()


class Lanes:
    """The lanes of one stack, and how many captures it can afford.

    Attributes:
        failures: Why captures have failed.
    """

    def __init__(self) -> None:
        self._lanes: list[Lane] = []
        self._credit = float(_MAX_RECORDINGS)
        self.failures: list[str] = []

    def take(self) -> Lane | None:
        """Return a free lane for a new pass, if there is one."""
        self._credit = min(self._credit + 1 / _PASSES_PER_CAPTURE, _MAX_RECORDINGS)
        lane = next((lane for lane in self._lanes if lane.is_free()), None)
        if lane is None and len(self._lanes) < _MAX_LANES:
            self._lanes.append(lane := Lane())
        return lane

    def may_capture(self) -> bool:
        """Pay for a new recording, if that is possible."""
        is_affordable = self._credit >= 1
        self._credit -= is_affordable
        return is_affordable


class Pass:
    """One pass through a stack. It follows a recording, or captures a new one, until anything differs.

    Attributes:
        obstacle: Why its further calls get no graphs.
        pending: The steps whose activations await their backward, in their order.
    """

    def __init__(self, lanes: Lanes) -> None:
        self._lanes = lanes
        self._lane: Lane | None = None
        self._key: Hashable = None
        self._steps: list[CapturedBlock] = []
        self._num_launched = 0
        self._is_capturing = False
        self._warm: set[Hashable] = set()
        self.obstacle = lanes.failures[-1] if len(lanes.failures) >= _MAX_FAILURES else ""
        self.pending: list[CapturedBlock] = []

    def launch(self, launch: BlockLaunch, pool_bytes: float) -> LaunchedStep | None:
        """Launch a call's forward from a graph. Return None, with nothing changed, if there can be none.

        ``pool_bytes`` estimates the activations of the whole pass.
        """
        if self.obstacle:
            return None
        signature = signature_of(launch)
        if self._lane is None:
            self.obstacle = self._begin(launch, signature, pool_bytes)
        number = self._num_launched
        is_recorded = number < len(self._steps) and self._steps[number].signature == signature
        if not self.obstacle and not self._is_capturing and not is_recorded:
            assert self._lane is not None
            self._lane.recordings.pop(self._key, None)  # the next pass captures what is usual now
            self.obstacle = _OTHER_PATH
        if self.obstacle or (self._is_capturing and not self._capture(launch)):
            return None
        step = self._steps[number]
        masks, drawing = launch.draw()
        with drawing:
            step.forward(launch, masks)
        self._num_launched += 1
        if launch.trained:
            self.pending.append(step)
        return LaunchedStep(self, step, launch)

    def _begin(self, launch: BlockLaunch, signature: Hashable, pool_bytes: float) -> str:
        lane = self._lanes.take()
        if lane is None:
            return _NO_LANE
        self._key = signature, kernel_choices()
        if self._key in lane.recordings:
            self._steps = lane.recordings[self._key] = lane.recordings.pop(self._key)
        else:
            is_larger = lane.pool is None or lane.pool.device != launch.device or pool_bytes > lane.largest
            if is_larger and not has_room(launch.device, int(pool_bytes)):
                return _NO_ROOM
            if not self._lanes.may_capture():
                return _TOO_VARIED
            if is_larger:  # its tensors would not fit into the pool's segments, whereas smaller ones fit into its own
                lane.clear()
                lane.pool, lane.largest = GraphPool(launch.device), pool_bytes
            self._is_capturing = True
        self._lane, lane.owner = lane, weakref.ref(self)
        return ""

    def _capture(self, launch: BlockLaunch) -> bool:
        assert self._lane is not None and self._lane.pool is not None
        body = launch.body
        try:
            with launch.position.revisited():
                masks, _ = launch.draw()
                forms = body, tuple([tensor.shape for tensor in launch.inputs]), launch.constants
                if forms not in self._warm:
                    self._warm.add(forms)
                    _warm_up_or_unfuse(launch, masks)
                self._steps.append(CapturedBlock(self._lane.pool, launch, masks))
        except RuntimeError as error:
            self._fail(error)
        return not self.obstacle

    def finish(self) -> None:
        """End the forwards. A new recording gets its backwards now, before anything else can use its pool."""
        lane = self._lane
        if lane is None or lane.pool is None or not self._is_capturing:
            return
        self._is_capturing = False
        try:
            for step in reversed(self._steps):
                step.capture_backward(lane.pool)
        except RuntimeError as error:
            self._fail(error)
            return
        if self._steps:
            lane.recordings[self._steps[0].signature, kernel_choices()] = self._steps
        if len(lane.recordings) > _MAX_RECORDINGS:
            del lane.recordings[next(iter(lane.recordings))]

    def _fail(self, error: RuntimeError) -> None:
        """Give up the pool. The calls that were launched from it will compute their backwards without it."""
        assert self._lane is not None
        is_out_of_memory = isinstance(error, torch.OutOfMemoryError)
        self.obstacle = _NO_ROOM if is_out_of_memory else f"a capture has failed ({str(error).splitlines()[0]})"
        self._lanes.failures.append(self.obstacle)
        for step in self._steps:
            step.discard()
        self._steps, self.pending, self._is_capturing = [], [], False
        self._lane.clear()

    def backward(
        self, step: CapturedBlock, launch: BlockLaunch, gradients: Sequence[Tensor | None]
    ) -> Gradients | None:
        """Launch a step's backward, if its activations and its weights are still as its forward left them."""
        if step not in self.pending or self._is_capturing:
            return None
        used = tuple([place for place, gradient in enumerate(gradients) if gradient is not None])
        launch.body.used_outputs = used
        is_valid = used == step.used_outputs and launch.held.are_untouched()
        place = self.pending.index(step)
        if not is_valid:
            del self.pending[place]
            return None
        try:
            return step.backward(launch, gradients)
        finally:
            del self.pending[place:]  # the graph may have overwritten the activations of the later blocks


def _warm_up_or_unfuse(launch: BlockLaunch, masks: Sequence[Tensor]) -> None:
    try:
        warm_up(launch, masks)
    except Exception as error:
        if not launch.body.is_fused or isinstance(error, torch.OutOfMemoryError):
            raise
        launch.body.unfuse()  # as without a compiler
        warm_up(launch, masks)


class LaunchedStep:
    """The `wavelet.tape.programs.launch.Graphs` of one call."""

    def __init__(self, owner: Pass, step: CapturedBlock, launch: BlockLaunch) -> None:
        self._pass, self._step = owner, step
        self._outputs = step.outputs(launch)

    def outputs(self) -> Sequence[Tensor]:
        """Hand the results over. The node must not keep them, since they keep the node."""
        outputs, self._outputs = self._outputs, []
        return outputs

    def backward(self, launch: BlockLaunch, gradients: Sequence[Tensor | None]) -> Gradients | None:
        """Return the gradients of the trained operands, or None if the graph cannot give them."""
        return self._pass.backward(self._step, launch, gradients)
