"""Batches with a switch, for losses that change their behavior after a check has passed."""

from .texts import texts

RECHECK = 8
"""The number of the batch at which a check is first repeated."""


def switched(is_on, **options):
    """Return `texts` with the number ``"is_on"``. A boolean would make it another kind of batch, with its own check."""
    return {**texts(**options), "is_on": int(is_on)}
