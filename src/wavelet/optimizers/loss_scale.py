"""Loss scaling for fp16 with several waves: the arithmetic of ``torch.amp.GradScaler``, applied in batch order."""

from typing import Any

import numpy
import torch
from torch import Tensor

from wavelet._utils._torch.optimizers import GROWTH_TRACKER, scaler_marks
from wavelet.devices.gradients import Gradients, multiply_

_LARGEST = float(numpy.finfo(numpy.float32).max)


class LossScale:
    """Tracks each wave's loss scale. With K waves, batch n uses the scale after update n−K, its own wave's last.

    Args:
        scaler: The user's GradScaler, which receives the newest scale in `publish`.
    """

    def __init__(self, scaler: torch.amp.GradScaler, num_waves: int) -> None:
        self._scaler = scaler
        self._num_waves = num_waves
        self._shown: dict[str, Any] = {}
        self._marks: tuple[Any, ...] = ()
        self._scales: list[float] = []
        self.adopt()

    @classmethod
    def of(cls, scaler: torch.amp.GradScaler | None, num_waves: int) -> LossScale | None:
        """Return the loss scale for ``scaler``, or None if the scaler is None or disabled."""
        return None if scaler is None or not scaler.is_enabled() else cls(scaler, num_waves)

    def scale(self, loss: Tensor, wave: int) -> Tensor:
        """Multiply ``loss`` by the scale of ``wave``, in at least float32 so that the scale does not overflow."""
        wide = loss if loss.dtype in (torch.float32, torch.float64) else loss.float()
        return wide * self._scales[wave]

    def value(self, wave: int) -> float:
        """Return the scale of ``wave``."""
        return self._scales[wave]

    def unscale_(self, gradients: Gradients, wave: int) -> None:
        """Divide gradients of ``wave`` by its scale, in place."""
        multiply_(gradients, self.inverse(wave))

    def inverse(self, wave: int) -> float:
        """Return the reciprocal of the scale of ``wave``, rounded to float32."""
        return float(numpy.float32(1 / self._scales[wave]))

    def updated(self, wave: int, *, finite: bool) -> None:
        """Grow or shrink the newest scale after an update that ``wave`` sees next, as ``GradScaler.update`` does.

        ``finite`` says whether the update's gradient was free of infinities and NaNs.
        """
        state = self._state
        if not finite:
            state["scale"] = float(numpy.float32(state["scale"] * state["backoff_factor"]))
            state[GROWTH_TRACKER] = 0
        else:
            state[GROWTH_TRACKER] += 1
            if state[GROWTH_TRACKER] == state["growth_interval"]:
                grown = state["scale"] * state["growth_factor"]
                state["scale"] = float(numpy.float32(grown)) if grown <= _LARGEST else state["scale"]
                state[GROWTH_TRACKER] = 0
        self.follow(wave)

    def follow(self, wave: int) -> None:
        """Make the next batch of ``wave`` use the newest scale."""
        self._scales[wave] = self._state["scale"]

    def join_waves(self) -> None:
        """Make the next batch of every wave use the newest scale, after a flush."""
        self._scales = [self._state["scale"]] * self._num_waves

    def adopt(self) -> None:
        """Adopt the state of the user's scaler, if the user has changed it since `publish`."""
        if (marks := scaler_marks(self._scaler)) == self._marks:  # reading its state would wait for a GPU
            return
        now, self._marks = self._scaler.state_dict(), marks
        if now != self._shown:
            self._state = dict(now)
            self._shown = now
            self._scales = [now["scale"]] * self._num_waves

    def publish(self) -> None:
        """Write the newest scale into the user's scaler."""
        self._scaler.load_state_dict(dict(self._state))
        self._shown, self._marks = dict(self._state), scaler_marks(self._scaler)

    def state_dict(self) -> dict[str, Any]:
        """Return the newest scaler state and each wave's scale, as plain numbers."""
        return {"newest": dict(self._state), "waves": list(self._scales)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        self._state, self._scales = dict(state["newest"]), list(state["waves"])
