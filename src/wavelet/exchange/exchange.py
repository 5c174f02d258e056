"""The interface through which an engine or the launcher synchronizes its ranks.

They call an `Exchange` at each stage of an update, and give it an `ExchangeRuntime` with the weights. `Alone` is the
exchange of a rank that does not synchronize.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from wavelet.devices.gradients import Gradients
from wavelet.exchange.runtime import ExchangeRuntime, Share

Groups = Iterable[Mapping[str, Any]]
"""The hyperparameters of each of an optimizer's parameter groups."""


class Count(ABC):
    """The number of microbatches that all ranks contribute to an update, known once each has announced its own."""

    @property
    @abstractmethod
    def known(self) -> bool:
        """Whether `total` can be read."""

    @property
    @abstractmethod
    def total(self) -> int:
        """The sum over the ranks.

        Raises:
            ExchangeError: A rank is missing, or the ranks differ in what they exchange.
        """

    must_be_known: bool = False
    """Whether `total` must be read before the forward, so that no rank sends gradients that others do not expect."""


class Exchange:
    """The base class of exchanges, which synchronize ranks. Its own methods are those of a single rank.

    All ranks run the same exchanges in the same order. For each update, the engine calls `begins` in the caller's
    thread before the last forward, and runs the last backward inside `backward`. In the wave's turn, it then calls
    `finish` before the update and `updated` after it. At a flush it makes the remaining updates and calls `settle`.
    """

    num_ranks: int = 1

    alike: bool = True
    """Whether all ranks have the same weights and optimizer states after each update."""

    apart: bool = False
    """Whether local updates may have made the ranks' weights differ since the last flush."""

    overlaps: bool = True
    """Whether the next exchange may begin before the current one has finished."""

    sends_before_forward: bool = False
    """Whether the exchange sends during a forward, and so gains only if `begins` precedes that forward."""

    max_step_norm: float | None = None
    """The limit on the norm of one plain SGD step, or None for no limit."""

    def attach(self, runtime: ExchangeRuntime) -> None:
        """Connect this exchange to its runtime. The runtime calls this method once, before training starts."""
        self._runtime = runtime

    def watch(self) -> None:
        """Start sending heartbeats to the other ranks, and report their failures to the runtime's ``turns``."""

    def max_gradient_norm(self, groups: Groups, default: float | None) -> float | None:
        """Return the norm to which a gradient is clipped: what `max_step_norm` allows, or else ``default``."""
        if self.max_step_norm is None:
            return default
        return self.max_step_norm / rate if (rate := largest_rate(groups)) > 0 else None

    def of_first(self, value: Any) -> Any:
        """Return rank 0's ``value`` on every rank."""
        return value

    def joins(self, wave: int) -> bool:
        """Return whether all ranks, even those without data, take part in the next update of ``wave``."""
        return self.num_ranks > 1

    def before_forward(self, wave: int) -> None:
        """Prepare for a forward of ``wave``. Like `after_forward` and `settle`, this runs in the caller's thread."""

    def after_forward(self, wave: int, batch: Any) -> None:
        """Note that ``wave`` has run the forward of ``batch`` and updated the buffers."""

    def updated(self, wave: int) -> None:
        """Note that ``wave`` has made the update that followed `finish`."""

    def rewritten(self, index: int) -> None:
        """Note that the user has modified weight ``index`` of every wave, so that copies of it are stale."""

    def settle(self) -> int:
        """Make the ranks' weights equal at a flush, after all ranks have made their last updates.

        Returns:
            The wave that has the newest weights, which is the same on all ranks.
        """
        return self._runtime.newest_wave()

    def begins(
        self, wave: int, number: int, count: int, numbers: Sequence[float], rate: float, trained: Sequence[bool]
    ) -> Count:
        """Announce the next update of ``wave``, to which this rank contributes ``count`` parts up to ``number``.

        ``number`` is the update's last batch. ``numbers`` are the hyperparameters of this rank's parameter groups, and
        ``rate`` is their largest learning rate. ``trained`` says which weights may get gradients.
        """
        return Own(count)

    def skip(self, wave: int) -> None:
        """Cancel the announced update, because no rank contributes to it."""

    def backward(self, wave: int) -> AbstractContextManager[Any]:
        """Return the context in which the last backward before an update of ``wave`` runs."""
        return nullcontext()

    def finish(self, wave: int, total: Gradients, share: Share) -> tuple[Gradients, float]:
        """Return the summed gradients for the update of ``wave``, and the divisor that makes them a mean.

        Args:
            wave: The wave that updates next.
            total: This rank's summed gradients, except those that were already sent. The exchange may modify them.
            share: The weight of this rank's gradients in the mean.
        """
        self._runtime.unscale_gradients(total, wave)
        return total, share.size

    def numbers(self, wave: int) -> list[float] | None:
        """Return the mean of the hyperparameters that `begins` received, over the ranks that contribute.

        This is called after `finish`. None means that each rank updates with its own hyperparameters.
        """
        return None

    def resting_bytes(self) -> int:
        """Return the most device memory that the exchange holds between updates, for all waves together.

        This excludes the buckets, which a profiled step already shows for its wave. It includes the overhead of keeping
        gradients in buckets, and memory that only later exchanges need.
        """
        return 0

    def check_state(self, state: dict[str, Any]) -> None:
        """Check that a saved state fits this exchange, before anything is loaded.

        Raises:
            ValueError: The state does not fit. The message says what differs.
        """

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, without copying its tensors."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state from `state_dict`."""

    def fail(self, error: BaseException) -> None:
        """Tell the other ranks that this one stops."""

    def forget(self) -> None:
        """Stop without notifying the other ranks, because the engine has been dropped."""

    def close(self) -> None:
        """Shut down together with all other ranks."""


class Alone(Exchange):
    """Train this rank independently, without synchronization, even if torch.distributed is initialized."""


class Own(Count):
    """A count that involves only this rank, and so is known at once.

    Args:
        count: The number of microbatches that this rank contributes.
    """

    known = True

    def __init__(self, count: int) -> None:
        self._count = count

    @property
    def total(self) -> int:
        return self._count


def largest_rate(groups: Groups) -> float:
    """Return the largest learning rate, or 0 for an optimizer that has none."""
    return max((float(group.get("lr") or 0.0) for group in groups), default=0.0)
