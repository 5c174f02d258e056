"""Ends the tapes of outputs that a loop keeps, which would otherwise hold more memory with every step.

A tape holds its operands, and after an update a private copy of the weights. A loop that keeps only its last outputs
is left alone. Ending a tape replays it, unless all that is kept is known, so that the layers learn to pause.
"""

from __future__ import annotations

from weakref import WeakKeyDictionary

from wavelet._utils._torch.copy_on_write import address_of
from wavelet.tape.forward import ModelState
from wavelet.tape.tape import Tape

_MAX_FORWARDS = 8
"""The earlier forwards whose tapes may live at once. A loss may join the outputs of a few."""
_MAX_AGE = 4
"""The forwards for which a tape may hold weights of the last update. A loop that keeps its last outputs frees them
within one step, which may have a few forwards."""
_CAUSE = "outputs that were kept over several forwards"

_AGES: WeakKeyDictionary[ModelState, WeakKeyDictionary[Tape, int]] = WeakKeyDictionary()
"""Each model's live tapes, from the oldest on, with the number of forwards for which they have held old weights."""


def watch(tape: Tape) -> None:
    """End what is too old of a model's earlier tapes, and watch the tape of the forward that begins now."""
    ages = _AGES.setdefault(tape.forward.model, WeakKeyDictionary())
    live = dict.fromkeys(earlier.current() for earlier in list(ages) if earlier.current().entries)
    num_forwards, latest_weights = 0, None
    for earlier in reversed(live):
        num_forwards += earlier.num_forwards
        is_too_old = num_forwards > _MAX_FORWARDS
        if (weights := _private_weights(earlier)) is not None:
            ages[earlier] = ages.get(earlier, 0) + 1
            latest_weights = latest_weights or weights
            is_too_old = is_too_old or weights != latest_weights or ages[earlier] > _MAX_AGE
        if is_too_old:
            for tensor in earlier.live_tensors():
                tensor.plain(_CAUSE)
    for earlier in [earlier for earlier in list(ages) if not earlier.current().entries]:
        del ages[earlier]
    ages[tape] = 0


def _private_weights(tape: Tape) -> int | None:
    """Return the address of a tape's copy of a weight, if the model no longer shares it."""
    weight = tape.weight
    if weight is None or weight.copy is None or address_of(weight.copy) == address_of(weight.tensor):
        return None
    return address_of(weight.copy)
