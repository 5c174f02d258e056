"""Detects other threads and processes that keep two calls of the loss from starting in the same state.

Checks and audits then compare results that cannot be equal, which is the fault of neither the loss nor a feature.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack

from torch import Tensor

from wavelet._utils._torch.draws import GlobalGenerator, noticing_other_threads, used_by_both, used_by_other_threads
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.decisions.refusal import NeedForOneCall

_SAMPLED_WEIGHTS = 256
"""So many elements of each shared parameter show whether another process has updated the model."""
_SHARED_WEIGHTS = NeedForOneCall(
    "another process updates the model's shared weights during a batch, as in Hogwild, so no two calls of the loss "
    "can be compared",
    "To get the optimizations, give each process its own weights, and start the processes as ranks",
)


class Interference:
    """Watches one batch at a time, from `begin` to the end of the ``with`` block around that batch."""

    def __init__(self) -> None:
        self._watching: ExitStack | None = None
        self._shared_weights: list[tuple[Tensor, Tensor]] = []  # the first elements of each weight, and their copy

    def begin(self, parameters: Sequence[Tensor]) -> None:
        """Start to watch, unless an earlier attempt at this batch has."""
        if self._watching is not None:
            return
        self._watching = ExitStack()
        self._watching.enter_context(noticing_other_threads())
        if _is_shared(parameters[0]):  # ``share_memory`` moves all of them
            beginnings = (weight.detach().flatten()[:_SAMPLED_WEIGHTS] for weight in filter(_is_shared, parameters))
            self._shared_weights = [(beginning, beginning.clone()) for beginning in beginnings]

    def __enter__(self) -> None:
        """Do nothing yet, since a batch that takes a shortcut is not worth watching."""

    def __exit__(self, *exception: object) -> None:
        if self._watching is not None:
            self._watching.close()
            self._watching = None
            self._shared_weights = []

    def cause(self, *, replays_dropout: bool = False) -> NeedForOneCall | None:
        """Return what has interfered with this batch, or None.

        Args:
            replays_dropout: Whether the batch recomputes a part of its forward, for which it rewinds torch's generator.
                Any draw from that generator by another thread then counts as interference.
        """
        generators = used_by_both()
        if replays_dropout:
            generators |= used_by_other_threads() & {GlobalGenerator.TORCH}
        if generators:
            owner = min(generator.value for generator in generators)
            return NeedForOneCall(
                f"another thread draws from {owner} global random generator, which repeating a forward has to rewind",
                "Give that thread a generator of its own, or load the data in worker processes",
            )
        has_moved = any(not weight.allclose(copy, 0, 0, equal_nan=True) for weight, copy in self._shared_weights)
        return _SHARED_WEIGHTS if has_moved else None


def _is_shared(parameter: Tensor) -> bool:
    return is_plain_memory(parameter) and parameter.is_shared()
