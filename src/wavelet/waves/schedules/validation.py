"""The rules that every schedule must keep. Breaking one would lose a gradient, add it twice, or hang a wave."""

from __future__ import annotations

from wavelet.waves.schedules.schedule import Action, Schedule


def validate(schedule: Schedule, *, microbatches: int | None = None, bounded: bool = False) -> None:
    """Raise a ValueError unless the executor can run ``schedule``, if need be for so many ``microbatches``.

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
    """Follows the actions in their order. Its methods say which rule one breaks, or return an empty string."""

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
        """A wave runs its backwards in order, so the earlier ones of that wave have finished too."""
        if (wave := self._running.get(awaited)) is not None:
            self._running = {
                microbatch: other
                for microbatch, other in self._running.items()
                if other != wave or microbatch > awaited
            }
