"""What a strategy is, by which ranks train apart and come together now and then; and the plainest, local SGD."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from wavelet.exchange.choice import Choice, Training, check_each, check_number, check_whole
from wavelet.exchange.codecs import codec_of
from wavelet.exchange.exchange import Gradients


@dataclass(eq=False)
class Trajectory:
    """What a strategy sees of this rank. Under ``neighbour`` each wave has a trajectory, else there is one.

    To try a strategy's arithmetic without ranks, make one for each, and `enter` its weights.

    Args:
        rank: this one.
        size: how many ranks there are.
        notes: plain values by name, for a strategy to keep; saved with the engine, and the same for all trajectories.
    """

    rank: int
    size: int
    notes: dict[str, Any] = field(default_factory=dict)
    weights: list[Tensor] = field(default_factory=list)
    """What `Strategy.merge` and `Strategy.close` write: all weights that were ever trained."""
    period: int = 0
    """The number of the open period, from 0; in `Strategy.merge` under ``update="delayed"`` maybe one further."""
    updates: int = 0
    """That this rank has made in it, with the coming one."""
    samples: int = 0
    """That this rank has seen since it mixed last."""
    rate: float = 0.0
    """The largest learning rate of the last update's parameter groups."""
    clock: float = 0.0
    """For a strategy that measures seconds; not saved."""
    warmed: int = 0  # updates made by all ranks together
    fresh: int = 0  # mixings to come that this rank has something new for
    kept: dict[str, Gradients] = field(default_factory=dict)
    indexes: Sequence[int] = ()  # of ``weights`` among the model's

    def enter(self, keeps: Mapping[str, bool], weights: Sequence[Tensor], indexes: Sequence[int] | None = None) -> None:
        """Show some of the model's ``weights``, by default all, and what ``keeps`` has for them; it may begin now."""
        self.indexes = range(len(weights)) if indexes is None else indexes
        self.weights = [weights[index].detach() for index in self.indexes]
        self.begin_to_keep(keeps, weights, self.indexes)

    def begin_to_keep(self, keeps: Mapping[str, bool], weights: Sequence[Tensor], indexes: Sequence[int]) -> None:
        """Have something under each name for these weights, if there is nothing yet."""
        for name, is_weight in keeps.items():
            kept = self.kept.setdefault(name, [None] * len(weights))
            for index in indexes:
                if kept[index] is None:
                    weight = weights[index].detach()
                    kept[index] = weight.clone() if is_weight else torch.zeros_like(weight)

    def keep(self, name: str) -> list[Tensor]:
        """What `Strategy.keeps` has under ``name``: a tensor for each of ``weights``, to be written in place.

        Raises:
            ValueError: there is nothing of this name.
        """
        if name not in self.kept:
            there = ", ".join(map(repr, self.kept)) or "nothing"
            raise ValueError(f"{name!r} is not kept: name it in the strategy's keeps, which has {there}.")
        return [kept for index in self.indexes if (kept := self.kept[name][index]) is not None]


@dataclass(frozen=True, eq=False)
class Strategy(Choice):
    """Ranks step with their own gradients, and mix their weights at the end of each period.

    This is the base of all strategies, and of your own: override what your method does otherwise, above all `merge`.
    Sending, waiting, ranks that run out of data, saving, budgets and failures are not its business.

    Args:
        period: H, in updates of a wave's own; or a function that gives H for period 0, 1, ….
        compress: how to send what has changed since the ranks were alike: ``"bf16"``, ``"int8"``, ``"int4"``,
            ``"sparse"`` (a hundredth of the bytes), or a share of it to drop, such as 0.5. What is left out goes with
            the next change. A rank keeps twice the weights of each replica for it.
        group: the ranks, as in `AllReduce`.
        timeout: in seconds, as in `AllReduce`; longer than the slowest rank's period.

    Raises:
        ValueError: an argument makes no sense.
    """

    period: int | Callable[[int], int]
    compress: str | float | None = field(default=None, kw_only=True)

    warmup: ClassVar[int] = 0
    unites: ClassVar[bool] = True
    """Whether all ranks have the same weights after `merge`."""
    mixes: ClassVar[str | None] = None
    """The name under which is kept what is sent in the place of the weights; at a flush the weights are."""
    asynchronous: ClassVar[bool] = False
    """Whether ranks write `letters` at the end of a period, in place of a mean for which they wait for each other."""
    centre: ClassVar[str | None] = None
    """With letters: the name under which rank 0 keeps what all have after a flush; None for the mean of the ranks."""

    def __post_init__(self) -> None:
        if not callable(self.period):
            check_whole("period", self.period)
        if not isinstance(self.keeps, Mapping):
            raise ValueError(f"{type(self).__name__}.keeps must be a mapping, or a property that gives one.")
        if codec_of(self.compress) is not None and not self.unites:
            raise ValueError(
                f"compress={self.compress!r} sends what has changed since the ranks were alike, and under "
                f"{type(self).__name__} they never are: leave it out."
            )
        writes = type(self).letters is not Strategy.letters
        if writes != self.asynchronous and "asynchronous" not in {field.name for field in fields(self)}:
            raise ValueError(f"{type(self).__name__} needs both or neither: letters, and asynchronous = True.")
        super().__post_init__()

    @property
    def keeps(self) -> Mapping[str, bool]:
        """The names of tensors that are kept for each weight, saved with the engine and counted by budgets.

        True: it begins as the weight, which is then the same on all ranks, and follows what the user writes there.
        False: it begins as zeros.
        """
        return {}

    @property
    def max_step_norm(self) -> float | None:
        """The largest norm of what a step of plain SGD changes; None for no bound."""
        return None

    def gradient(self, me: Trajectory, gradients: list[Tensor]) -> None:
        """Write this rank's mean gradient, with which it is about to step at ``me.rate``: for each of ``me.weights``,
        which are those that are trained now; zeros where there is none."""

    def due(self, me: Trajectory) -> bool:
        """Whether the period ends on this rank with the coming update."""
        return me.updates >= self._length(me.period)

    def _length(self, number: int) -> int:
        """H of period ``number``.

        Raises:
            ValueError: the user's function gave no whole number of at least 1.
        """
        if not callable(self.period):
            return self.period
        updates = self.period(number)
        if not isinstance(updates, int) or isinstance(updates, bool) or updates < 1:
            raise ValueError(f"period({number}) gave {updates!r}: give a whole number of updates, at least 1.")
        return updates

    def counts(self, me: Trajectory) -> float:
        """How much this rank's weights count in the mean."""
        return 1.0

    def peers(self, me: Trajectory, period: int) -> Sequence[int] | None:
        """Whose weights are in the mean that this rank gets for ``period``, itself among them; None for all ranks.

        Whoever is in this rank's mean must have it in its own. The ranks then stay apart, so ``unites`` is False.
        """
        return None

    def merge(self, me: Trajectory, mean: list[Tensor]) -> None:
        """Write ``me.weights``, given their mean over the ranks, whose tensors may be written too. No gradients."""
        _take(me, mean)

    def close(self, me: Trajectory, mean: list[Tensor] | None) -> None:
        """Write ``me.weights`` at a flush, after which all ranks must be alike.

        ``mean`` is as in `merge`; None where no rank has anything new since then.
        """
        if mean is not None:
            (self.merge if self.unites else _take)(me, mean)

    def letters(self, me: Trajectory) -> Iterable[tuple[int, Sequence[Tensor]]]:
        """What leaves at the end of a period, and to which rank: a tensor like each of ``me.weights``."""
        return ()

    def arrived(self, me: Trajectory, sender: int | None, letter: list[Tensor]) -> Sequence[Tensor] | None:
        """Read a letter between two updates, and give the answer, if there is one; no gradients.

        Args:
            me: this rank.
            sender: the rank that wrote it; None for the answer to a letter of this rank's own.
            letter: to be read only.
        """
        return None

    def tell(self, me: Trajectory, period: int) -> Sequence[float]:
        """Numbers of which all ranks are to know the sum, at the end of ``period``; as many on each rank."""
        return ()

    def learn(self, me: Trajectory, told: list[float]) -> None:
        """Those sums, where there are any."""
        return


def _take(me: Trajectory, mean: list[Tensor]) -> None:
    torch._foreach_copy_(me.weights, mean)


@dataclass(frozen=True, eq=False)
class LocalSGD(Strategy):
    """Ranks step with their own gradients, and take the mean of their weights every ``period`` updates.

    Stich, "Local SGD Converges Fast and Communicates Little", ICLR 2019; with ``warmup`` it is post-local SGD (Lin,
    Stich, Patel, Jaggi, ICLR 2020), with ``weights="samples"`` the BSP of Li et al. 2017. Replica k is mixed with
    replica k of the other ranks; optimizer states stay with their rank; buffers of floating-point numbers are mixed
    with trajectory 0, integers stay. A flush takes the mean too, so all ranks then have the same model.

    Args:
        period: H, in updates of a wave's own; or a function that gives H for period 0, 1, ….
        warmup: updates that all ranks first make together, with the mean of their gradients.
        weights: None for the plain mean; ``"samples"``: each rank counts by the samples that it has seen since the last
            mean (the length of a batch's first tensor); or one number a rank.
        group: the ranks, as in `AllReduce`.
        timeout: in seconds, as in `AllReduce`; longer than the slowest rank's period.

    Raises:
        ValueError: an argument makes no sense.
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
            raise ValueError(f"weights has {len(given)} numbers for {training.num_ranks} ranks: give one a rank.")
        parameters = [parameter for group in training.optimizer.param_groups for parameter in group["params"]]
        if given == "samples" and any(parameter.dtype == torch.float16 for parameter in parameters):
            raise ValueError(
                "weights='samples' multiplies weights by numbers of samples, which is too much for float16: give one "
                "number a rank, or keep the weights in float32 and use autocast."
            )

    def counts(self, me: Trajectory) -> float:
        if self.weights is None:
            return 1.0
        return float(max(1, me.samples) if self.weights == "samples" else self.weights[me.rank])


def pr_sgd_period(num_updates: int, num_ranks: int) -> int:
    """The longest period that keeps the rate O(1/√(NT)): T^¼ / N^¾, rounded down, at least 1.

    Yu, Yang, Zhu, "Parallel Restarted SGD with Faster Convergence and Less Communication", AAAI 2019.

    Args:
        num_updates: T, that each rank makes in all.
        num_ranks: N.

    Raises:
        ValueError: one of them is below 1.
    """
    check_whole("num_updates", num_updates)
    check_whole("num_ranks", num_ranks)
    return max(1, int(num_updates**0.25 / num_ranks**0.75 + 1e-9))
