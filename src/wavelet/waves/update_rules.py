"""Lists the properties of each value of ``update=``, for the engine's options, the memory planner and the integrations.

With K waves, the rules are:

- ``synchronous``: Each gradient is computed at the newest weights, as in the plain loop.
- ``predicted``: One update uses the gradients of all K waves. A wave that finishes early goes on with a prediction of
  the new weights.
- ``neighbour``: Each wave has its own weights and optimizer state, and steps with the mean of the last K gradients.
- ``delayed``: Each gradient is computed at weights that are K − 1 updates old, and is applied to the newest weights.

``docs/update-rules.md`` has the details, and `wavelet.waves.rules` implements the last three rules.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

AUTO_RESYNC = 32
"""The value of ``resync="auto"``, in updates per wave; docs/update-rules.md gives the reason."""


class Held(NamedTuple):
    """How many copies of the weights, the optimizer state and the gradients a rule holds between updates."""

    weights: int
    states: int
    gradients: int


@dataclass(frozen=True)
class UpdateSettings:
    """The settings that all update rules share.

    Args:
        accumulate: The number of batches in one update.
        clip_grad_norm: The norm to which the gradient is clipped. Infinity computes the norm without clipping.
        resync: Under ``update="neighbour"``, each wave averages its weights with the previous wave's after every
            ``resync`` of its own updates. None means never.
    """

    accumulate: int = 1
    clip_grad_norm: float | None = None
    resync: int | None = None

    def among(self, waves: int) -> UpdateSettings:
        """Return the settings for this number of waves. A single wave has no predecessor to resync with."""
        return self if waves > 1 else replace(self, resync=None)


class Rule(NamedTuple):
    """The properties of an update rule.

    Args:
        name: The value of ``update=``.
        holds: Returns the copies that the rule stores, given the number of waves and the number of accumulated batches.
        whole_rounds: Whether an update uses the weighted gradients of all waves, and not of one wave alone.
        shares_weights: Whether all waves read the same weights, and so wait for each update.
    """

    name: str
    holds: Callable[[int, int], Held]
    whole_rounds: bool = False
    shares_weights: bool = False


RULES = {
    rule.name: rule
    for rule in (
        Rule(
            "predicted", lambda waves, batches: Held(waves, min(waves, 2), int(waves * batches > 1)), whole_rounds=True
        ),
        Rule(
            "synchronous",
            lambda waves, batches: Held(1, 1, (waves * batches > 1) + (batches > 1)),
            whole_rounds=True,
            shares_weights=True,
        ),
        Rule("neighbour", lambda waves, batches: Held(waves, waves, waves * (batches > 1) + waves - 1)),
        Rule("delayed", lambda waves, batches: Held(waves, 1, waves * (batches > 1))),
    )
}


def rule_named(name: object) -> Rule:
    """Return the rule for a value of ``update=``.

    Raises:
        ValueError: No rule has this name.
    """
    if not isinstance(name, str) or name not in RULES:
        raise ValueError(f"update={name!r} is not known: use one of {', '.join(map(repr, RULES))}.")
    return RULES[name]
