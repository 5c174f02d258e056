"""Runs the backwards of a batch, in one wave or in several, so that they add to ``.grad`` in a fixed order."""

import threading
from collections import Counter, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge
from torch.utils.hooks import RemovableHandle

from wavelet._utils.waiting import Stopped, Turns
from wavelet.model.graph import Graph
from wavelet.waves.weight_gradients import Lookup, WeightGradient, find_weight_gradients

_MAX_QUEUED = 8
"""The most weight gradients that may be queued for the other wave. Each holds an activation and its gradient."""
_MAX_QUEUED_FOR_FORWARD = 2
"""The limit if the helper is a forward, which is itself waiting for the memory that the queue holds."""


class Accumulation:
    """Orders the backwards of one batch: each adds to a parameter only after all earlier ones have.

    Attributes:
        postponed: For each backward, the rows of tied embeddings, which are added when all backwards are done. They
            come last in a backward and the output layer comes first, so ordering them would serialize the backwards.
        postpones: Whether rows may be postponed. A budget cannot count on it, since the rows pile up.
        tied: The ids of the embedding weights whose rows are postponed.
    """

    def __init__(self, turns: Turns, *, postpones: bool = False) -> None:
        self.turns, self.postpones = turns, postpones
        self.backwards: list[Backward] = []
        self.postponed: list[list[Callable[[], None]]] = []
        self.tied: set[int] = set()
        self._waiting: list[None] = []
        self._current = threading.local()
        self._hooks: dict[int, tuple[Tensor, RemovableHandle, RemovableHandle]] = {}

    def wait(self, ready: Callable[[], bool]) -> None:
        """Return once ``ready()``. Raises `Stopped` if any thread has failed."""
        if not ready():
            self._waiting.append(None)
            try:
                self.turns.wait(ready, lambda: "a backward waits for the other wave")
            finally:
                self._waiting.pop()
        if self.turns.failure is not None:
            raise Stopped

    def notify(self) -> None:
        """Wake the threads in `wait`. There usually are none, and waking the caller would cost a wave its core."""
        if self._waiting:
            self.turns.changed()

    def order(self, leaf: Tensor) -> None:
        """Hook ``leaf``, so that autograd's own accumulation into it follows the order of the backwards."""
        if id(leaf) not in self._hooks and leaf.requires_grad:
            self._hooks[id(leaf)] = (
                leaf,
                leaf.register_hook(partial(self._before, leaf)),
                leaf.register_post_accumulate_grad_hook(self._after),
            )

    def enter(self, backward: Backward | None) -> None:
        """Say which backward this thread runs."""
        self._current.backward = backward

    @torch.no_grad()
    def finish(self) -> None:
        """Add what was postponed. All backwards must be done."""
        for additions in self.postponed:
            while additions:
                additions.pop(0)()

    def release(self) -> None:
        """Remove the hooks, and drop all references to graphs."""
        for _, *handles in self._hooks.values():
            for handle in handles:
                handle.remove()
        for backward in self.backwards:
            backward.release()
        for held in (self._hooks, self.backwards, self.postponed):
            held.clear()

    def _before(self, leaf: Tensor, _gradient: Tensor) -> None:
        if (backward := getattr(self._current, "backward", None)) is not None:
            backward.before(leaf)

    def _after(self, leaf: Tensor) -> None:
        if (backward := getattr(self._current, "backward", None)) is not None:
            backward.after(leaf)


class Backward:
    """One backward. It is made on the caller's thread, in order, and may run on any.

    Args:
        loss: The loss, already multiplied by its weight.
        ordered: Whether other backwards may run at the same time.
        direct: Whether to compute weight gradients outside autograd.
        microbatches: The number of microbatches that the loss sums. With several, no other thread may `help`.
        is_alone: Whether the batch has one microbatch and one wave.
        on_complete: Called with each parameter that this backward has finished, in a fixed order.
    """

    pending: Counter[int]
    """For the id of each parameter, how often this backward has still to add to it."""
    is_done: bool

    def __init__(
        self,
        loss: Tensor,
        graph: Graph,
        accumulation: Accumulation,
        *,
        ordered: bool,
        direct: bool,
        microbatches: int = 1,
        is_alone: bool = False,
        on_complete: Callable[[Tensor], None] | None = None,
    ) -> None:
        self._losses, self._accumulation, self._on_complete = [loss], accumulation, on_complete
        self._earlier = [earlier.pending for earlier in accumulation.backwards if not earlier.is_done]
        self.weights = find_weight_gradients(graph, microbatches, is_alone=is_alone) if direct else []
        taken = {leaf for weight in self.weights for leaf in weight.leaves}
        self._leaves = [tensor for leaf, tensor in graph.leaves.items() if leaf not in taken and tensor.requires_grad]
        dense = {weight.leaves[0] for weight in self.weights if not isinstance(weight, Lookup)}
        self._tied = {
            weight
            for weight in self.weights
            if ordered and accumulation.postpones and isinstance(weight, Lookup) and weight.leaves[0] in dense
        }
        self.pending = Counter(map(id, self._leaves))
        self.pending.update(
            id(parameter) for weight in self.weights if weight not in self._tied for parameter in weight.parameters
        )
        self._unreached = self.pending.copy()
        self._repeated = {key for key, count in self.pending.items() if count > 1}  # as for a head in chunks
        self._max_queued = 0
        self.is_done = self._has_helper = self._has_ended = False
        self._queue: deque[Callable[[], None]] = deque()
        self._unreported: deque[Tensor] = deque()
        self._postponed: list[Callable[[], None]] = []
        for leaf in self._leaves if ordered or on_complete else ():
            accumulation.order(leaf)
        accumulation.tied.update(id(weight.parameters[0]) for weight in self._tied)
        accumulation.postponed.append(self._postponed)
        accumulation.backwards.append(self)

    def run(self) -> None:
        """Add the gradient to ``.grad``."""
        hooks = [weight.node.register_prehook(partial(self._reached, weight)) for weight in self.weights]
        self._accumulation.enter(self)
        try:
            # Autograd computes only what leads to these inputs, and so skips the weight gradients that are ours.
            inputs: Any = [*self._leaves, *(GradientEdge(weight.node, 0) for weight in self.weights)]
            torch.autograd.backward(self._losses.pop(), inputs=inputs if self.weights else None)
            self._has_ended = True
            self._accumulation.notify()
            self._work_off()
            self._accumulation.wait(lambda: not self._has_helper)
            self.pending.clear()
            self._report()
        finally:
            self._accumulation.enter(None)
            for hook in hooks:
                hook.remove()
            self.release()
        self.is_done = True
        self._accumulation.notify()

    def help(self, until: Callable[[], bool] | None = None) -> None:
        """On another thread: compute weight gradients until the backward ends, or ``until`` a condition holds.

        Which thread computes a gradient depends on timing. The result does not, since both use as many intra-op
        threads, and a weight with several products gets all of them from the backward's own thread.
        """

        def is_over() -> bool:
            return self._has_ended or (until is not None and until())

        self._has_helper = True
        self._max_queued = _MAX_QUEUED if until is None else _MAX_QUEUED_FOR_FORWARD
        try:
            while not is_over():
                self._accumulation.wait(lambda: bool(self._queue) or is_over())
                self._work_off(is_over)
            self._max_queued = 0
            self._work_off()
        except BaseException as error:
            self._accumulation.turns.fail(error)  # first, or the backward would report an incomplete gradient
            raise
        finally:
            self._has_helper = False
            self._accumulation.notify()

    def release(self) -> None:
        """Drop the graph."""
        for held in (self._losses, self.weights, self._tied, self._queue):
            held.clear()

    def before(self, parameter: Tensor) -> None:
        """Wait until the earlier backwards have added to ``parameter``."""
        key = id(parameter)
        self._accumulation.wait(lambda: not any(pending[key] > 0 for pending in self._earlier))

    def after(self, parameter: Tensor) -> None:
        """Record that autograd has added to ``parameter``."""
        self.pending[id(parameter)] -= 1
        self._accumulation.notify()
        self._report([parameter])

    def _reached(self, weight: WeightGradient, gradients: tuple[Tensor | None, ...]) -> None:
        add = None if gradients[0] is None else weight.bind(gradients[0])
        if weight in self._tied:
            self._postponed.extend([add] if add else [])
            return
        work = partial(self._add, weight.parameters, add)
        may_be_shared = not isinstance(weight, Lookup) and self._repeated.isdisjoint(map(id, weight.parameters))
        if may_be_shared and len(self._queue) < self._max_queued:
            self._queue.append(work)
            self._accumulation.notify()
        else:
            work()
        self._report(weight.parameters)

    def _add(self, parameters: Sequence[Tensor], add: Callable[[], None] | None) -> None:
        for parameter in parameters:
            self.before(parameter)
        if add is not None:
            add()
        for parameter in parameters:
            self.pending[id(parameter)] -= 1
        self._accumulation.notify()

    @torch.no_grad()
    def _work_off(self, until: Callable[[], bool] | None = None) -> None:
        while until is None or not until():
            try:
                work = self._queue.popleft()
            except IndexError:
                return
            work()

    def _report(self, reached: Sequence[Tensor] = ()) -> None:
        if self._on_complete is None:
            return
        for parameter in reached:
            self._unreached[id(parameter)] -= 1  # a reused parameter must not delay others until its last use
            if self._unreached[id(parameter)] <= 0 and id(parameter) not in self._accumulation.tied:
                self._unreported.append(parameter)
        while self._unreported and self.pending[id(self._unreported[0])] <= 0:
            self._on_complete(self._unreported.popleft())
