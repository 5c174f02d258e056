"""The plain loop and Wavelet's engine behind one interface, and a function that trains with either."""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol

import torch

from wavelet.devices import move
from wavelet.devices.device import autocasting
from wavelet.engine import Wavelet

if TYPE_CHECKING:
    from wavelet.jobs.job import Job

ReadLoss = Callable[[], float]
"""Returns the loss of one batch, and waits for the batch if necessary."""


class Loop(Protocol):
    """Trains batches one by one. As a context manager it stops all threads on leaving."""

    def step(self, batch: Any) -> ReadLoss:
        """Train on one batch, or queue it. Return a function that reads the batch's loss."""

    def drain(self) -> None:
        """Wait until all submitted batches are done."""

    def flush(self) -> None:
        """Drain, and update the weights with any partly accumulated gradient."""

    def __enter__(self) -> Loop: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...


class PlainLoop:
    """The ordinary loop: forward, backward, update.

    Args:
        model: A wrapper, such as DDP, to call in place of the job's model.
        accumulate: The number of batches per update, whose gradients are averaged.
        compile: Whether to apply ``torch.compile`` to the whole model.
        grad_scaler: The gradient scaler for float16 training.
    """

    def __init__(
        self,
        job: Job,
        *,
        model: torch.nn.Module | None = None,
        accumulate: int = 1,
        compile: bool = False,
        grad_scaler: torch.amp.GradScaler | None = None,
    ) -> None:
        self._job = job
        self._model: Any = job.model if model is None else model
        if compile:
            self._model = torch.compile(self._model)
        self._accumulate = accumulate
        self._scaler = grad_scaler or torch.amp.GradScaler(enabled=False)
        self._pending = 0
        self._device = next((parameter.device for parameter in job.model.parameters()), torch.device("cpu"))

    def step(self, batch: Any) -> ReadLoss:
        with autocasting(self._device, self._job.autocast):
            value = self._job.loss(self._model, move(batch, self._device))
        loss: torch.Tensor = value["loss"] if isinstance(value, Mapping) else value
        self._scaler.scale(loss).backward()
        self._pending += 1
        if self._pending == self._accumulate:
            self._update()
        return loss.detach().item

    def drain(self) -> None:
        if self._device.type != "cpu":
            torch.accelerator.synchronize(self._device)

    def flush(self) -> None:
        if self._pending:
            self._update()
        self.drain()

    def __enter__(self) -> PlainLoop:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        pass

    def _update(self) -> None:
        parameters = list(self._job.model.parameters())
        self._scaler.unscale_(self._job.optimizer)
        if self._pending > 1:
            for parameter in parameters:
                if parameter.grad is not None:
                    parameter.grad.div_(self._pending)
        if self._job.clip_grad_norm is not None:
            torch.nn.utils.clip_grad_norm_(parameters, self._job.clip_grad_norm)
        self._scaler.step(self._job.optimizer)
        self._scaler.update()
        self._job.optimizer.zero_grad(set_to_none=True)
        if self._job.scheduler is not None:
            self._job.scheduler.step()
        self._pending = 0


class WavesLoop:
    """Trains a job with Wavelet's engine.

    Args:
        options: Keyword arguments for `wavelet.Wavelet`, such as ``waves``, ``update``, ``accumulate`` or ``budget``.

    Raises:
        ValueError: The engine refuses the options or the job.
    """

    def __init__(self, job: Job, **options: Any) -> None:
        self.engine = Wavelet(
            job.model,
            job.optimizer,
            job.loss,
            clip_grad_norm=job.clip_grad_norm,
            autocast=job.autocast,
            scheduler=job.scheduler,
            **options,
        )

    def step(self, batch: Any) -> ReadLoss:
        handle = self.engine.step(batch)
        return lambda: float(handle.loss)

    def drain(self) -> None:
        self.engine.drain()

    def flush(self) -> None:
        self.engine.flush()

    def __enter__(self) -> WavesLoop:
        self.engine.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.engine.__exit__(kind, error, trace)


def drive(
    loop: Loop,
    source: Iterator[Any],
    steps: int | None,
    *,
    behind: int = 0,
    on_loss: Callable[[int, float], None] = lambda done, loss: None,
) -> int:
    """Train `steps` batches (None: all that `source` has), drain, and return their number.

    Args:
        behind: How many later batches to submit before reading a batch's loss, so that reading waits for no wave.
        on_loss: Called for each batch in order, with the number of losses read so far and the batch's loss.
    """
    unread: deque[ReadLoss] = deque()
    done = read = 0
    for batch in itertools.islice(source, steps):
        unread.append(loop.step(batch))
        done += 1
        if len(unread) > behind:
            read += 1
            on_loss(read, unread.popleft()())
    loop.drain()
    for read_loss in unread:
        read += 1
        on_loss(read, read_loss())
    return done


def warmup_batches(waves: int) -> int:
    """Return the number of untimed warm-up batches: equally many per wave, and enough to pass its first steps."""
    return waves * (2 + math.ceil(2 / waves))
