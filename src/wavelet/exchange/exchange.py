"""What an exchange is: how ranks agree on the gradient of an update; and the one of a rank that trains alone."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn

Gradients = list[Tensor | None]


class Share(NamedTuple):
    """How much something counts in the mean of an update.

    Args:
        size: in units, so that parts that count alike have 1 each.
        unit: what the first part of the round counts: its samples, or the ``"weight"`` that the loss function gave.
    """

    size: float = 1.0
    unit: float = 1.0


class Setting:
    """What an exchange works with.

    Args:
        weights: each wave's parameters, in the order of the user's ``model.parameters()``.
        num_trajectories: of weights; wave k updates trajectory k modulo that.
        newest: which wave has the newest weights.
        buffers: of the model, as the last forward left them; written between forwards.
        num_parts: that a rank gives to an update, unless it has run out of them.
        predicting: the waves whose updates are predictions, which are thrown away.
        early: whether an update has the gradients of its own wave alone; if not, those of all parts of a round.
        share: ``share(wave, number)``, in the backward of batch ``number``, the last of a round: how much the round
            counts; None as long as the parts before are not folded, or their sum is still read.
        was_read: ``was_read(wave)``, in the turn of a prediction: it does not need the sum any more.
        fold: ``fold(wave, indexes)`` gives up the sums for some parameters, whose gradients the last backward before
            the update of ``wave`` has made.
        running: inside, the current thread launches on behalf of a wave.
        unscale: divides gradients of a wave by its loss scale, in place.
        inverse_scale: what that multiplies with.
        wait: ``wait(number, ready)`` returns once ``ready()``, or raises if batch ``number`` is lost.
        changed: wakes all that wait.
        listen: ``listen(wave, listener)`` has ``listener(index)`` called when a backward of ``wave`` has accumulated
            the gradient of that parameter. By default hooks on the parameters do that.
        counts: returns what this rank's loss may be a mean over (see `wavelet.exchange.counts`). A count that all
            ranks have replaces their shares.
        embeddings: returns the indexes of the weights whose gradients have few rows that are not zero.
        correction: returns what must be added to the gradients that `fold` has given up; None if they were right. If
            it is given, all ranks tell each other in every exchange whether they have one.
    """

    def __init__(
        self,
        weights: Sequence[Sequence[nn.Parameter]],
        *,
        num_trajectories: int,
        newest: Callable[[], int],
        buffers: list[Tensor | None],
        num_parts: int,
        predicting: Collection[int],
        early: bool,
        share: Callable[[int, int], Share | None],
        was_read: Callable[[int], None],
        fold: Callable[[int, Sequence[int]], Gradients],
        running: Callable[[int], AbstractContextManager[Any]],
        unscale: Callable[[list[Tensor], int], None],
        inverse_scale: Callable[[int], float],
        wait: Callable[[int, Callable[[], bool]], None],
        changed: Callable[[], None],
        listen: Callable[[int, Callable[[int], None]], None] | None = None,
        counts: Callable[[], Mapping[str, float]] | None = None,
        embeddings: Callable[[], Sequence[int]] = tuple,
        correction: Callable[[], Gradients | None] | None = None,
    ) -> None:
        self.weights = [list(wave) for wave in weights]
        self.num_trajectories, self.newest, self.buffers = num_trajectories, newest, buffers
        self.num_parts, self.predicting = num_parts, predicting
        self.early, self.running = early, running
        self.share, self.was_read, self.fold = share, was_read, fold
        self.unscale, self.inverse_scale = unscale, inverse_scale
        self.wait, self.changed = wait, changed
        self.listen = listen or self._register_hooks
        self.counts, self.embeddings, self.correction = counts, embeddings, correction

    def _register_hooks(self, wave: int, listener: Callable[[int], None]) -> None:
        def accumulated(index: int, parameter: Tensor) -> None:
            if parameter.grad is not None:
                listener(index)

        for index, parameter in enumerate(self.weights[wave]):
            if parameter.is_floating_point() or parameter.is_complex():
                trains = parameter.requires_grad
                parameter.requires_grad_(True)  # or no hook can be registered
                parameter.register_post_accumulate_grad_hook(partial(accumulated, index))
                parameter.requires_grad_(trains)


class Count(ABC):
    """How many micro-batches all ranks together give to an update; known once they have all said so."""

    @property
    @abstractmethod
    def known(self) -> bool:
        """Whether `total` can be read."""

    @property
    @abstractmethod
    def total(self) -> int:
        """Their sum.

        Raises:
            ExchangeError: a rank is missing, or the ranks differ in what they exchange.
        """

    must_be_known: bool = False
    """Whether `total` must be read before the forward: gradients that not all ranks expect must not leave."""


class Exchange:
    """How the ranks agree: here not at all, as a rank trains alone; `AmongRanks` is for several.

    All ranks have the same exchanges in the same order. For each update the engine calls `begins` in the caller's
    thread, before the forward of its last part; `backward` around the backward of that; and in the wave's turn `finish`
    before the update and `updated` after it. At a flush it makes what updates are left, and calls `settle`.
    """

    num_ranks: int = 1

    alike: bool = True
    """Whether all ranks have the same weights and optimizer states after each update."""

    apart: bool = False
    """Whether their weights may differ now."""

    overlaps: bool = True
    """Whether the next exchange may begin before the coming one is over."""

    max_step_norm: float | None = None
    """Largest norm of what a step of plain SGD changes; None for no bound."""

    def attach(self, setting: Setting) -> None:
        """Serve these waves. Called once, before anything else."""
        self._setting = setting

    def watch(self, describe: Callable[[], dict[str, Any]], on_failure: Callable[[BaseException], None]) -> None:
        """Give signs of life to the other ranks from now on.

        Args:
            describe: gives ``batches``, how many were handed in, and ``doing``, in words.
            on_failure: called, in some thread, when another rank has failed.
        """

    def of_first(self, value: Any) -> Any:
        """What rank 0 has."""
        return value

    def joins(self, wave: int) -> bool:
        """Whether the next update, which is of ``wave``, is made by all ranks together, also by those without data."""
        return self.num_ranks > 1

    def before_forward(self, wave: int) -> None:
        """The next forward is one of ``wave``. In the caller's thread, as `after_forward` and `settle` are."""

    def after_forward(self, wave: int, batch: Any) -> None:
        """The forward of ``batch`` has run in ``wave``, and left its buffers."""

    def updated(self, wave: int) -> None:
        """``wave`` has made the update that `finish` came before."""

    def rewritten(self, index: int) -> None:
        """Weight ``index`` of every wave was written from outside: what is kept of it is out of date."""

    def settle(self) -> int:
        """All ranks have ended together and made all of their updates: let them become alike.

        Returns:
            Which wave has the newest weights, the same on all ranks.
        """
        return self._setting.newest()

    def begins(
        self, wave: int, number: int, count: int, numbers: Sequence[float], rate: float, trained: Sequence[bool]
    ) -> Count:
        """The next update of ``wave`` has ``count`` parts of this rank, the last of them that with ``number``.

        ``numbers`` are those of this rank's parameter groups, and ``rate`` the largest learning rate among them;
        ``trained`` says which weights it may have gradients for.
        """
        return Own(count)

    def skip(self, wave: int) -> None:
        """The update that has begun is none: no rank gives anything to it."""

    def backward(self, wave: int) -> AbstractContextManager[Any]:
        """Around the last backward before an update of ``wave``."""
        return nullcontext()

    def finish(self, wave: int, total: Gradients, share: Share) -> tuple[Gradients, float]:
        """In the turn of ``wave``: the sum of gradients, or a part of it, and what to divide that by for the mean.

        Args:
            wave: whose update comes next.
            total: this rank's sum, unless its gradients have left early; given up.
            share: how much is in it.
        """
        self._setting.unscale([gradient for gradient in total if gradient is not None], wave)
        return total, share.size

    def numbers(self, wave: int) -> list[float] | None:
        """After `finish`: the mean of the numbers that `begins` was given, over the ranks that have parts for the
        update; None where each rank updates with its own."""
        return None

    def resting_bytes(self) -> int:
        """The most bytes on the device that it holds between updates, for all waves together.

        Buckets are not among them: a watched step shows those of its wave. Counted are also what kept gradients take
        because they lie in buckets, and what later exchanges take and the first ones do not.
        """
        return 0

    def check_state(self, state: dict[str, Any]) -> None:
        """Refuse what `state_dict` gave of another such exchange, before anything is changed.

        Raises:
            ValueError: saying what differs.
        """

    def state_dict(self) -> dict[str, Any]:
        """What the next exchange depends on, of this rank: the tensors themselves."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` gave."""

    def fail(self, error: BaseException) -> None:
        """Tell the other ranks that this one stops."""

    def forget(self) -> None:
        """The engine is gone; nobody is told."""

    def close(self) -> None:
        """All ranks have ended together."""


class Alone(Exchange):
    """Train this rank independently, without synchronization, even if torch.distributed is initialized."""


class Own(Count):
    """What this rank has for itself.

    Args:
        count: of parts.
    """

    known = True

    def __init__(self, count: int) -> None:
        self._count = count

    @property
    def total(self) -> int:
        return self._count
