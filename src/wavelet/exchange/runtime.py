"""What an exchange knows of the training that it synchronizes."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

from torch import Tensor, nn

from wavelet._utils.waiting import Turns
from wavelet.devices.gradients import Gradients, multiply_, take_gradients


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
    """The engine's or the launcher's side of an exchange. The defaults are those of a plain loop.

    A wave is identified by its index, and a parameter by its index in the user's ``model.parameters()``. A *round* is
    the set of batches or microbatches whose gradients are summed for one update.

    Attributes:
        weights: The parameters of each wave.
        buffers: The model's buffers as the last forward left them. An exchange may write to them between forwards.
        embeddings: The parameters whose gradients have few nonzero rows, and can be sent row by row.
        turns: Where the runtime's threads wait. An exchange wakes them, and reports another rank's failure there.
        num_trajectories: The number of independent sets of weights. Wave k updates set k modulo this number.
        num_parts: How many gradients a rank contributes to an update, unless it has run out of data.
        predicting: The waves whose updates only predict weights, and are discarded.
        updates_per_wave: Whether an update uses only the gradients of its own wave, instead of a whole round's.
        loss_counts: The counts, such as tokens, that this rank's loss may be a mean over, or None if the ranks
            compare none; see `wavelet.exchange.counts`.
    """

    num_trajectories = 1
    num_parts = 1
    predicting: Collection[int] = ()
    updates_per_wave = False
    loss_counts: Mapping[str, float] | None = None

    def __init__(
        self, weights: list[list[nn.Parameter]], buffers: list[Tensor | None], embeddings: Sequence[int], turns: Turns
    ) -> None:
        self.weights, self.buffers, self.embeddings, self.turns = weights, buffers, embeddings, turns

    @abstractmethod
    def describe(self) -> dict[str, Any]:
        """Tell the ranks that wait for this one its number of ``batches`` so far, and what it is ``doing``."""

    def newest_wave(self) -> int:
        """Return the wave that has the newest weights."""
        return len(self.weights) - 1

    def inverse_loss_scale(self, wave: int) -> float:
        """Return the factor that undoes the loss scale in the gradients of ``wave``."""
        return 1.0

    def unscale_gradients(self, gradients: Gradients, wave: int) -> None:
        """Undo the loss scale in place."""
        if (factor := self.inverse_loss_scale(wave)) != 1:
            multiply_(gradients, factor)

    def wave_stream(self, wave: int) -> AbstractContextManager[Any]:
        """Return a context in which the current thread launches device work on the stream of ``wave``."""
        return nullcontext()

    def wait_until(self, number: int, ready: Callable[[], bool]) -> None:
        """Block until ``ready()`` is true, or raise if a failure means that batch ``number`` cannot finish."""
        self.turns.wait(ready, lambda: "this rank waits for the others")
        if self.turns.failure is not None and not ready():
            raise self.turns.failure

    # The other methods let an exchange send gradients while the backward still runs, which by default it cannot.

    def add_gradient_listener(self, wave: int, listener: Callable[[int], None]) -> None:
        """Call ``listener(index)`` whenever a backward of ``wave`` has accumulated that parameter's gradient."""
        return

    def round_share(self, wave: int, number: int) -> Share | None:
        """Return how much the round counts in the mean, during the backward of its last batch, ``number``.

        None means that no gradient may be sent yet, for example because earlier gradients are still being summed.
        """
        return None

    def take_gradients(self, wave: int, indexes: Sequence[int]) -> Gradients:
        """Hand over the round's summed gradients of these parameters, which the last backward has completed."""
        return take_gradients([self.weights[wave][index] for index in indexes])

    def release_sum(self, wave: int) -> None:
        """Note that the predicting ``wave`` has finished reading the round's sum, so that others may add to it."""
        return
