"""Defines the interfaces between a runtime and the code that synchronizes its ranks.

The runtime calls an `Exchange` at each stage of an update, and the exchange calls back through `ExchangeRuntime`.
`Alone` is the exchange of a rank that does not synchronize.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn

Gradients = list[Tensor | None]


class Share(NamedTuple):
    """The weight of a gradient in the mean of an update.

    Args:
        size: The weight as a multiple of ``unit``, so that equally weighted parts have 1 each.
        unit: The weight of the round's first batch or microbatch: its number of samples, or the ``"weight"`` that the
            loss function returned.
    """

    size: float = 1.0
    unit: float = 1.0


class ExchangeRuntime(ABC):
    """What an exchange may ask of its runtime, which belongs to an engine or to the launcher.

    A wave is identified by its index, and a parameter by its index in the user's ``model.parameters()``. A *round* is
    the set of batches or microbatches whose gradients are summed for one update.

    Attributes:
        weights: The parameters of each wave.
        buffers: The model's buffers as the last forward left them. An exchange may write to them between forwards.
        num_trajectories: The number of independent sets of weights. Wave k updates set k modulo this number.
        num_parts: How many gradients a rank contributes to an update, unless it has run out of data.
        predicting: The waves whose updates only predict weights, and are discarded.
        updates_per_wave: Whether an update uses only the gradients of its own wave, instead of a whole round's.
        offers_counts: Whether the ranks compare their `loss_counts` in each exchange.
    """

    weights: list[list[nn.Parameter]]
    buffers: list[Tensor | None]
    num_trajectories: int
    num_parts: int
    predicting: Collection[int] = ()
    updates_per_wave: bool = False
    offers_counts: bool = False

    @abstractmethod
    def newest_wave(self) -> int:
        """Return the wave that has the newest weights."""

    @abstractmethod
    def round_share(self, wave: int, number: int) -> Share | None:
        """Return how much the round counts in the mean, during the backward of its last batch, ``number``.

        None means that no gradient may be sent yet, for example because earlier gradients are still being summed.
        """

    @abstractmethod
    def take_gradients(self, wave: int, indexes: Sequence[int]) -> Gradients:
        """Hand over the round's summed gradients of these parameters, which the last backward has completed."""

    @abstractmethod
    def release_sum(self, wave: int) -> None:
        """Note that the predicting ``wave`` has finished reading the round's sum, so that others may add to it."""

    @abstractmethod
    def unscale_gradients(self, gradients: list[Tensor], wave: int) -> None:
        """Divide the gradients by the loss scale of ``wave``, in place."""

    @abstractmethod
    def inverse_loss_scale(self, wave: int) -> float:
        """Return the factor by which `unscale_gradients` multiplies."""

    @abstractmethod
    def wave_stream(self, wave: int) -> AbstractContextManager[Any]:
        """Return a context in which the current thread launches device work on the stream of ``wave``."""

    @abstractmethod
    def wait_until(self, number: int, ready: Callable[[], bool]) -> None:
        """Block until ``ready()`` is true, or raise if a failure means that batch ``number`` cannot finish."""

    @abstractmethod
    def notify_waiters(self) -> None:
        """Make every `wait_until` check its condition again. Any thread may call this."""

    def add_gradient_listener(self, wave: int, listener: Callable[[int], None]) -> None:
        """Call ``listener(index)`` whenever a backward of ``wave`` has accumulated that parameter's gradient.

        The default implementation registers a hook on each parameter.
        """

        def accumulated(index: int, parameter: Tensor) -> None:
            if parameter.grad is not None:
                listener(index)

        for index, parameter in enumerate(self.weights[wave]):
            if parameter.is_floating_point() or parameter.is_complex():
                trains = parameter.requires_grad
                parameter.requires_grad_(True)  # A frozen parameter accepts no hook.
                parameter.register_post_accumulate_grad_hook(partial(accumulated, index))
                parameter.requires_grad_(trains)

    def loss_counts(self) -> Mapping[str, float]:
        """Return the counts, such as tokens, that this rank's loss may be a mean over.

        A count that all ranks offer replaces their shares; see `wavelet.exchange.counts`.
        """
        return {}

    def embedding_indexes(self) -> Sequence[int]:
        """Return the parameters whose gradients have few nonzero rows, and can be sent row by row."""
        return ()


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

    def watch(self, describe: Callable[[], dict[str, Any]], on_failure: Callable[[BaseException], None]) -> None:
        """Start sending heartbeats to the other ranks, and watching for their failures.

        Args:
            describe: A function that returns this rank's status: ``batches``, the number of batches submitted so far,
                and ``doing``, a description of its activity.
            on_failure: A function that is called, from any thread, when another rank has failed.
        """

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
        self._runtime.unscale_gradients([gradient for gradient in total if gradient is not None], wave)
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
