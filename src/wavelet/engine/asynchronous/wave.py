"""The waves of the asynchronous runtime: threads that each run a backward, then exchange and update in batch order."""

import math
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor, nn

from wavelet._utils.interrupts import living_threads
from wavelet._utils.waiting import NoProgressError, Stopped
from wavelet.devices import Device, HostValue
from wavelet.engine.asynchronous.ordering import OrderedTurns
from wavelet.engine.asynchronous.tensors import WaveTensors
from wavelet.exchange import Share
from wavelet.optimizers import HyperParameters
from wavelet.tape.entry.scopes import leave_alone, on_this_thread
from wavelet.waves.progress_events import Watcher
from wavelet.waves.rules.rule import UpdateRule


def wave_name(index: int) -> str:
    """Return a wave's name in messages: ``tick-wave``, ``tock-wave``, then ``wave 2``, ``wave 3``, …"""
    return ("tick-wave", "tock-wave")[index] if index < 2 else f"wave {index}"


def report_gradient(listener: Callable[[int], None], index: int, parameter: Tensor) -> None:
    """Tell an exchange's listener that a backward has accumulated the gradient of parameter ``index``."""
    if parameter.grad is not None:
        listener(index)


@dataclass
class WaveTask:
    """The work that is left for a wave after the forward of one part of a batch: the backward and any update.

    Args:
        number: The task's position in the order of turns, from 0.
        batch: The number of the batch that the part belongs to.
        loss: The scaled loss to differentiate, or None if no backward is left to run.
        share: The part's weight in its update.
        updates: Whether this part is the last before its wave's weights are written.
        held: The batch and buffers, which are kept alive until the device has finished with them.
        watcher: The receiver of the backward and update events.
        done: Whether nothing is left to do.
        grad_norm: The update's gradient norm before clipping, or None without an update or without clipping.
    """

    number: int
    batch: int
    loss: Tensor | None
    share: Share
    hyper_parameters: HyperParameters
    updates: bool
    held: object = None
    watcher: Watcher = field(default_factory=Watcher)
    done: bool = False
    grad_norm: HostValue | None = None


class Wave:
    """One of the K waves: its own tensors, a thread, and at most one batch in flight.

    Args:
        rule: The update rule, which accumulates this wave's gradients and updates its weights.
        turns: Makes all waves exchange and update one at a time, in batch order, and collects their errors.
    """

    def __init__(self, index: int, tensors: WaveTensors, rule: UpdateRule, turns: OrderedTurns, device: Device) -> None:
        self.index = index
        self.name = wave_name(index)
        self.tensors = tensors
        self.doing = "waiting for a batch"
        self.num_batches = self.num_steps = 0  # num_steps counts all waves' batches, up to this wave's latest
        self._has_updated = False
        self.thread: threading.Thread | None = None
        self._alone = rule.num_waves == 1
        self._rule = rule
        self._turns = turns
        self._device = device
        self.task: WaveTask | None = None
        self._here = False
        self.in_backward = False
        self.listener: Callable[[int], None] | None = None
        """Receives the index of each gradient that a backward on this wave's thread has accumulated."""

    @property
    def idle(self) -> bool:
        """Whether the next batch may be submitted."""
        return self.task is None

    @property
    def has_gradients(self) -> bool:
        """Whether this idle wave's parameters hold accumulated gradients of an open round."""
        return not self._rule.whole_rounds and self._rule.num_accumulated(self.index) > 0

    def start(self) -> None:
        """Start the thread, once. A single wave has nothing to overlap with and works in the caller's thread."""
        if self._alone or self.thread is not None:
            return
        self.thread = threading.Thread(target=self._run, name=f"wavelet {self.name}", daemon=True)
        self.thread.start()

    def sets_up(self, *, updates: bool) -> bool:
        """Whether the next batch is the wave's first, or its first with an update: it sets up lazy state."""
        return self.num_batches == 0 or (updates and not self._has_updated)

    def submit(self, task: WaveTask, *, here: bool = False) -> None:
        """Accept a batch after its forward; the wave must be idle. With ``here``, it runs in the caller's thread."""
        assert self.idle
        learns = task.share.size > 0
        self._has_updated = self._has_updated or (learns and task.updates)

        def take() -> None:
            self.task = task
            self._here = here or self._alone
            self.in_backward = task.loss is not None
            self.num_batches += learns
            self.num_steps = task.batch + 1

        self._turns.changed(take)
        if self._here:
            self._attempt(lambda: self._work(task))

    def run_backward(self, task: WaveTask) -> None:
        """Run a task's backward in the caller's thread and on this wave's tensors, before the task is submitted."""
        loss, task.loss = task.loss, None
        self.doing = f"in the backward of batch {task.batch}"
        assert loss is not None
        with self._device.running(self.index), self._device.with_all_threads(), self.tensors.installed():
            self._attempt(loss.backward, task.number)

    def call_with_model(self, function: Callable[[nn.Module], object]) -> None:
        """In this wave's turn, give a function the model with this wave's tensors."""
        is_own_thread = self.thread is threading.current_thread()
        with self._turns.borrowing_model(self._number()) if is_own_thread else nullcontext(), self.tensors.installed():
            function(self.tensors.model)

    def alone(self, doing: str, work: Callable[[], None]) -> None:
        """Run ``work`` in the caller's thread as a turn of this wave.

        All waves must be idle, and ``doing`` describes the work in error messages.
        """

        def take_turn() -> None:
            with self._device.running(self.index):
                self._device.begin_turn(self.index)
                work()
                self._device.end_turn(self.index)

        self.doing = doing
        self._attempt(take_turn)

    def _run(self) -> None:
        self._device.enter_wave(self.index)
        with on_this_thread(leave_alone):
            self._attempt(self._work_for_ever)

    def _work_for_ever(self) -> None:
        while True:
            self._turns.wait_in_wave(self._number, lambda: self.task is not None and not self._here)
            assert self.task is not None
            self._work(self.task)

    def _attempt(self, work: Callable[[], None], number: int = -1) -> None:
        try:
            work()
        except Stopped:
            pass
        except BaseException as error:
            self._explain(error)
            self._turns.fail(error, number if self.task is None else self.task.number)

    def _number(self) -> float:
        return math.inf if self.task is None else self.task.number

    def _work(self, task: WaveTask) -> None:
        with self._device.running(self.index):
            self.doing = f"in the backward of batch {task.batch}"
            loss, task.loss = task.loss, None
            exchanges = task.updates and self._rule.exchanges(self.index)
            with self._rule.exchange.backward(self.index) if exchanges else nullcontext():
                if loss is not None:
                    with (
                        self._reporting_gradients() if self.listener else nullcontext(),
                        self.tensors.installed() if self._here else nullcontext(),
                    ):
                        loss.backward()
            del loss
            self.in_backward = False
            self._turns.reached()
            self._device.keep(self.index, task.held)
            task.held = None
            task.watcher.backward_done()
            self.doing = f"waiting for the update of batch {task.batch}"
            with self._turns.turn(task.number):
                self.doing = f"in the update of batch {task.batch}"
                task.watcher.updates()
                self._device.begin_turn(self.index)
                self._rule.turn(self.index, task.hyper_parameters, task.share, updates=task.updates)
                norm = self._rule.optimizer_of(self.index).grad_norm
                if norm is not None and task.updates and self.index not in self._rule.predicting:
                    task.grad_norm = self._device.to_host(norm, self.index)
                self._device.end_turn(self.index)
            task.watcher.update_done()
        self.doing = "waiting for a batch"
        self._turns.changed(lambda: self._finish(task))

    @contextmanager
    def _reporting_gradients(self) -> Iterator[None]:
        """Hook the parameters for one backward. Permanent hooks would keep the runner from using any feature."""
        assert self.listener is not None
        with ExitStack() as hooks:
            for index, parameter in enumerate(self.tensors.parameters):
                if parameter.requires_grad:
                    report = partial(report_gradient, self.listener, index)
                    hooks.enter_context(parameter.register_post_accumulate_grad_hook(report))
            yield

    def _finish(self, task: WaveTask) -> None:
        task.done = True
        self.task = None

    def _explain(self, error: BaseException) -> None:
        if hasattr(error, "add_note"):
            error.add_note(f"raised {self.doing} on the {self.name}")
            if "out of memory" in str(error).lower():
                error.add_note("Each wave holds weights and activations. Pass budget=, or use update='synchronous'.")


class WaveGroup:
    """K waves that share a rule, a device and their turns.

    Args:
        tensors: Each wave's weights and buffers.
        timeout: The seconds without progress after which a wait raises.
    """

    def __init__(self, tensors: Sequence[WaveTensors], rule: UpdateRule, device: Device, timeout: float) -> None:
        self.turns = OrderedTurns(timeout)
        self.waves = waves = [Wave(index, own, rule, self.turns, device) for index, own in enumerate(tensors)]
        self.turns.doing = lambda: "; ".join(f"the {wave.name} is {wave.doing}" for wave in waves)

    @property
    def num_waves(self) -> int:
        """The number of waves."""
        return len(self.waves)

    @property
    def num_batches(self) -> int:
        """The number of batches submitted so far, to all waves."""
        return sum(wave.num_batches for wave in self.waves)

    def __getitem__(self, index: int) -> Wave:
        return self.waves[index]

    @property
    def idle(self) -> bool:
        """Whether no batch is in flight."""
        return all(wave.idle for wave in self.waves)

    @property
    def in_backward(self) -> bool:
        """Whether any wave has a backward left to run."""
        return any(wave.in_backward for wave in self.waves)

    def is_callers_thread(self) -> bool:
        """Whether this thread submits the batches. Only that thread may lend the model."""
        return self.turns.caller == threading.get_ident()

    def take_over(self) -> bool:
        """Make this thread the one that submits batches. Return False if another such thread is still alive."""
        if self.turns.caller in {thread.ident for thread in living_threads()} - {threading.get_ident()}:
            return False
        self.turns.caller = threading.get_ident()
        return True

    def is_wave_thread(self) -> bool:
        """Whether this thread is one of the waves'."""
        return any(wave.thread is threading.current_thread() for wave in self.waves)

    def describe(self) -> dict[str, Any]:
        """Describe the waves' progress for other ranks."""
        doing = "; ".join(f"the {wave.name} {wave.doing}" for wave in self.waves)
        num_steps = max(wave.num_steps for wave in self.waves)
        return {"batches": num_steps, "doing": f"after submitting {num_steps} batches ({doing})"}

    def finish(self) -> None:
        """Let the batches under way finish, if this thread may wait for them.

        A wave's thread may not wait, nor may any other while the submitting thread is alive. In a forked process no
        wave runs.
        """
        alive = [wave.thread is None or wave.thread.is_alive() for wave in self.waves]
        if all(alive) and not self.is_wave_thread() and self.take_over():
            with suppress(NoProgressError):
                self.turns.wait(lambda: self.idle)

    def stop(self) -> list[Wave]:
        """Stop and join the threads, and return the waves whose threads hang and are abandoned."""
        self.turns.stop()
        patience = 1.0 if isinstance(self.turns.failure, NoProgressError) else self.turns.timeout
        started = [wave for wave in self.waves if wave.thread is not None]
        for wave in started:
            assert wave.thread is not None
            if wave.thread is not threading.current_thread():  # the engine may be collected in one of them
                wave.thread.join(patience)
        return [wave for wave in started if wave.thread is not None and wave.thread.is_alive()]
