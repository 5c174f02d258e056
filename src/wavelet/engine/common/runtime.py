"""The interface between the public engine and the code that trains."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch.optimizers import mark_stepped
from wavelet.engine.common.options import Options
from wavelet.engine.common.step import Step
from wavelet.engine.common.validation import check_scheduler
from wavelet.exchange import Exchange
from wavelet.microbatches.rehearsal import RehearsalClock
from wavelet.optimizers import members
from wavelet.waves.progress_events import Event
from wavelet.waves.schedules import Schedule

if TYPE_CHECKING:
    from wavelet.budget.plan import Plan


class Scheduling:
    """Steps the learning rate's scheduler, if there is one, and notices a loop that steps it too."""

    def __init__(self, optimizer: Optimizer, scheduler: Any) -> None:
        self._optimizer = optimizer
        self._scheduler = scheduler
        self._step_count: int | None = None

    def step(self) -> None:
        """Step the scheduler after an update."""
        for optimizer in members(self._optimizer):
            mark_stepped(optimizer)
        if self._scheduler is not None:
            check_scheduler(self._scheduler, self._step_count)
            self._scheduler.step()
            self._step_count = getattr(self._scheduler, "_step_count", None)

    def note_loaded(self) -> None:
        """Forget the scheduler's step count, so that the count of a loaded state causes no warning."""
        self._step_count = None


class Runtime(ABC):
    """Trains one model under one update rule. Methods that `wavelet.Wavelet` also has are documented there.

    Attributes:
        waves: The number of waves; 0 while ``waves="auto"`` has not decided.
        exchange: The object that synchronizes the ranks. It is set once the number of waves is decided.
        rehearsals: Tells whether the loss runs for a check or a measurement, and how long those have taken.
    """

    waves: int
    exchange: Exchange

    def __init__(self, model: nn.Module, optimizer: Optimizer, scheduler: Any, options: Options) -> None:
        self.model, self.optimizer, self.scheduler, self.options = model, optimizer, scheduler, options
        self.update, self.accumulate = options.update, options.settings.accumulate
        self._scheduling = Scheduling(optimizer, scheduler)
        self.rehearsals = RehearsalClock()

    @abstractmethod
    def step(self, batch: Any) -> Step: ...

    @abstractmethod
    def backward(self, batch: Any, scale: float | Tensor, *, sync: bool) -> Step: ...

    def step_many(self, batches: Sequence[Any]) -> list[Step]:
        return [self.step(batch) for batch in batches]

    def backward_many(self, batches: Sequence[Any], scales: Sequence[float | Tensor], *, sync: bool) -> list[Step]:
        return [self.backward(batch, scale, sync=sync) for batch, scale in zip(batches, scales, strict=True)]

    def step_in_turn(self, batches: Iterator[Any]) -> list[Step]:
        """Like `step_many`, but read each batch only after the one before it has run."""
        return [self.step(batch) for batch in batches]

    def backward_in_turn(self, scaled: Iterator[tuple[Any, float | Tensor]], *, sync: bool) -> list[Step]:
        """Like `backward_many`, but read each batch with its factor only after the one before it has run."""
        return [self.backward(batch, scale, sync=sync) for batch, scale in scaled]

    @property
    def checking(self) -> bool:
        return self.rehearsals.phase is not None

    @property
    @abstractmethod
    def schedule(self) -> Schedule: ...

    @property
    @abstractmethod
    def plan(self) -> Plan | None: ...

    @abstractmethod
    def drain(self) -> None: ...

    @abstractmethod
    def flush(self) -> None: ...

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    def abandon(self, error: BaseException | None) -> None:
        """End without a flush, and tell the other ranks of ``error``."""

    @abstractmethod
    def check(self) -> None:
        """Raise what has failed in the background since the last call."""

    @abstractmethod
    def check_open(self) -> None:
        """Raise if the runtime has failed or is closed."""

    @abstractmethod
    def live_state(self) -> dict[str, Any]:
        """The whole state, with the tensors themselves, which the next batch may change."""

    @abstractmethod
    def load_state_dict(self, state: dict[str, Any]) -> None: ...

    @abstractmethod
    def record(self) -> list[Event]:
        """Under a budget: log what the waves do into the returned list, until `stop_recording`."""

    @abstractmethod
    def stop_recording(self) -> None:
        """End the log, and convert its timestamps to seconds."""

    def __enter__(self) -> Self:
        self.check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            self.close()
        else:
            self.abandon(error)


class OneCall:
    """A context manager around each public call of the engine, which rejects concurrent and re-entrant calls.

    Raises:
        RuntimeError: Another thread is in a call.
        ValueError: A loss function or a hook calls the engine.
    """

    def __init__(self) -> None:
        self._thread: int | None = None
        self._lock = threading.Lock()

    @property
    def is_entered(self) -> bool:
        """Whether a call is running."""
        return self._thread is not None

    def __enter__(self) -> None:
        with self._lock:
            if self._thread == threading.get_ident():
                raise ValueError(
                    "a loss function or a hook calls the engine that is running it: call the engine only between "
                    "batches."
                )
            if self._thread is not None:
                raise RuntimeError("another thread is in a call of this engine: use it from one thread at a time.")
            self._thread = threading.get_ident()

    def __exit__(self, *_: object) -> None:
        self._thread = None
