"""Averages a model's floating-point buffers, such as BatchNorm statistics, while forwards keep updating them."""

from typing import Any, NamedTuple

import torch
from torch import Tensor


class _Arrived(NamedTuple):
    wave: int
    before: Tensor
    mean: Tensor


class AveragedBuffers:
    """Holds this rank's floating-point buffers as one float64 vector, in which equal values average exactly.

    Other waves run forwards while an average is in flight. The average therefore uses a snapshot from the forward of
    its own batch, and is applied before the same wave's next forward. Changes that other forwards made since the
    snapshot are kept.

    Args:
        buffers: The buffers as the last forward left them. They are modified in place.
    """

    def __init__(self, buffers: list[Tensor | None]) -> None:
        self._buffers = buffers
        floats = [index for index, buffer in enumerate(buffers) if buffer is not None and buffer.is_floating_point()]
        self._shapes = {
            index: buffer.shape for index in floats if (buffer := buffers[index]) is not None and buffer.numel()
        }
        self._snapshots_of: set[int] = set()
        self._snapshot: Tensor | None = None
        self._arrived: _Arrived | None = None

    @property
    def any(self) -> bool:
        """Whether there are float buffers."""
        return bool(self._shapes)

    @property
    def averaging_bytes(self) -> int:
        """The peak bytes of an average: the vector, its part of the sum, and temporaries to apply the mean."""
        return 6 * 8 * sum(shape.numel() for shape in self._shapes.values())

    def want(self, wave: int) -> None:
        """Request a snapshot after the next forward of ``wave``."""
        if self._shapes:
            self._snapshots_of.add(wave)

    def before_forward(self, wave: int) -> None:
        """Apply a mean that has arrived for this wave, which is idle. The caller's thread runs this."""
        if self._arrived is not None and self._arrived.wave == wave:
            self._apply()

    def after_forward(self, wave: int) -> None:
        """Take a snapshot if one was requested. The caller's thread runs this."""
        if wave in self._snapshots_of:
            self._snapshots_of.discard(wave)
            self._snapshot = self._flattened()

    def packed(self, share: float) -> Tensor:
        """Return the buffers as one vector times ``share``, this rank's coefficient in the mean over the ranks."""
        if self._snapshot is None:  # all waves are idle
            self._snapshot = self._flattened()
        return self._snapshot * share if share else torch.zeros_like(self._snapshot)

    def arrived(self, wave: int, mean: Tensor) -> None:
        """Store the mean over the ranks until the next forward of ``wave``."""
        assert self._snapshot is not None
        self._arrived, self._snapshot = _Arrived(wave, self._snapshot, mean), None

    def apply_now(self) -> None:
        """Apply the stored mean immediately. All waves must be idle."""
        if self._arrived is not None:
            self._apply()
        self._snapshot = None
        self._snapshots_of.clear()  # an update at a flush has no forward

    def state_dict(self) -> dict[str, Any]:
        """Return the mean that has arrived but has not been applied."""
        return {} if self._arrived is None else self._arrived._asdict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state from `state_dict`."""
        self._arrived = _Arrived(**state) if state else None
        self._snapshot = None

    @torch.no_grad()
    def _flattened(self) -> Tensor:
        parts = []
        for index, shape in self._shapes.items():
            buffer = self._buffers[index]
            if buffer is None or buffer.shape != shape:
                now = "none" if buffer is None else tuple(buffer.shape)
                raise ValueError(
                    f"buffer {index} of the model had the shape {tuple(shape)} and now has {now}, so ranks cannot take "
                    "its mean: keep its shape, or use exchange=AllReduce()."
                )
            parts.append(buffer.detach().double().flatten())
        return torch.cat(parts)

    @torch.no_grad()
    def _apply(self) -> None:
        assert self._arrived is not None
        (_, before, mean), self._arrived = self._arrived, None
        now = self._flattened()
        # Elements that are unchanged since the snapshot get exactly the mean, so that ranks agree and infinities
        # survive.
        mixed = torch.where(now == before, mean, mean + (now - before))
        sizes = [shape.numel() for shape in self._shapes.values()]
        for index, part in zip(self._shapes, mixed.split(sizes), strict=True):
            buffer = self._buffers[index]
            assert buffer is not None
            buffer.copy_(part.view(buffer.shape))
