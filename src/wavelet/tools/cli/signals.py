"""Defers Ctrl-C, SIGTERM and SIGHUP in `wavelet train`, so that all ranks stop after one batch and can save there."""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from types import FrameType
from typing import Any

from wavelet._utils.text.warnings import CheckpointWarning, warn
from wavelet.tools.cli.console import noticing_closed_console
from wavelet.tools.cli.ranks import default_store, is_first, num_ranks

POLL_SECONDS = 0.5
PATIENCE = 20.0
"""The seconds to wait for other ranks after a signal. torchrun kills any rank that has not exited after 30."""
ECHO_SECONDS = 0.2
"""A second SIGINT this soon is the same Ctrl-C, which a wrapper such as ``timeout`` or ``uv run`` has passed on."""

_HANGUP: int = getattr(signal, "SIGHUP" if hasattr(signal, "SIGHUP") else "SIGBREAK")
"""The signal for a closed terminal. Windows uses the same number for Ctrl-Break."""
_ACKNOWLEDGEMENT = b"\nwavelet: saving before it stops; press Ctrl-C again to stop at once\n"
_MORE_TIME = (
    "torchrun kills a rank 30 s after Ctrl-C or SIGTERM, even if it has not saved yet. With slow steps, start it with "
    "a longer --shutdown-timeout, such as 300."
)


class Terminated(Exception):
    """A signal has ended the run, and its work is saved.

    Args:
        saved: A phrase for the user that says what was saved, and where.
    """

    def __init__(self, number: int, saved: str) -> None:
        cause = "interrupted" if number == signal.SIGINT else f"ended by {signal.Signals(number).name}"
        super().__init__(f"{cause}: {saved}")
        self.exit_code = 128 + number


class StopSignal:
    """From `watch` to `leave`, SIGTERM, SIGHUP and the first Ctrl-C do not end the process; they set `asked`.

    Ranks get the signal at different times, and are at different batches. A rank cannot simply stop and wait: another
    rank may be ahead, inside a batch whose collectives need this rank. So a thread on each rank publishes which batch
    that rank has begun, and all ranks continue through the latest of these batches.

    Attributes:
        asked: Whether this process has received a signal.
        number: The number of the signal that any rank has received, or 0 until this rank learns of it.
    """

    def __init__(self) -> None:
        self.asked = False
        self.number = 0
        self._has_cut_short = False
        self._process = os.getpid()
        self._before: dict[int, Any] = {}
        self._terminals = [descriptor for descriptor in (1, 2) if os.isatty(descriptor)]
        self._interrupted_at: float | None = None
        self._lock = threading.Lock()
        self._begun = 0
        self._is_said = False
        self._left = threading.Event()
        self._console = ExitStack()
        self._is_under_torchrun = "TORCHELASTIC_RUN_ID" in os.environ
        self._last_step_at: float | None = None  # None if no warning about slow steps is needed

    def watch(self) -> None:
        """Install the handlers."""
        if threading.current_thread() is threading.main_thread():
            self._before[signal.SIGTERM] = signal.signal(signal.SIGTERM, self._ask)
            for number in signal.SIGINT, _HANGUP:
                if signal.getsignal(number) != signal.SIG_IGN:  # as it is in a shell's background job, or under nohup
                    self._before[number] = signal.signal(number, self._ask)
            self._console.enter_context(noticing_closed_console(self._ask_without_console))
        if self._is_under_torchrun and is_first():
            self._last_step_at = time.monotonic()
        if num_ranks() > 1:
            threading.Thread(target=self._say, name="stop", daemon=True).start()

    def leave(self) -> None:
        """Restore the previous handlers. Leaving twice is allowed."""
        self._left.set()
        self._console.close()
        while self._before:
            number, handler = self._before.popitem()
            if handler is not None:  # Python cannot restore one that it has not installed
                signal.signal(number, handler)

    def __enter__(self) -> StopSignal:
        self.watch()
        return self

    def __exit__(self, *error: object) -> None:
        self.leave()

    def until_stopped(self, batches: Iterator[Any], check: Callable[[], None]) -> Iterator[Any]:
        """Yield the batches until a signal ends the run. ``check`` is as for `is_behind`."""
        try:
            for num_done, batch in enumerate(batches):
                if self.is_behind(num_done, check):
                    self._cut_short()
                    return
                yield batch
        except RuntimeError:
            if not self.may_have_ended_workers():
                raise
            self._cut_short()

    def has_cut_short(self) -> bool:
        """Whether `until_stopped` has left out batches on any rank. Ask once all ranks have finished training."""
        return self._has_cut_short or (num_ranks() > 1 and default_store().check(["cut short"]))

    def may_have_ended_workers(self) -> bool:
        """Whether a signal may explain a loader's error, so that the run can stop normally. Only on a single rank.

        A signal to the operating system's process group also ends the loader's workers.
        """
        return self.asked and num_ranks() == 1

    def is_behind(self, num_batches: int, check: Callable[[], None] = lambda: None) -> bool:
        """Whether the run must stop after `num_batches` batches. If not, the next batch counts as begun.

        Raises:
            RuntimeError: A rank has not published its batch within `PATIENCE` seconds.
            Exception: Any error of ``check``, which is called during the wait to detect a lost rank.
        """
        self._warn_of_slow_step()
        if num_ranks() == 1:
            return self.asked
        with self._lock:
            if not self._is_said:
                self._begun = num_batches + 1
                return False
        names = [f"begun by {rank}" for rank in range(num_ranks())]
        store, deadline = default_store(), time.monotonic() + PATIENCE
        while missing := [name for name in names if not store.check([name])]:
            check()
            if time.monotonic() > deadline:
                raise RuntimeError(f"rank {missing[0].split()[-1]} does not answer, {PATIENCE:g} s after a signal.")
            time.sleep(0.01)
        return num_batches >= max(int(store.get(name)) for name in names)

    def _warn_of_slow_step(self) -> None:
        if self._last_step_at is None:
            return
        seconds = time.monotonic() - self._last_step_at
        self._last_step_at = None if seconds > PATIENCE else time.monotonic()
        if seconds > PATIENCE:
            warn(f"a step has taken {seconds:.0f} s, and {_MORE_TIME}", CheckpointWarning)

    def _cut_short(self) -> None:
        self._has_cut_short = True
        if num_ranks() > 1:  # a rank with a shorter loader may have reached its end
            default_store().set("cut short", "")

    def _ask(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() != self._process:  # a fork, such as a loader's worker, which SIGTERM must still end
            if number == signal.SIGTERM:
                signal.signal(number, signal.SIG_DFL)
                signal.raise_signal(number)
            return
        self.number = self.number or int(number)
        self.asked = True
        if hasattr(signal, "SIGCHLD"):  # torch's handler would raise in the middle of a batch if workers end too
            with suppress(RuntimeError):  # torch's handler raises here if a worker has already ended
                signal.signal(signal.SIGCHLD, _pass_over)
            signal.signal(signal.SIGCHLD, _pass_over)
        if number == signal.SIGINT:
            self._count_interrupt()
        elif number == _HANGUP:
            _discard_output([descriptor for descriptor in self._terminals if not os.isatty(descriptor)])

    def _ask_without_console(self) -> None:
        _discard_output(self._terminals)
        self._ask(_HANGUP, None)

    def _count_interrupt(self) -> None:
        """Acknowledge the first Ctrl-C, and let the second one through."""
        if self._interrupted_at is None:
            self._interrupted_at = time.monotonic()
            if is_first():
                with suppress(OSError):
                    advice = f"wavelet: {_MORE_TIME}\n" if self._is_under_torchrun else ""
                    os.write(2, _ACKNOWLEDGEMENT + advice.encode())  # the signal may have come in the middle of a print
        elif time.monotonic() - self._interrupted_at >= ECHO_SECONDS:
            raise KeyboardInterrupt

    def _say(self) -> None:
        store = default_store()
        while not self._left.wait(POLL_SECONDS):
            if self.asked:
                store.set("stop", str(self.number))
            if store.check(["stop"]):
                self.number = int(store.get("stop"))
                with self._lock:
                    self._is_said = True
                store.set(f"begun by {os.environ['RANK']}", str(self._begun))
                return


def _discard_output(closed_terminals: list[int]) -> None:
    """Redirect the descriptors of closed terminals to the null device, since printing to them would raise."""
    for descriptor in closed_terminals:
        discarding = os.open(os.devnull, os.O_WRONLY)
        os.dup2(discarding, descriptor)
        os.close(discarding)


def _pass_over(number: int, frame: FrameType | None) -> None:
    """Ignore a signal. With the default handler, Python would complain about a signal that is already pending."""
