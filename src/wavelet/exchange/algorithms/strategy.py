"""Defines `Strategy`, the base class of methods that combine weights after local updates, and plain `LocalSGD`."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet.devices.gradients import Gradients
from wavelet.exchange.choice import Choice, Training, check_each, check_number, check_whole
from wavelet.exchange.compression.codecs import codec_of


@dataclass(eq=False)
class Trajectory:
    """The per-rank state that a strategy works on. Under ``update="neighbour"`` each wave has its own.

    To test a strategy's arithmetic in one process, create one for each rank and pass its weights to `enter`.

    Args:
        rank: This rank's index.
        size: The world size.
        notes: Plain values that the strategy keeps. They are saved with the engine and shared by the rank's waves.
    """

    rank: int
    size: int
    notes: dict[str, Any] = field(default_factory=dict)
    weights: list[Tensor] = field(default_factory=list)
    """All weights that were ever trained, which `Strategy.merge` and `Strategy.close` modify in place."""
    period: int = 0
    """The index of the current period. In `Strategy.merge` under ``update="delayed"`` it may be one higher."""
    updates: int = 0
    """The number of this rank's updates in the period, including the upcoming one."""
    samples: int = 0
    """The number of samples that this rank has seen since its last average."""
    rate: float = 0.0
    """The largest learning rate of the last update's parameter groups."""
    clock: float = 0.0
    """A timestamp for strategies that measure time. It is not saved."""
    warmed: int = 0  # the number of warm-up updates so far, which all-reduce the gradients
    fresh: int = 0  # upcoming averages to which this rank has new changes to contribute
    kept: dict[str, Gradients] = field(default_factory=dict)
    indexes: Sequence[int] = ()  # the positions of ``weights`` among the model's parameters

    def enter(self, keeps: Mapping[str, bool], weights: Sequence[Tensor], indexes: Sequence[int] | None = None) -> None:
        """Select the ``weights`` at ``indexes``, by default all, and create any missing state that ``keeps`` names."""
        self.indexes = range(len(weights)) if indexes is None else indexes
        self.weights = [weights[index].detach() for index in self.indexes]
        self.begin_to_keep(keeps, weights, self.indexes)

    def begin_to_keep(self, keeps: Mapping[str, bool], weights: Sequence[Tensor], indexes: Sequence[int]) -> None:
        """Create the state that ``keeps`` names for the weights at ``indexes``, unless it exists."""
        for name, is_weight in keeps.items():
            kept = self.kept.setdefault(name, [None] * len(weights))
            for index in indexes:
                if kept[index] is None:
                    weight = weights[index].detach()
                    kept[index] = weight.clone() if is_weight else torch.zeros_like(weight)

    def keep(self, name: str) -> list[Tensor]:
        """Return the state ``name`` of `Strategy.keeps`: one tensor for each of ``weights``, to modify in place.

        Raises:
            ValueError: The strategy does not declare this name.
        """
        if name not in self.kept:
            there = ", ".join(map(repr, self.kept)) or "nothing"
            raise ValueError(f"{name!r} is not kept: name it in the strategy's keeps, which has {there}.")
        return [kept for index in self.indexes if (kept := self.kept[name][index]) is not None]


@dataclass(frozen=True, eq=False)
class Strategy(Choice):
    """The base class of strategies in which ranks take local steps and combine their weights after each period.

    Override the methods in which your algorithm differs from local SGD, usually `merge`. The engine handles
    communication, uneven data, checkpoints, budgets and failures. A strategy holds only settings, so its methods
    receive this rank's mutable state as ``me``, a `Trajectory`.

    Args:
        period: H, the number of local updates per period (per wave under ``update="neighbour"``), or a function that
            returns H for period 0, 1, ….
        compress: How to compress the change since the last synchronization: ``"bf16"``, ``"int8"``, ``"int4"``,
            ``"sparse"`` (a hundredth of the bytes), or a fraction to drop, such as 0.5. It uses error feedback and two
            more copies of the weights.
        group: The ranks, as in `AllReduce`.
        timeout: The timeout in seconds, as in `AllReduce`. It must exceed the slowest rank's period.

    Raises:
        ValueError: An argument is invalid.
    """

    period: int | Callable[[int], int]
    compress: str | float | None = field(default=None, kw_only=True)

    warmup: ClassVar[int] = 0
    unites: ClassVar[bool] = True
    """Whether all ranks have the same weights after `merge`."""
    mixes: ClassVar[str | None] = None
    """The name of the state in `keeps` to average instead of the weights."""
    mixes_at_flush: ClassVar[bool] = False
    """Whether a flush also averages the state that `mixes` names. Otherwise it averages the weights."""
    asynchronous: ClassVar[bool] = False
    """Whether ranks send the messages from `letters` after a period, instead of waiting for an average."""
    centre: ClassVar[str | None] = None
    """If asynchronous, the name of rank 0's state that all ranks adopt at a flush; None for the ranks' mean."""

    def __post_init__(self) -> None:
        if not callable(self.period):
            check_whole("period", self.period)
        if not isinstance(self.keeps, Mapping):
            raise ValueError(f"{type(self).__name__}.keeps must be a mapping, or a property that gives one.")
        if codec_of(self.compress) is not None and not self.unites:
            raise ValueError(
                f"compress={self.compress!r} sends the change since all ranks had equal weights, which they never "
                f"have under {type(self).__name__}: leave it out."
            )
        writes = type(self).letters is not Strategy.letters
        if writes != self.asynchronous and "asynchronous" not in {field.name for field in fields(self)}:
            raise ValueError(
                f"{type(self).__name__} must override letters() and set asynchronous = True, or do neither."
            )
        super().__post_init__()

    @property
    def keeps(self) -> Mapping[str, bool]:
        """The names of per-weight state tensors, which are saved with the engine and counted by budgets.

        A name that maps to True starts as a copy of the weight while all ranks are equal, and follows the user's edits
        to that weight. A name that maps to False starts as zeros.
        """
        return {}

    @property
    def max_step_norm(self) -> float | None:
        """The limit on the norm of one plain SGD step, or None for no limit."""
        return None

    def gradient(self, me: Trajectory, gradients: list[Tensor]) -> None:
        """Modify this rank's gradient in place, before a step with the learning rate ``me.rate``.

        Here ``me.weights`` holds only the weights that are being trained. ``gradients`` has one tensor for each, with
        zeros for unused weights.
        """

    def due(self, me: Trajectory) -> bool:
        """Return whether the upcoming update ends this rank's period."""
        return me.updates >= self._length(me.period)

    def _length(self, number: int) -> int:
        """Return H, the number of updates in period ``number``.

        Raises:
            ValueError: The user's ``period`` function did not return an integer of at least 1.
        """
        if not callable(self.period):
            return self.period
        updates = self.period(number)
        if not isinstance(updates, int) or isinstance(updates, bool) or updates < 1:
            raise ValueError(f"period({number}) gave {updates!r}: give a whole number of updates, at least 1.")
        return updates

    def counts(self, me: Trajectory) -> float:
        """Return this rank's coefficient in the weighted average."""
        return 1.0

    def peers(self, me: Trajectory, period: int) -> Sequence[int] | None:
        """Return the ranks that this rank averages with in ``period``, including itself, or None for all ranks.

        The relation must be symmetric. Ranks still differ after averaging with a subset, so set ``unites = False``.
        """
        return None

    def merge(self, me: Trajectory, mean: list[Tensor]) -> None:
        """Update ``me.weights`` in place from the ranks' ``mean``, which you may overwrite. Autograd is off."""
        _adopt_mean(me, mean)

    def close(self, me: Trajectory, mean: list[Tensor] | None) -> None:
        """Update ``me.weights`` at a flush, which must leave all ranks with equal weights.

        ``mean`` is as in `merge`, or None if no rank has trained since the ranks were last equal.
        """
        if mean is not None:
            (self.merge if self.unites else _adopt_mean)(me, mean)

    def letters(self, me: Trajectory) -> Iterable[tuple[int, Sequence[Tensor]]]:
        """Return the asynchronous messages to send after a period, as (rank, tensors shaped like ``me.weights``)."""
        return ()

    def arrived(self, me: Trajectory, sender: int | None, letter: list[Tensor]) -> Sequence[Tensor] | None:
        """Handle an asynchronous message between two updates, and return a reply or None. Autograd is off.

        Args:
            me: This rank's state.
            sender: The sending rank, or None if the message is a reply to one from this rank.
            letter: The message, which must not be modified.
        """
        return None

    def tell(self, me: Trajectory, period: int) -> Sequence[float]:
        """Return numbers to sum over the ranks at the end of ``period``. All ranks must return equally many."""
        return ()

    def learn(self, me: Trajectory, told: list[float]) -> None:
        """Receive the sums of the numbers from `tell`, if there were any."""
        return

    def upgrade(self, saved: dict[str, Any]) -> dict[str, Any]:
        """Return the saved fields of a `Trajectory` as this version of the strategy needs them, without modifying them.

        Override this if `keeps` has changed since checkpoints were written.
        """
        return saved


def _adopt_mean(me: Trajectory, mean: list[Tensor]) -> None:
    foreach.copy_(me.weights, mean)


@dataclass(frozen=True, eq=False)
class LocalSGD(Strategy):
    """Take local steps on each rank, and average the weights every ``period`` updates.

    See Stich, "Local SGD Converges Fast and Communicates Little", ICLR 2019. With ``warmup`` this is post-local SGD
    (Lin, Stich, Patel, Jaggi, ICLR 2020), and with ``weights="samples"`` the BSP of Li et al. 2017.

    Floating-point buffers are averaged too, while integer buffers and optimizer states stay local. A flush also
    averages, so all ranks then have the same model. Under ``update="neighbour"``, each wave is averaged with the same
    wave of the other ranks, and buffers are averaged with the first wave.

    Args:
        period: The number of local updates per period, or a function, as in `Strategy`.
        warmup: The number of initial updates that all-reduce the gradients instead.
        weights: None for an unweighted mean, one number per rank, or ``"samples"`` to weight each rank by the samples
            that it has seen since the last average.
        group: The ranks, as in `AllReduce`.
        timeout: The timeout in seconds, as in `AllReduce`. It must exceed the slowest rank's period.

    Raises:
        ValueError: An argument is invalid.
    """

    warmup: int = 0  # type: ignore[misc]
    weights: Literal["samples"] | Sequence[float] | None = None

    def __post_init__(self) -> None:
        check_whole("warmup", self.warmup, least=0)
        if self.weights is not None and self.weights != "samples":
            check_each("weights", self.weights, lambda name, value: check_number(name, value, "a number above 0"))
        super().__post_init__()

    def check(self, training: Training) -> None:
        given = self.weights
        if given is not None and given != "samples" and len(given) != training.num_ranks:
            raise ValueError(f"weights has {len(given)} numbers for {training.num_ranks} ranks: give one per rank.")
        parameters = [parameter for group in training.optimizer.param_groups for parameter in group["params"]]
        if given == "samples" and any(parameter.dtype == torch.float16 for parameter in parameters):
            raise ValueError(
                "weights='samples' multiplies weights by numbers of samples, which can overflow float16: give one "
                "number per rank, or keep the weights in float32 and use autocast."
            )

    def counts(self, me: Trajectory) -> float:
        if self.weights is None:
            return 1.0
        return float(max(1, me.samples) if self.weights == "samples" else self.weights[me.rank])


def pr_sgd_period(num_updates: int, num_ranks: int) -> int:
    """Return the longest period that keeps the convergence rate O(1/√(NT)): T^¼ / N^¾, rounded down, at least 1.

    See Yu, Yang, Zhu, "Parallel Restarted SGD with Faster Convergence and Less Communication", AAAI 2019.

    Args:
        num_updates: T, the total number of updates per rank.
        num_ranks: N, the world size.

    Raises:
        ValueError: An argument is below 1.
    """
    check_whole("num_updates", num_updates)
    check_whole("num_ranks", num_ranks)
    return max(1, int(num_updates**0.25 / num_ranks**0.75 + 1e-9))


MAX_PERIOD = 10_000
"""The longest period of a streaming strategy, whose schedule has an entry for each update of a period."""


def check_streams(name: str, period: object, training: Training) -> None:
    """Check that a strategy can send weights while a batch is being computed.

    ``name`` is the strategy's name for messages. ``training`` is the engine's configuration, such as its update rule
    and number of waves.

    Raises:
        ValueError: The weights would be stale under the update rule, or the period is too long to plan.
    """
    if isinstance(period, int) and period > MAX_PERIOD:
        raise ValueError(f"{name} plans each update of a period: use a period of at most {MAX_PERIOD:,}.")
    if training.update == "delayed" and training.waves != 1:
        raise ValueError(
            f"{name} sends weights while a batch is computed, and under update='delayed' those are stale: use "
            "another update, or LocalSGD."
        )
