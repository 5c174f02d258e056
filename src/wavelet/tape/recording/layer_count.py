"""Counts what one call of a layer computes, for the savings and for the hints."""

from collections.abc import Hashable

from wavelet.tape.forward import ForwardPass


class LayerCount:
    """One call of a layer that treats each token by itself. Waiting rows hold it, so it must not hold the tape.

    Args:
        forward: The forward whose savings and hints it adds to.
        layer: What identifies the layer across forwards.
        num_tokens: The rows that the layer has in the plain loop.
        work_per_token: Its multiplications for each row.
    """

    def __init__(self, forward: ForwardPass, layer: Hashable, num_tokens: int, work_per_token: int) -> None:
        self.forward = forward
        self._layer, self._num_tokens, self._work_per_token = layer, num_tokens, work_per_token
        self._num_computed = 0
        forward.has_lazy_layers = True
        forward.savings.plain_multiplications += num_tokens * work_per_token

    @property
    def waits(self) -> bool:
        """Whether the layer should wait until its rows are needed."""
        return self._layer not in self.forward.experience.needing_all_rows

    def add(self, num_rows: int, *, are_all: bool) -> None:
        """Count some computed rows."""
        self.forward.savings.multiplications += num_rows * self._work_per_token
        self._num_computed += num_rows
        if are_all:
            self.forward.experience.needing_all_rows.add(self._layer)

    def add_replay(self, *, pauses: bool) -> None:
        """Count a replay of the call."""
        self.forward.savings.multiplications += self._num_tokens * self._work_per_token
        self.forward.savings.repeated_multiplications += self._num_computed * self._work_per_token
        if pauses:
            self.forward.experience.note_replay(self._layer, self.forward.number)
