"""The executor, which runs any schedule on one model and returns when every wave is idle again."""

import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from queue import SimpleQueue
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.profiler import profiler_range
from wavelet._utils.waiting import NoProgressError, Stopped, Turns
from wavelet.devices import flushes_denormals
from wavelet.devices.cpu import threads_to_restore
from wavelet.model.graph import Graph, interleave, saved_by_nodes
from wavelet.tape.entry.scopes import leave_alone, on_this_thread
from wavelet.waves.backward import Accumulation, Backward
from wavelet.waves.overlap.hazards import Hazards
from wavelet.waves.progress_events import Watcher
from wavelet.waves.schedules import Action, Schedule


class Forwarded(NamedTuple):
    """What a forward leaves for its backward.

    Args:
        loss: The weighted loss; None if the microbatch has nothing to learn from.
        graph: The loss's autograd graph; None for torch's own ``backward()``, which needs a serial schedule.
        watcher: The callbacks that are told when the backward is done, so that a forward which waits for memory can go
            on.
        obstacle: The reason why the rest of the batch must run serially, or an empty string.
        around: Returns the context in which the backward runs.
    """

    loss: Tensor | None
    graph: Graph | None
    watcher: Watcher
    obstacle: str = ""
    around: Callable[[], AbstractContextManager[Any]] = nullcontext


class Work(ABC):
    """The microbatches of one batch, or the batches of one update. By default no other rank waits for them."""

    direct: bool
    """Whether weight gradients may be computed apart from autograd, which changes their last bits."""
    is_bounded: bool
    """Whether the work must take no more memory than a budget has measured for it."""
    on_complete: Callable[[Tensor], None] | None = None
    """Called during the last backward with parameters whose gradient is complete."""

    @abstractmethod
    def forward(self, index: int, turns: Turns, guard: AbstractContextManager[Any]) -> Forwarded:
        """Run the forward of a microbatch. The user's code must run inside ``guard``, which protects the backwards."""

    is_concurrent = False
    """Whether backwards run beside forwards even in a serial schedule, as they do on two streams of a GPU."""

    def before_call(self) -> None:
        """Run before each torch function of a forward that may overlap a backward."""
        return

    def after_waiting(self) -> None:
        """Run when such a forward has waited for all backwards, because it would have disturbed them."""
        return

    def last_loss(self, loss: Tensor) -> Tensor:
        """Return what the last backward starts from, given its weighted loss."""
        return loss

    def last_backward(self) -> AbstractContextManager[Any]:
        """Return the context in which the last backward runs."""
        return nullcontext()


class Executor:
    """Owns the waves' threads, which start when a schedule first needs them.

    Args:
        timeout: The seconds without progress before a wait raises `NoProgressError`.
    """

    def __init__(self, device: torch.device, timeout: float) -> None:
        self._device, self._timeout = device, timeout
        self._lanes: dict[int, _Lane] = {}
        self._turns = Turns(timeout)
        weakref.finalize(self, _stop, self._lanes)

    def run(self, schedule: Schedule, work: Work) -> str:
        """Add the gradients of all microbatches to ``.grad``. Raises the first error of any wave, unchanged.

        Args:
            work: Runs the forward of each microbatch and returns its loss. The executor runs the backwards.

        Returns:
            The obstacle that made the batch run serially in spite of ``schedule``, or an empty string.
        """
        turns, threads = self._turns, torch.get_num_threads()
        threads_afterwards = threads_to_restore()
        accumulation = Accumulation(turns, postpones=not work.is_bounded)
        try:
            obstacle = self._run(schedule, work, accumulation, threads)
            use_threads(threads)
            accumulation.finish()
            return obstacle
        except BaseException as error:
            turns.fail(error)
            self._turns = Turns(self._timeout)
            _stop(self._lanes, 1.0 if isinstance(turns.failure, NoProgressError) else turns.timeout)
            if not isinstance(error, Stopped):
                raise
        finally:
            accumulation.release()
            use_threads(threads_afterwards())
        assert turns.failure is not None
        raise turns.failure

    def close(self) -> None:
        """End the threads."""
        _stop(self._lanes)

    def _run(self, schedule: Schedule, work: Work, accumulation: Accumulation, threads: int) -> str:
        turns, last = accumulation.turns, schedule.microbatches - 1
        obstacle = ""
        started: list[tuple[Action, threading.Event]] = []
        tasks: dict[tuple[str, int], Callable[[], None]] = {}
        forwarded: dict[int, Forwarded] = {}
        backwards = {
            action.microbatch: (*action.joins, action.microbatch)
            for action in schedule.actions
            if action.kind == "backward"
        }

        def wait(after: tuple[int, ...] | None) -> None:
            events = [event for action, event in started if after is None or action.microbatch in after]
            if events:
                turns.wait(lambda: all(event.is_set() for event in events), lambda: "a wave is in its backward")
            if turns.failure is not None:
                raise Stopped

        def wait_inside_forward() -> None:
            wait(None)
            work.after_waiting()

        overlaps = last > 0 and (schedule.waves > 1 or work.is_concurrent)
        hazards = Hazards(wait_inside_forward, work.before_call) if overlaps else None
        for action in schedule.actions:
            index = action.microbatch
            wait(None if obstacle else action.after)
            if action.wave is None or obstacle:
                use_threads(threads if obstacle else action.threads)
            if action.kind == "forward":
                with _range(action):
                    guard = None if obstacle else hazards
                    forwarded[index] = _watched(work.forward(index, turns, guard or nullcontext()), guard)
                obstacle = obstacle or forwarded[index].obstacle
                if index in backwards:
                    tasks["backward", index], tasks["weights", index] = self._tasks(
                        [forwarded.pop(microbatch) for microbatch in backwards[index]],
                        work,
                        accumulation,
                        overlaps=schedule.waves > 1 and not obstacle,
                        is_last=index == last,
                        is_only=last == 0 and not work.is_bounded,  # a budget has measured no temporaries
                    )
            elif action.wave is not None and not obstacle:
                started.append((action, self._start(action, tasks.pop((action.kind, index)), turns)))
            elif action.kind == "backward":
                with _range(action):
                    tasks.pop(("backward", index))()
        wait(None)
        return obstacle

    def _tasks(
        self,
        forwarded: list[Forwarded],
        work: Work,
        accumulation: Accumulation,
        *,
        overlaps: bool,
        is_last: bool,
        is_only: bool,
    ) -> tuple[Callable[[], None], Callable[[], None]]:
        """Return the work of a ``backward`` action and of its ``weights`` action."""
        loss, graph = _joined(forwarded)
        watchers = [microbatch.watcher for microbatch in forwarded]
        around = forwarded[-1].around
        if is_last and loss is not None:
            loss = work.last_loss(loss)
        run: Callable[[], None] = _nothing if loss is None else loss.backward
        assist: Callable[[], None] = _nothing
        if loss is not None and graph is not None:
            backward = Backward(
                loss,
                graph,
                accumulation,
                ordered=overlaps,
                direct=work.direct,
                microbatches=len(forwarded),
                is_alone=is_only and not overlaps,
                on_complete=work.on_complete if is_last else None,
            )
            run, assist = backward.run, backward.help
            watchers[-1].accept_help(partial(self._help_inside_forward, backward))

        def run_backward() -> None:
            with work.last_backward() if is_last else nullcontext(), without_autocast(self._device), around():
                # Autograd has one thread per GPU, which two backwards would share. This keeps each in its own.
                with torch.autograd.set_multithreading_enabled(False) if graph else nullcontext():
                    run()
                for watcher in watchers:
                    watcher.backward_done()
                    watcher.update_done()

        return run_backward, assist

    def _help_inside_forward(self, backward: Backward, until: Callable[[], bool]) -> None:
        with without_autocast(self._device), torch.inference_mode(False):  # the loss may have entered either
            backward.help(until)

    def _start(self, action: Action, task: Callable[[], None], turns: Turns) -> threading.Event:
        assert action.wave is not None
        done, flush = threading.Event(), flushes_denormals()

        def run() -> None:
            try:
                use_threads(action.threads)
                torch.set_flush_denormal(flush)
                if self._device.type == "cuda":
                    torch.cuda.set_device(self._device)
                with _range(action):
                    task()
            except BaseException as error:
                turns.fail(error)
            turns.changed(done.set)

        if action.wave not in self._lanes or not self._lanes[action.wave].is_alive():  # a fork has no threads
            self._lanes[action.wave] = _Lane(action.wave)
        self._lanes[action.wave].tasks.put(run)
        return done


def use_threads(count: int) -> None:
    """Set the number of intra-op threads of the calling thread."""
    if torch.get_num_threads() != count:
        torch.set_num_threads(count)


def without_autocast(device: torch.device) -> AbstractContextManager[Any]:
    """Leave an autocast that the user has opened around the engine's call."""
    is_on = torch.amp.is_autocast_available(device.type) and torch.is_autocast_enabled(device.type)
    return torch.autocast(device.type, enabled=False) if is_on else nullcontext()


def _watched(forwarded: Forwarded, hazards: Hazards | None) -> Forwarded:
    """Protect what a forward has saved from the later forwards that run beside its backward."""
    if hazards is None or forwarded.graph is None or forwarded.obstacle:
        return forwarded
    return forwarded._replace(obstacle=hazards.add(saved_by_nodes(forwarded.graph, 0)))


def _range(action: Action) -> AbstractContextManager[Any]:
    return profiler_range(f"wavelet {action.kind} {action.microbatch}")


def _joined(forwarded: list[Forwarded]) -> tuple[Tensor | None, Graph | None]:
    """Return the loss and the graph of one backward for all of these microbatches."""
    losses = [part.loss for part in forwarded if part.loss is not None]
    if len(losses) < 2:
        return next(((part.loss, part.graph) for part in forwarded if part.loss is not None), (None, None))
    interleave([Graph(loss) for loss in losses])  # with the nodes that weigh them, or those would hold one back
    total = sum(losses[1:], losses[0])
    return total, Graph(total)


def _nothing() -> None:
    return


class _Lane(threading.Thread):
    """A wave's thread. It is a daemon, unlike those of a thread pool, so that a hung backward cannot block the exit."""

    def __init__(self, wave: int) -> None:
        super().__init__(name=f"wavelet wave {wave}", daemon=True)
        self.tasks: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self.start()

    def run(self) -> None:
        with on_this_thread(leave_alone):  # a backward may recompute modules
            while (task := self.tasks.get()) is not None:
                task()
                del task


def _stop(lanes: dict[int, _Lane], seconds: float = 5.0) -> None:
    while lanes:
        _, lane = lanes.popitem()
        lane.tasks.put(None)
        if lane is not threading.current_thread():
            lane.join(seconds)
