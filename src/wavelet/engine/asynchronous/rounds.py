"""Tracks the caller's position in the current round, which is the sequence of batch parts between two updates."""

import copy
import operator
from collections.abc import Callable, Iterator
from typing import Any

from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet.exchange import Count, Share
from wavelet.optimizers.hyper_parameters import HyperParameters
from wavelet.waves.rules.rule import UpdateRule

_WARN_AFTER = 3
_ALTERNATING_PARAMETERS = (
    "the microbatches of an update repeatedly train different parameters. Predictions use only some of the "
    "microbatches, so they overshoot and may diverge; use update='synchronous'."
)


class Rounds:
    """Counts the submitted parts, and says which wave runs the next and whether an update follows it."""

    def __init__(self, rule: UpdateRule, hyper_parameters: HyperParameters) -> None:
        self._rule = rule
        self.num_batches = 0
        self.num_parts = 0  # the total over all batches so far
        self._position = 0  # the number of parts in the open round
        self._unit = 1.0  # the weight of the round's first part
        self._weight = self._samples = 0.0  # the totals of the round's parts so far
        self._trained: list[bool] = []  # which weights the coming update may have gradients for; empty if unknown
        self._num_extended = 0  # how many parts have trained a weight that earlier parts of their round did not
        self._hyper_parameters = [hyper_parameters] * rule.num_waves  # at each wave's last part

    @property
    def wave(self) -> int:
        """The wave that runs the next part."""
        return self._position % self._rule.num_waves

    @property
    def parts_of_batch(self) -> int:
        """The number of parts into which the next batch is divided."""
        return self._rule.num_parts(self._position)

    @property
    def updates(self) -> bool:
        """Whether the next part is followed by an update or a prediction of its wave's weights."""
        return self._rule.updates_after(self._position)

    @property
    def is_open(self) -> bool:
        """Whether the current round has any part yet."""
        return self._position > 0

    def trains(self, trainable: list[bool]) -> None:
        """Note which weights the next part, or the update of a flush, has gradients for.

        ``trainable`` holds each parameter's ``requires_grad``.
        """
        if self._position == 0 or not self._rule.whole_rounds or not self._trained:
            self._trained = trainable
        elif any(map(operator.gt, trainable, self._trained)):
            self._trained = list(map(operator.or_, self._trained, trainable))  # the sum has gradients of both
            self._num_extended += 1
            if self._num_extended == _WARN_AFTER and self._rule.predicting:
                warn(_ALTERNATING_PARAMETERS, TrainingWarning)

    def factor(self, weight: float | None) -> float:
        """Return what the loss of the next part would be multiplied by, if it had this weight."""
        return self._rule.factor(self.wave, copy.copy(self).share(weight).size)

    def share(self, weight: float | None, samples: float | None = None) -> Share:
        """Add the next part's weight to the round's totals, and return the part's share.

        The share's ``size`` is the part's weight relative to the round's first part, and multiplies its loss. Its
        ``unit`` is what a size of 1 weighs against the other ranks.

        Args:
            weight: The part's weight relative to the round's other parts, or None if all count equally.
            samples: The part's number of samples. If it is given, the round is weighted against other ranks by its
                samples instead of its weights.
        """
        if not self._rule.whole_rounds or weight is None:
            return Share()
        if self._position == 0:
            self._unit = self._weight = self._samples = 0.0
        self._unit = self._unit or weight
        self._weight += weight
        self._samples += weight if samples is None else samples
        unit = self._unit
        if self._weight not in (0, self._samples):
            unit *= self._samples / self._weight
        return Share(weight / self._unit if weight else 0.0, unit or 1.0)

    def begin_update(self, hyper_parameters: HyperParameters) -> Count | None:
        """Announce the update after the next part to the other ranks; return None if they take no part in it."""
        if not self._rule.exchanges(self.wave):
            return None
        given = self._rule.num_contributed(self._position)
        return self._rule.begins(self.wave, self.num_parts, given, hyper_parameters, self._trained)

    def count_part(self, hyper_parameters: HyperParameters) -> bool:
        """Count the next part, and return whether an optimizer step, as the user sees it, follows."""
        steps = self._rule.steps_after(self._position)
        for wave in range(self._rule.num_waves) if self._rule.whole_rounds else (self.wave,):
            self._hyper_parameters[wave] = hyper_parameters
        self.num_parts += 1
        self._position = (self._position + 1) % self._rule.round_size
        return steps

    def updates_left(
        self, read: Callable[[int], HyperParameters], wait: Callable[[Callable[[], bool]], None]
    ) -> Iterator[tuple[int, HyperParameters]]:
        """At a flush, yield each wave that still has to update, with its hyperparameters. All waves must be idle.

        These are the waves that hold parts of the open round. If another rank has more batches than this one, they also
        include the waves that update with that rank's gradients.

        Args:
            read: A function that applies the user's changes to a wave, and returns the hyperparameters.
            wait: A function that blocks until its predicate is true.
        """
        rule = self._rule
        while rule.exchange.joins(wave := rule.next_update(self._position)):
            self._hyper_parameters[wave] = read(wave)
            coming = self._begin_partial_update(wave)
            wait(lambda coming=coming: coming.known)  # type: ignore[misc]
            if coming.total == 0:
                rule.exchange.skip(wave)
                return
            yield wave, self._hyper_parameters[wave]
            self._position = rule.after_next_update(self._position)
        for wave in rule.pending():
            read(wave)  # the wave may not have run since a layer was frozen
            self._begin_partial_update(wave)
            yield wave, self._hyper_parameters[wave]

    def begin_anew(self) -> None:
        """Start a new round after a flush."""
        self._position = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the counters as plain values."""
        return {
            "num_steps": self.num_batches,
            "num_batches": self.num_parts,
            "position": self._position,
            "unit": self._unit,
            "trained": self._trained,
            "hyper_parameters": self._hyper_parameters,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        self.num_batches, self.num_parts = state["num_steps"], state["num_batches"]
        self._position, self._unit = state["position"], state["unit"]
        self._hyper_parameters = list(state["hyper_parameters"])
        self._trained = state.get("trained", [])  # an earlier version did not save this

    def _begin_partial_update(self, wave: int) -> Count:
        given = self._rule.num_accumulated(wave)
        return self._rule.begins(wave, self.num_parts, given, self._hyper_parameters[wave], self._trained)
