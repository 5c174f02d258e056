"""What a model's earlier forwards suggest about its next. All of it is a hint, which can cost time but no value."""

from collections.abc import Hashable, Iterable, Sequence
from typing import Any, NamedTuple

from torch import Size, Tensor, nn

_FIRST_PAUSE, _GROWTH, _LONGEST_PAUSE = 8, 4, 2048
"""In forwards. A loss that always reads its padding then causes four replays in its first 100 steps."""
_PATIENCE = 2
"""A replay after at least so many forwards without one starts no pause. Those forwards have paid for it."""
_MEMORY = 100
"""The forwards after which all layers wait again, since the need for all their rows may have passed."""
_NUM_TRIALS = 2
"""The Trainer reads its first batch's results only when it joins them to those of the second."""


class _Pause(NamedTuple):
    end: int
    length: int


class PausedLayers:
    """The layers at which a forward must not begin to pack."""

    def __init__(self, layers: Iterable[Hashable] = ()) -> None:
        self._layers = frozenset(layers)

    def __bool__(self) -> bool:
        return bool(self._layers)

    def ask_to_pack(self, layer: Hashable) -> bool:
        """Return whether the layer may begin to pack."""
        return layer not in self._layers


class Trial(PausedLayers):
    """Pauses every layer but ``layer``, which may be None, and notes which one asks last."""

    def __init__(self, layer: Hashable | None) -> None:
        super().__init__()
        self.layer = layer
        self.last_asked: Hashable | None = None

    def __bool__(self) -> bool:
        return True

    def ask_to_pack(self, layer: Hashable) -> bool:
        """Note the question, and answer it."""
        self.last_asked = layer
        return layer == self.layer


class Experience:
    """The hints for either the forwards with gradients or those without, since evaluation often reads other values.

    Attributes:
        num_forwards: The number of forwards so far, which is also the number of the next.
        needing_all_rows: The layers whose result was needed for every real token. They compute it at once.
        last_layer: If it is known, the other layers pack only after this one has done so without a replay. It waits
            until its rows are needed, so a replay repeats next to nothing, and a program that reads every position of
            its result does no more work than the plain loop.
    """

    def __init__(self) -> None:
        self.num_forwards = 0
        self.needing_all_rows: set[Hashable] = set()
        self._pauses: dict[Hashable, _Pause] = {}
        self.last_layer: Hashable | None = None
        self._num_trials_left = _NUM_TRIALS

    def begin_forward(self) -> PausedLayers:
        """Count a forward, and return the layers at which it must not begin to pack."""
        number = self.num_forwards
        self.num_forwards += 1
        if number % _MEMORY == 0:
            self.needing_all_rows.clear()
        paused = [layer for layer, pause in list(self._pauses.items()) if number < pause.end]
        if self.last_layer is None or not self._num_trials_left:
            return PausedLayers(paused)
        if self.last_layer in paused:
            return Trial(None)
        self._num_trials_left -= 1
        return Trial(self.last_layer)

    def note_unpacked(self, trial: Trial) -> None:
        """End a trial whose layer has no tokens, as a classifier's, or begin it anew if another layer has come last."""
        if self.num_forwards == 1 and trial.last_asked not in (None, trial.layer):
            self.last_layer, self._num_trials_left = trial.last_asked, _NUM_TRIALS
        else:
            self._num_trials_left = 0

    def note_replay(self, layer: Hashable, forward_number: int) -> None:
        """Pause a layer that a replay has repeated, for longer if its last pause has only just ended."""
        if layer == self.last_layer:
            self._num_trials_left = _NUM_TRIALS
        last = self._pauses.get(layer)
        if last is not None and forward_number < last.end:  # that pause already covers this forward
            return
        length = 0
        if last is not None and forward_number - last.end < _PATIENCE:
            length = min(_LONGEST_PAUSE, max(_FIRST_PAUSE, _GROWTH * last.length))
        start = self.num_forwards if length else forward_number + 1  # a kept output is replayed many forwards later
        self._pauses[layer] = _Pause(start + length, length)

    def state_dict(self, weights: Sequence[Tensor]) -> dict[str, Any]:
        """Return the hints as plain values. A layer is stored as the index of its weight, or else as its shape."""
        layers = [*self.needing_all_rows, *self._pauses]
        stored: dict[Hashable, Any] = {layer: tuple(layer) for layer in layers if isinstance(layer, Size)}
        stored |= {id(weight): index for index, weight in enumerate(weights)}
        return {
            "num_forwards": self.num_forwards,
            "needing_all_rows": [stored[layer] for layer in stored if layer in self.needing_all_rows],
            "pauses": [(stored[layer], *pause) for layer, pause in self._pauses.items() if layer in stored],
        }

    def load_state_dict(self, state: dict[str, Any], weights: Sequence[Tensor]) -> None:
        """Restore what `state_dict` returned."""

        def layer(stored: int | Sequence[int]) -> Hashable:
            return id(weights[stored]) if isinstance(stored, int) else Size(stored)

        self.num_forwards = state["num_forwards"]
        self.needing_all_rows = set(map(layer, state["needing_all_rows"]))
        self._pauses = {layer(stored): _Pause(*pause) for stored, *pause in state["pauses"]}


def layer_of(weight: Tensor) -> Hashable:
    """Return what identifies a layer across forwards. A weight that each forward computes anew has only its shape."""
    return id(weight) if isinstance(weight, nn.Parameter) else weight.shape
