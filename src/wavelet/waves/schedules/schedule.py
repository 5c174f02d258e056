"""Defines a schedule and its actions, and the rules without which a gradient is lost or doubled, or a wave hangs."""

from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from wavelet.waves.schedules.optimizations import Optimization


class Action(NamedTuple):
    """One piece of a batch's work. The caller's thread starts the actions in the order in which they are listed.

    Args:
        kind: ``"forward"``, ``"backward"`` or ``"weights"``. The last lets a wave compute weight gradients for the
            backward of the same microbatch, which must be listed after it and have the same number of threads.
        microbatch: The index of the microbatch in its batch.
        threads: The number of intra-op threads. It is fixed here because it changes the last bits of a result.
        wave: The wave whose thread runs the action after its earlier ones; None for the caller's thread.
        after: The microbatches whose backward must have finished first.
        joins: The earlier microbatches that have no backward of their own, and go through each layer with this one.
        module: The name of the module to run, if the batch is split inside the model. The module's first forward of a
            microbatch keeps only the outputs, and its second recomputes the activations.
    """

    kind: Literal["forward", "backward", "weights"]
    microbatch: int
    threads: int
    wave: int | None = None
    after: tuple[int, ...] = ()
    joins: tuple[int, ...] = ()
    module: str | None = None


@dataclass(frozen=True)
class Schedule:
    """How a batch runs, and why. Printing it gives one line: what it gains, and what is in the way of more.

    Attributes:
        name: ``"serial"``, ``"tick-tock"``, ``"layer by layer"``, ``"inside modules"``, ``"model parallel"`` or
            ``"asynchronous"``; ``"undecided"`` before the first batch.
        microbatches: The number of microbatches; 1 for a whole batch. Inside modules, the maximum over all module
            calls.
        waves: The number of waves that overlap.
        actions: The actions that the executor runs; empty under an asynchronous rule.
        trimmed: Whether padding is removed from the microbatches, or skipped inside the model.
        reason: What is in the way of a larger gain, in clauses that are separated by semicolons.
        computed: The fraction of the tokens that the linear layers still compute after skipping, weighted by the
            layers' sizes. Replays and the rows that round up the number of tokens count too, so it can exceed 1.
        rewritten: The names of the kernels that have run, such as ``"fast attention"`` or ``"fused cross-entropy"``.
        kept: The fraction of the tokens, padding included, that remain after trimming. ``computed`` is a fraction of
            these. Tokens that the model does not compute on, such as the labels of audio, count as remaining.
        batches: How many whole batches of one update have overlapped, this one included. The ``microbatch`` of an
            action is then the index of a batch.
        overlap: The work of a batch that overlaps the next batch under an asynchronous rule. ``"backward"``, for
            staggered waves, means the backward and all that follows. ``"exchange"`` means at most the exchange and
            the update, after a forward and backward with all threads. It is empty if nothing can overlap.
        optimizations: The optimizations that suit the model. Each says that it is on, or gives a cause and a remedy.
    """

    name: str
    microbatches: int = 1
    waves: int = 1
    actions: tuple[Action, ...] = ()
    trimmed: bool = False
    reason: str = ""
    computed: float = 1.0
    rewritten: tuple[str, ...] = ()
    kept: float = 1.0
    batches: int = 1
    overlap: str = ""
    optimizations: tuple[Optimization, ...] = field(default=(), compare=False, repr=False)

    @property
    def saved(self) -> float:
        """An estimate of the share of the work on tokens that trimming and skipping have saved together."""
        return 1 - self.kept * self.computed

    @property
    def is_optimized(self) -> bool:
        """Whether the batch has run in another way than the plain loop's: split, overlapped, or on the fast path."""
        return self.microbatches > 1 or self.trimmed or bool(self._gains())

    def explain(self) -> str:
        """Return a line for each of the `optimizations`, or the printed line if the batch could have none.

        If several have the same cause and remedy, only the first one's line has the remedy.
        """
        lines, advised = [], set()
        for entry in self.optimizations:
            advice = entry.cause, entry.remedy
            lines.append(str(entry._replace(remedy="") if advice in advised else entry))
            advised.add(advice)
        return "\n".join(lines) or str(self)

    def __str__(self) -> str:
        if self.name == "undecided":
            return "undecided: the schedule is chosen at the first batch"
        batches = "whole batches" if self.microbatches == 1 else f"{self.microbatches} microbatches"
        waves = "1 wave" if self.waves == 1 else f"{self.waves} waves"
        gains = self._gains()
        result = f"{', '.join(gains) or 'no work saved'} ({batches}, {waves})"
        return f"{result}: {self.reason}" if self.reason else result

    def _gains(self) -> list[str]:
        gains = []
        percent = min(round(100 * self.saved), 99)  # 100% would read as if nothing had run
        if percent > 0:
            gains.append(f"{percent}% less work on tokens")
        elif self.rewritten:
            gains.append("faster kernels")
        if "CUDA graphs" in self.rewritten:
            gains.append("CUDA graphs")
        if self.name != "serial":
            gains.append(self.name if self.batches == 1 else f"{self.name} over {self.batches} batches")
        return gains


def validate(schedule: Schedule, *, microbatches: int | None = None, bounded: bool = False) -> None:
    """Raise a ValueError unless the executor can run ``schedule``, and it has ``microbatches`` if that is given.

    1. Each action has at least one thread.
    2. Each microbatch has one forward. The forwards run in order, on the caller's thread.
    3. Each microbatch is in one backward, its own or one that ``joins`` it, which is listed after its forward. The
       backwards are listed in order, since each adds to a gradient only after all earlier ones have.
    4. ``after`` names only microbatches whose backward is listed earlier.
    5. A ``weights`` action runs on another wave than its backward and has as many threads. It is listed between that
       backward and its forward.
    6. If the memory is ``bounded``, at most ``waves`` microbatches are in it at once, so no backward joins others.
    """
    if microbatches not in (None, schedule.microbatches):
        raise ValueError(
            f"the schedule {schedule.name!r} is for {schedule.microbatches} microbatches, not {microbatches}."
        )
    state = _Progress(schedule, bounded=bounded)
    for position, action in enumerate(schedule.actions):
        if problem := state.add(action):
            raise ValueError(
                f"the schedule {schedule.name!r} is invalid: its action {position} ({action.kind} of microbatch "
                f"{action.microbatch}) {problem}."
            )
    if state.num_backwards < schedule.microbatches:
        raise ValueError(
            f"the schedule {schedule.name!r} is invalid: microbatch {state.num_backwards} has no backward."
        )


class _Progress:
    """Validates actions in order. Its methods return the rule that an action breaks, or an empty string."""

    def __init__(self, schedule: Schedule, *, bounded: bool) -> None:
        self._schedule = schedule
        self._bounded = bounded
        self._num_forwards = 0
        self.num_backwards = 0
        self._running: dict[int, int] = {}  # the wave of each backward that may not have finished
        self._weights: dict[int, Action] = {}

    def add(self, action: Action) -> str:
        if action.threads < 1:
            return "has no thread"
        for awaited in action.after:
            if not 0 <= awaited < self.num_backwards:
                return f"waits for microbatch {awaited}, whose backward is not listed before it"
            self._finish(awaited)
        if action.kind == "forward":
            return self._add_forward(action)
        if not 0 <= action.microbatch < self._num_forwards:
            return "is not listed after its forward"
        return self._add_backward(action) if action.kind == "backward" else self._add_weights(action)

    def _add_forward(self, action: Action) -> str:
        if action.wave is not None:
            return "must run on the caller's thread, with wave=None"
        if action.microbatch >= self._schedule.microbatches:
            return f"is beyond the {self._schedule.microbatches} microbatches"
        if action.microbatch != self._num_forwards:
            return f"is out of order, since the forward of microbatch {self._num_forwards} is next"
        self._num_forwards += 1
        in_memory = self._num_forwards - self.num_backwards + len(self._running)
        if self._bounded and in_memory > self._schedule.waves:
            return f"has {in_memory} microbatches in memory, and a budget allows one for each wave"
        return ""

    def _add_backward(self, action: Action) -> str:
        microbatches = [*action.joins, action.microbatch]
        if microbatches != list(range(self.num_backwards, self.num_backwards + len(microbatches))):
            return f"is out of order, since the backward of microbatch {self.num_backwards} is next"
        weights = self._weights.get(action.microbatch)
        if weights is not None and weights.threads != action.threads:
            return "has another number of threads than its weights action, so its bits would depend on timing"
        if weights is not None and weights.wave == action.wave:
            return "is behind its weights action on the same wave, which waits for it"
        self.num_backwards += len(microbatches)
        if action.wave is not None:
            self._running |= dict.fromkeys(microbatches, action.wave)
        return ""

    def _add_weights(self, action: Action) -> str:
        if action.wave is None:
            return "needs a wave"
        if action.microbatch < self.num_backwards or action.microbatch in self._weights:
            return "must be listed once, before its backward"
        self._weights[action.microbatch] = action
        return ""

    def _finish(self, awaited: int) -> None:
        """Mark the backward of ``awaited`` as finished, and its wave's earlier ones, which ran before it."""
        if (wave := self._running.get(awaited)) is not None:
            self._running = {
                microbatch: other
                for microbatch, other in self._running.items()
                if other != wave or microbatch > awaited
            }
