"""Ends the tapes of outputs that a loop keeps, which would otherwise hold more memory with every step.

A tape holds its operands, and after an update a private copy of the weights. A loop that keeps only its last outputs
is left alone. Ending a tape replays it, unless all that is kept is known, so that the layers learn to pause.
"""

from weakref import WeakKeyDictionary

from wavelet._utils._torch.copy_on_write import address_of
from wavelet.tape.forward import ForwardPass, ModelState
from wavelet.tape.recording.tape import Tape

_MAX_FORWARDS = 8
"""The earlier forwards whose tapes may live at once. A loss may join the outputs of a few."""
_MAX_AGE = 4
"""The forwards for which a tape may hold weights of the last update. A loop that keeps its last outputs frees them
within one step, which may have a few forwards."""
_CAUSE = "outputs that were kept over several forwards"

_AGES: WeakKeyDictionary[ModelState, WeakKeyDictionary[Tape, int]] = WeakKeyDictionary()
"""Each model's live tapes, from the oldest on, with the number of forwards for which they have held old weights."""


def watch(tape: Tape) -> None:
    """Note a tape on which a layer has begun to pack."""
    _AGES.setdefault(tape.forward.model, WeakKeyDictionary()).setdefault(tape, 0)


def end_old_tapes(model: ModelState) -> None:
    """End what is too old of a model's tapes, as its next forward begins."""
    ages = _AGES.setdefault(model, WeakKeyDictionary())
    live = dict.fromkeys(earlier.current() for earlier in list(ages) if earlier.current().entries)
    forwards: set[ForwardPass] = set()
    latest_weights: dict[int, int] = {}
    for earlier in reversed(live):
        forwards.update(layer.forward for layer in earlier.layers)
        is_too_old = len(forwards) > _MAX_FORWARDS
        weight = earlier.weight
        if weight is not None and weight.copy is not None and address_of(weight.copy) != address_of(weight.tensor):
            ages[earlier] = ages.get(earlier, 0) + 1
            is_latest = latest_weights.setdefault(id(weight.tensor), address_of(weight.copy)) == address_of(weight.copy)
            is_too_old = is_too_old or not is_latest or ages[earlier] > _MAX_AGE
        if is_too_old:
            for tensor in earlier.live_tensors():
                tensor.plain(_CAUSE)
