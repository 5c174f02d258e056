"""Computes the largest learning rate at which an update rule is stable, from the curvature of the loss.

On ½·h·x² each rule is a linear recurrence in rate · h, which converges if no eigenvalue is larger than 1. With a
delay of d updates and without momentum that is so up to 2·sin(π/(2(2d+1))) (Yu, Chen and Poor, 2024, in discrete form).
"""

from collections.abc import Callable
from functools import partial

import numpy as np
from numpy.typing import NDArray

Numbers = NDArray[np.float64]
Step = Callable[[float, float], tuple[float, float]]
"""Maps the momentum buffer and a gradient to the new buffer and the step for a learning rate of 1."""


def largest_stable(
    update: str, waves: int, *, momentum: float = 0.0, dampening: float = 0.0, nesterov: bool = False
) -> float:
    """Return the largest product of learning rate and curvature at which SGD converges.

    Args:
        update: The name of the update rule; ``"synchronous"`` is the plain loop.
        momentum, dampening, nesterov: The arguments of ``torch.optim.SGD``.
    """
    step = partial(_sgd, momentum, dampening, nesterov)
    low, high = 0.0, 2 * (1 + momentum) / (1 - dampening) + 1e-6  # the plain loop's limit bounds every rule
    while high - low > 1e-6:
        middle = (low + high) / 2
        low, high = (middle, high) if contraction(update, waves, middle, step) <= 1 + 1e-9 else (low, middle)
    return low


def contraction(update: str, waves: int, rate: float, step: Step | None = None) -> float:
    """Return the factor by which a round shrinks the distance to the minimum; above 1 the rule diverges.

    Args:
        rate: The learning rate times the curvature.
        step: The optimizer's step function. The default is SGD without momentum.
    """
    start = np.eye(3 * waves)
    ends = start.copy()
    for state in ends:
        weights, velocities, gradients = state.reshape(3, waves)
        _ROUNDS[update](weights, velocities, gradients, rate, step or partial(_sgd, 0.0, 0.0, False))
    used = (ends != start).any(0) | (ends != start).any(1)
    return float(np.abs(np.linalg.eigvals(ends[used][:, used])).max())


def _sgd(momentum: float, dampening: float, nesterov: bool, velocity: float, gradient: float) -> tuple[float, float]:
    velocity = momentum * velocity + (1 - dampening) * gradient
    return velocity, gradient + momentum * velocity if nesterov else velocity


# Each function runs one round of a rule for h = 1. It updates the waves' weights, momentum buffers and last gradients
# in place.


def _synchronous(weights: Numbers, velocities: Numbers, _: Numbers, rate: float, step: Step) -> None:
    velocities[0], change = step(velocities[0], weights[0])
    weights[:] = weights[0] - rate * change


def _predicted(weights: Numbers, velocities: Numbers, _: Numbers, rate: float, step: Step) -> None:
    total, newest = 0.0, weights[-1]
    for wave, gradient in enumerate(weights.copy()):
        total += gradient
        velocity, change = step(velocities[0], total / (wave + 1))
        weights[wave] = newest - rate * change
    velocities[0] = velocity


def _neighbour(weights: Numbers, velocities: Numbers, gradients: Numbers, rate: float, step: Step) -> None:
    for wave in range(len(weights)):
        gradients[wave] = weights[wave]  # replaces the oldest gradient
        velocities[wave], change = step(velocities[wave], gradients.mean())
        weights[wave] -= rate * change


def _delayed(weights: Numbers, velocities: Numbers, _: Numbers, rate: float, step: Step) -> None:
    velocities[0], change = step(velocities[0], weights[-1])
    weights[:] = [weights[0] - rate * change, *weights[:-1]]


_ROUNDS: dict[str, Callable[[Numbers, Numbers, Numbers, float, Step], None]] = {
    "predicted": _predicted,
    "synchronous": _synchronous,
    "neighbour": _neighbour,
    "delayed": _delayed,
}
