"""Holds an update whose gradient is still arriving, and applies it to each bucket of weights at their first use.

1. Until a bucket is updated, a `Guard` makes any operator on its weights or their optimizer state wait for that.
2. While the user's code runs, even the lookup ``module.weight`` waits; see `wavelet._utils._torch.lookups`.
3. The buckets are updated in the order in which they arrive. Any remaining buckets are updated after the next forward.
4. A signal handler may use a weight, so none runs while this module holds its lock.

No decision depends on which transfers have finished, so the results do not depend on timing. Waiting needs no action
from another rank, so the ranks may use their weights at different points without a deadlock.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple

import torch
from torch.autograd.graph import increment_version

from wavelet._utils._torch.lookups import AwaitsUpdate, updating_on_lookup
from wavelet._utils.interrupts import interrupts_later
from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet.engine.common.fork import quiet_before_fork
from wavelet.engine.common.guarded import Guard
from wavelet.engine.synchronous.exact_waves.partial_step import PartialStep
from wavelet.exchange.transport.transfer import Transfer


class _Part(NamedTuple):
    """The update of one bucket: its gradient's all-gather, its optimizer step, and the guard on what that writes."""

    transfer: Transfer
    step: PartialStep
    guard: Guard


class DeferredUpdate:
    """The parts of an engine's last update that have not been applied yet.

    ``bool(update)`` is True while any part remains. The guarded tensors keep this object alive, so they get their
    update even if the engine has been dropped.

    Args:
        on_failure: Called with the error if a part cannot be applied, after which the training must not go on.
    """

    def __init__(self, on_failure: Callable[[BaseException], None]) -> None:
        self._on_failure = on_failure
        self._parts: deque[_Part] = deque()
        self._guards: list[Guard] = []  # reused for each update, since a new guard would define new tensor subclasses
        self._lock = threading.RLock()  # any thread may use a weight
        self._lookups = ExitStack()
        quiet_before_fork(self)

    def __bool__(self) -> bool:
        return bool(self._parts)

    def begin(self, transfers: Sequence[Transfer], steps: Sequence[PartialStep]) -> None:
        """Guard the tensors that each bucket's optimizer step will write. A step can run once its transfer has ended.

        The tensors' version counters advance now. If they advanced during the next forward, its verification would
        conclude that the loss had written to the weights.
        """
        assert not self._parts
        for position in range(len(self._guards), len(steps)):
            self._guards.append(Guard(partial(self._finish_through, position), marker=AwaitsUpdate))
        with self._locked():
            for part in map(_Part, transfers, steps, self._guards):
                increment_version(part.step.written)
                part.guard.raise_(part.step.written)
                self._parts.append(part)

    def finish(self) -> None:
        """Apply all remaining parts."""
        self._finish_while(self.__bool__)

    wait_until_idle = finish  # a forked process would wait for a transfer that only its parent receives

    def watch_lookups(self) -> None:
        """Make lookups such as ``module.weight`` wait for the update, until `ignore_lookups` or the update's end."""
        with self._locked():
            if self._parts:
                self._lookups.enter_context(updating_on_lookup(self.finish))

    def ignore_lookups(self) -> None:
        """Let the engine list the parameters without waiting for them."""
        with self._locked():
            self._lookups.close()

    @contextmanager
    def forward(self) -> Iterator[None]:
        """Surround a call of the loss function."""
        self.watch_lookups()
        yield
        self.finish()

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep out other threads, and this thread's signal handlers, which could not interrupt a transfer anyway."""
        with interrupts_later(), self._lock:
            yield

    def _finish_through(self, position: int) -> None:
        self._finish_while(lambda: self._guards[position].is_raised)

    # The first use of a weight may be inside a compiled function. Keep the update out of that function's graph, so that
    # the update runs eagerly here, as it does on the ranks whose first use is not compiled.
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _finish_while(self, is_needed: Callable[[], bool]) -> None:
        with self._locked():
            if not is_needed():
                return
            try:
                while is_needed():
                    self._apply_next_part()
            except Exception as error:
                self._give_up(error)
                raise
            finally:
                if not self._parts:
                    self._lookups.close()

    def _apply_next_part(self) -> None:
        part = self._parts[0]
        part.transfer.wait()
        part.step.run()
        part.guard.lower()
        self._parts.popleft()

    def _give_up(self, error: Exception) -> None:
        """Remove the guards from the remaining tensors without updating them, so that the model can still be saved."""
        while self._parts:
            self._parts.pop().guard.lower()
        self._on_failure(error)
        warn(
            f"the last update could not be finished ({type(error).__name__}), so some layers keep the weights and the "
            "optimizer state of the update before it. To continue exactly, resume from a checkpoint.",
            TrainingWarning,
        )
