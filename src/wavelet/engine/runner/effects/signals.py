"""Keeps a script's signal handlers out of the calls of its step that may be undone.

Inside such a call, a handler's log line would count as the step's, its flag would be restored with the step's state,
and the model that it saves might be an audit's. So it waits:

1. A handler runs when its batch has ended, or when the step is called for the only or last time, as in the plain loop.
2. A step may hang, and a watchdog's handler must end it. So once a handler is overdue, the step's call is stopped and
   undone, the handler runs, and the batch begins again. A context manager that is being entered or left is stopped
   only if it hangs, since an autocast would otherwise stay on.
3. Python's own handler for Ctrl-C only raises, and does not wait.
4. The script sees its own handlers in ``signal.getsignal`` and ``signal.signal``. One that the step installs waits too.
5. A step that sends itself a signal does so in each of its calls, but the handler runs once.

For example, Lightning gets SIGTERM during an audit. The audit and the batch finish, the handler logs its line and sets
its flag, and Lightning stops after that batch, as it would have without Wavelet.
"""

from __future__ import annotations

import _thread
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import CodeType, FrameType
from typing import Any

import torch

from wavelet._utils.interrupts import SIGNAL_CORE, Handler, WaitingHandlers, is_main_thread, python_handlers
from wavelet.engine.runner.effects.noticing import is_code_of_loss, is_in_repeatable_call

PATIENCE = 2.0
"""The seconds after which a handler is overdue. A user who has pressed Ctrl-C waits about that long for an answer."""
_SECONDS_BETWEEN_REMINDERS = 0.05
"""A reminder may find Wavelet's own code running, which it must not stop. A step that hangs loses nothing by more."""
_REMINDER: int | None = getattr(signal, "SIGURG", None)
"""The signal that wakes a step which hangs. By default it is ignored, so one that comes too late does no harm."""
_METHODS_OF_CONTEXTS = frozenset({"__enter__", "__exit__", "enter_context"})


class HandlersOverdue(BaseException):
    """Leaves a call of the step. Whoever catches it has undone that call, and must call ``run_handlers``."""

    def __init__(self, run_handlers: Callable[[], None]) -> None:
        super().__init__("a signal handler is waiting")
        self.run_handlers = run_handlers


class SignalGuard:
    """Applies those rules to one step."""

    def __init__(self) -> None:
        self._patience = PATIENCE
        self._batch: _BatchHandlers | None = None

    @contextmanager
    def deferring(self) -> Iterator[None]:
        """Surround all work on a batch, outside the engine's call, so that a handler may save the engine's state."""
        if not is_main_thread():
            yield
            return
        outer, batch = self._batch, _BatchHandlers(self._patience)
        try:
            self._batch = batch
            with batch.installed():
                yield
        finally:
            self._batch, self._patience = outer, batch.patience
            batch.end()

    @contextmanager
    def around_call(self, *, may_be_undone: bool) -> Iterator[None]:
        """Surround a call of the step. Raises `HandlersOverdue` if it was stopped, even if the step has caught that."""
        batch = self._batch
        if batch is None:
            yield
        elif may_be_undone:
            batch.begin_call()
            was_grad_enabled = torch.is_grad_enabled()
            try:
                yield
            finally:
                if batch.is_stopped:  # ``set_grad_enabled`` takes effect before its context is entered
                    torch.set_grad_enabled(was_grad_enabled)
                batch.leave_if_stopped()
        else:
            batch.begin_call()
            try:
                if is_main_thread():
                    batch.end()
                yield
            finally:
                batch.wait_again()


class _BatchHandlers(WaitingHandlers):
    """Stands in for the script's handlers during one batch.

    Attributes:
        patience: The seconds after which a handler is overdue.
        is_stopped: Whether the running call of the step has been stopped for an overdue handler.
    """

    def __init__(self, patience: float) -> None:
        super().__init__()
        self.patience = patience
        self._get, self._set = SIGNAL_CORE.getsignal, SIGNAL_CORE.signal
        self._handlers: dict[int, Handler] = {}  # those that have a stand-in
        self._replaced: dict[int, Any] = {}  # what each signal had before the step first installed a handler for it
        self._shown: dict[int, Any] = {}  # the same, until the running call installs one
        self._num_calls = 0
        self._first_calls: dict[tuple[int, CodeType, int], int] = {}  # by a signal and the line that it has hit
        self._reminders: _Reminders | None = None
        self._last_place: tuple[FrameType, int] | None = None  # the frame and the instruction at the last reminder
        self.is_stopped = False

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Make the handlers wait inside this context."""
        handlers = python_handlers()
        try:
            for number, handler in handlers.items():
                if _must_wait(handler):
                    self._install(number, handler)
            vars(SIGNAL_CORE).update(getsignal=self._scripts_get, signal=self._scripts_set)
            yield
        finally:
            vars(SIGNAL_CORE).update(getsignal=self._get, signal=self._set)
            for number, handler in self._handlers.items():
                self._set(number, handler)

    def begin_call(self) -> None:
        """Let a call of the step find the handlers that the first call found, to which it may pass signals on."""
        self._num_calls += 1
        self._shown = dict(self._replaced)

    def leave_if_stopped(self) -> None:
        """Raise `HandlersOverdue` if the running call has been stopped."""
        if self.is_stopped:
            raise HandlersOverdue(self._run_overdue)

    def run(self) -> None:
        self._end_reminders()
        super().run()

    def _run_overdue(self) -> None:
        self.is_stopped = False
        self.run()
        self.patience *= 2  # the step was only slow, and a periodic signal must not stop it for ever

    def _scripts_get(self, number: int) -> Any:
        if number in self._shown:
            return self._shown[number]
        return self._handlers[number] if number in self._handlers else self._get(number)

    def _scripts_set(self, number: int, handler: Any) -> Any:
        previous = self._scripts_get(number)
        self._install(number, handler)
        self._shown.pop(number, None)
        if is_in_repeatable_call():
            self._replaced.setdefault(number, previous)
        return previous

    def _install(self, number: int, handler: Any) -> None:
        if _must_wait(handler):
            self._set(number, self.stand_in_for(handler))
            self._handlers[number] = handler
        else:
            self._set(number, handler)
            self._handlers.pop(number, None)

    def _postpone(self, handler: Handler, number: int, frame: FrameType | None) -> None:
        if not self._is_repetition(number, frame):
            super()._postpone(handler, number, frame)
        if self._reminders is None:
            self._reminders = _Reminders(self.patience)
            self._reminders.start(self._stop_if_overdue, self._get, self._set)
        else:
            self._stop_if_overdue(number, frame)

    def _is_repetition(self, number: int, frame: FrameType | None) -> bool:
        """Whether an earlier call of the step has got this signal at the same line (rule 5)."""
        if frame is None:
            return False
        first_call = self._first_calls.setdefault((number, frame.f_code, frame.f_lineno), self._num_calls)
        return first_call != self._num_calls

    def _stop_if_overdue(self, number: int, frame: FrameType | None) -> None:
        is_overdue = self._reminders is not None and self._reminders.is_overdue
        if frame is None or not (is_overdue and is_code_of_loss(frame)):
            return
        hangs = False
        if number == _REMINDER:  # another signal may come at the same moment as a reminder
            place = frame, frame.f_lasti
            hangs = place == self._last_place
            self._last_place = place
        if hangs or not _is_switching_context(frame):
            self.is_stopped = True
            self.leave_if_stopped()

    def _end_reminders(self) -> None:
        self._last_place = None
        reminders, self._reminders = self._reminders, None
        if reminders is not None:
            reminders.end()


def _must_wait(handler: object) -> bool:
    return callable(handler) and handler is not signal.default_int_handler


def _is_switching_context(frame: FrameType) -> bool:
    return any(caller.f_code.co_name in _METHODS_OF_CONTEXTS for caller, _ in traceback.walk_stack(frame))


class _Reminders:
    """Interrupts the main thread again and again, once some seconds have passed."""

    def __init__(self, seconds: float) -> None:
        self._due_at = time.monotonic() + seconds
        self._undo = ExitStack()

    @property
    def is_overdue(self) -> bool:
        """Whether those seconds have passed."""
        return time.monotonic() >= self._due_at

    def start(self, handler: Handler, get: Callable[[int], Any], set_: Callable[[int, Any], Any]) -> None:
        """Have ``handler`` called, unless the system lacks the signal or the script uses it.

        ``get`` and ``set_`` read and install a signal's handler, unseen by the script.
        """
        if _REMINDER is None or get(_REMINDER) != signal.SIG_DFL:
            return
        self._undo.callback(set_, _REMINDER, set_(_REMINDER, handler))
        wanted, running = threading.Lock(), threading.Lock()
        wanted.acquire()
        running.acquire()
        # This runs in a signal handler, which may have interrupted `threading` while that holds one of its own locks.
        _thread.start_new_thread(self._remind, (_REMINDER, threading.get_ident(), wanted, running))
        self._undo.callback(running.acquire)
        self._undo.callback(wanted.release)

    def end(self) -> None:
        """Wait until no further reminder can come."""
        self._undo.close()

    def _remind(self, number: int, main_thread: int, wanted: threading.Lock, running: threading.Lock) -> None:
        try:
            while not wanted.acquire(timeout=max(self._due_at - time.monotonic(), _SECONDS_BETWEEN_REMINDERS)):
                signal.pthread_kill(main_thread, number)
        finally:
            running.release()
