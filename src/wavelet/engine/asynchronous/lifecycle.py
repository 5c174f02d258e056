"""Starts, pauses and stops the waves, admits one call to the engine at a time, and raises the waves' errors."""

import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from wavelet._utils._torch.compiler import is_tracing
from wavelet._utils.fork import quiet_before_fork
from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet._utils.waiting import NoProgressError
from wavelet.devices import Device
from wavelet.engine.asynchronous.setup import Machinery
from wavelet.engine.asynchronous.user_state import UserState
from wavelet.engine.asynchronous.wave import WaveGroup
from wavelet.engine.common.runtime import OneCall
from wavelet.exchange import Exchange, ExchangeError
from wavelet.exchange.transport.channel import AmongRanks


class Lifecycle:
    """Tracks whether the waves run, have failed or have ended.

    Whenever they do not run, the user's model and optimizer hold the newest state.

    Before `begin`, the number of waves is unknown, and nothing can run or fail.

    Attributes:
        user_state: Keeps the user's model and optimizer in sync with the waves. The runtime assigns it right after
            construction. Its ``adopt`` copies the user's changes to the waves, and its ``guard`` makes any use of
            the user's tensors call `show_newest`. Its ``publish`` hands the newest state back, and its ``leave`` does
            so for the last time.
        running: Whether the waves may be training, so that the user's model may be out of date.
    """

    user_state: UserState

    def __init__(self) -> None:
        self.running = self.closed = False
        self._calls = OneCall()
        self._waves: WaveGroup | None = None
        quiet_before_fork(self)

    def begin(self, machinery: Machinery) -> None:
        """Take charge of the waves, which have just been created and are idle.

        Args:
            machinery: The runtime's components. Beside the waves, `end` must shut down the exchange with other ranks
                and the runners, which compute the batches that are split or on the fast path, and have threads too.
        """
        self._waves, self._turns = machinery.waves, machinery.waves.turns
        self._device, self._exchange = machinery.device, machinery.exchange
        self._forward = machinery.forward
        self._turns.caller = threading.get_ident()
        self.user_state.publish()
        self._forgotten = weakref.finalize(
            self, _forget, machinery.waves, machinery.device, machinery.exchange, self.user_state.leave
        )
        machinery.exchange.watch()

    @contextmanager
    def call(self) -> Iterator[None]:
        """Wrap a call of the user's: admit one thread at a time, and end the engine on an unrecoverable error.

        Raises:
            ValueError: A loss function or a hook calls the engine.
        """
        with self._calls:
            try:
                if self._waves is not None:
                    self._turns.caller = threading.get_ident()
                yield
            except (KeyboardInterrupt, SystemExit, GeneratorExit, NoProgressError, ExchangeError) as error:
                if self._waves is not None:
                    self._turns.fail(error)
                self.end()
                raise

    def wait(self, ready: Callable[[], bool]) -> None:
        """Block until ``ready()`` is true, or raise the error of a wave that has failed."""
        self._turns.wait(ready)
        self.check()

    def check(self) -> None:
        """If a wave has failed, end all threads and raise its error."""
        failure = None if self._waves is None else self._turns.failure
        if failure is None:
            return
        if self.closed:
            raise RuntimeError("this engine has stopped after an error in a wave: make a new one.") from failure
        self.end()
        raise self._turns.failure or failure  # an earlier batch may have failed meanwhile

    def check_open(self) -> None:
        """Run `check`, and raise a RuntimeError if the engine is closed."""
        self.check()
        if self.closed:
            raise RuntimeError(
                "this engine is closed: make a new one. To pause training, use drain() instead of close()."
            )

    def run(self) -> None:
        """Start or resume the waves, with whatever the user has changed since they last ran."""
        if not self.running:
            assert self._waves is not None
            self.user_state.adopt()
            self._device.enter()
            self.running = True
            for wave in self._waves.waves:
                wave.start()
            self.user_state.guard()

    def settle(self) -> None:
        """Drain: wait for all waves, and publish the newest state to the user's model and optimizer."""
        self.wait(self._is_idle)
        if self.running:
            self._device.leave()
            self.running = False
            self.user_state.publish()

    @property
    def serializes_waves(self) -> bool:
        """Whether `order_collectives` makes each forward wait for the previous backward and update."""
        return isinstance(self._exchange, AmongRanks) and self._exchange.ordering == "execution"

    def order_collectives(self) -> None:
        """Order all collectives so far, the waves' and the user's, before all later ones, if the backend needs it.

        NCCL can deadlock when ranks run the collectives of two groups in different orders. The host waits only until
        the waves have launched their work, and not for the device.
        """
        if not isinstance(self._exchange, AmongRanks) or self._exchange.ordering == "none":
            return
        self.wait(self._is_idle)
        if self.serializes_waves:
            for wave in range(self._device.num_waves):
                with self._device.forward(wave, after_turns=True):  # syncs with the caller's stream and all updates
                    pass

    def show_newest(self) -> None:
        """Call `settle` on the user's behalf, because the model or the optimizer is used while the waves may run.

        Only the thread that submits batches may drain. Another thread can take over that role once it has ended.

        Raises:
            ValueError: A loss function or a hook uses them in the middle of a batch.
            RuntimeError: Another thread uses them, or ``torch.compile`` is tracing, which cannot wait.
        """
        if not self.running or self._waves is None:
            return
        if is_tracing():
            raise RuntimeError("a compiled model is used while it is trained: call engine.drain() first.")
        if (self._calls.is_entered and self._waves.is_callers_thread()) or self._waves.is_wave_thread():
            raise ValueError(
                "the model or the optimizer is used in the middle of a batch, as by a hook on a weight or on the "
                "optimizer's step: use what the hook is given, or move its work into after_update."
            )
        if not self._waves.take_over():
            raise RuntimeError(
                "the model is used in another thread while it is trained: call engine.drain() first, in the thread "
                "that calls engine.step()."
            )
        with self.call():
            self.settle()

    def wait_until_idle(self) -> None:
        """Wait for the waves before the process forks."""
        if self.running and self._waves is not None and self._waves.is_callers_thread():
            self._turns.wait(self._is_idle)

    def end(self, error: BaseException | None = None) -> None:
        """Stop and join all threads, once, and leave the newest finished weights in the user's model.

        Args:
            error: The reason for stopping, if it is an error that the waves do not know of.
        """
        if self.closed:
            return
        self.closed = True
        if self._waves is None:
            return
        error = self._turns.failure or error
        if error is not None:
            self._exchange.fail(error)  # do this first, since the threads joined below may be waiting for other ranks
        self._forgotten.detach()
        hidden = () if error is None else (RuntimeError,)  # a failed GPU raises in every call, which hides the cause
        with suppress(*hidden):
            _stop(self._waves, self._device)
        self._forward.close()
        self.running = False
        with suppress(*hidden):
            self.user_state.leave()
        if error is None:
            self._exchange.close()

    def _is_idle(self) -> bool:
        assert self._waves is not None
        return self._waves.idle


def _stop(waves: WaveGroup, device: Device) -> None:
    """End the threads, and restore the device settings of the caller's thread."""
    if not waves.stop():
        device.leave()


def _forget(waves: WaveGroup, device: Device, exchange: Exchange, leave: Callable[[], None]) -> None:
    """Finalize an engine that was never closed, in whichever thread collects it."""
    if exchange.num_ranks == 1:  # other ranks might never reach these batches
        waves.finish()
    if not waves.idle:
        failure = waves.turns.failure
        reason = "" if failure is None else f" to an error in a wave ({type(failure).__name__}: {failure})"
        warn(f"an engine was dropped without close(), and its last batches are lost{reason}.", TrainingWarning)
    _stop(waves, device)
    exchange.forget()
    leave()
