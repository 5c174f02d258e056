"""The two purposes for which a batch runs, and what follows from each in the code that both share.

Where an evaluation needs other steps, and not just other values, `wavelet.engine.evaluation` has a subclass.
"""

from __future__ import annotations

from typing import NamedTuple


class Purpose(NamedTuple):
    """What a batch is computed for: `TRAINING` or `EVALUATION`.

    Args:
        has_gradient: Whether a backward follows, which gains from skipping too, shows a read of the padding, and gives
            an audit its most sensitive result. Without one, `Shadows` must show such a read.
        min_shared: The share of the real tokens that must repeat a prefix for sharing to pay.
        is_usually_short: Whether a run is expected to have so few batches that only brief audits pay at its start.
    """

    has_gradient: bool
    min_shared: float
    is_usually_short: bool


TRAINING = Purpose(has_gradient=True, min_shared=0.05, is_usually_short=False)
"""Below this share, verifying that prefixes are equal costs more than sharing them saves."""
EVALUATION = Purpose(has_gradient=False, min_shared=0.5, is_usually_short=True)
"""Shared prefixes are unpacked for every attention. An evaluation then follows the padding through each layer with
`Shadows`, which costs more than a pair of answers can save by sharing its prompt."""
