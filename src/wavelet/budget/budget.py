"""Parses a memory budget, which is a number of bytes or a multiple of one wave's step memory."""

import logging
import math
from dataclasses import dataclass

import torch

from wavelet._utils.text.quantities import quantity
from wavelet.devices.available_memory import available_bytes

_UNITS = {"B": 1, "KB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12} | {
    "KIB": 2**10,
    "MIB": 2**20,
    "GIB": 2**30,
    "TIB": 2**40,
}
_ADVICE = "use 'auto', a ratio such as '1.25x', or bytes such as '2GiB'"


@dataclass(frozen=True)
class Budget:
    """A memory limit: a ``ratio`` to one wave's step memory, or ``bytes`` for resting and step memory together."""

    ratio: float | None = None
    bytes: int | None = None
    is_auto: bool = False

    def resolved(self, device: torch.device, held: int) -> Budget:
        """Resolve ``"auto"`` to the model's ``held`` bytes plus three quarters of the available memory."""
        if not self.is_auto or self.bytes is not None:
            return self
        total = held + 3 * available_bytes(device) // 4
        logging.getLogger("wavelet").info("budget='auto' takes %.1f MiB", total / 2**20)
        return Budget(bytes=total, is_auto=True)

    @classmethod
    def of(cls, value: object) -> Budget:
        """Parse the user's budget: ``"auto"``, ``"1.25x"``, ``"2GiB"`` or a number of bytes.

        Raises:
            ValueError: The value has another form, is not positive, or is a ratio below 1.
        """
        if isinstance(value, Budget):
            return value
        if isinstance(value, str) and value.strip().lower() == "auto":
            return cls(is_auto=True)
        if isinstance(value, int) and not isinstance(value, bool) and value > 0:
            return cls(bytes=value)
        match = quantity(value) if isinstance(value, str) else None
        if match is None:
            raise ValueError(f"budget={value!r} makes no sense: {_ADVICE}.")
        number, unit = match[0], match[1].upper()
        if number * 2**40 == math.inf:
            raise ValueError(f"budget={str(value)[:20]!r}… is more than there is: {_ADVICE}.")
        if unit in ("X", "×"):
            if number < 1:
                raise ValueError(f"budget={value!r} is less than one wave needs: use at least '1x'.")
            return cls(ratio=number)
        if unit not in _UNITS or number * _UNITS[unit] < 1:
            raise ValueError(f"budget={value!r} makes no sense: {_ADVICE}.")
        return cls(bytes=int(number * _UNITS[unit]))

    def step_bytes(self, *, one_wave: int, resting: int) -> int:
        """Return the bytes that the budget leaves for step memory."""
        if self.ratio is not None:
            return int(self.ratio * one_wave)
        assert self.bytes is not None
        return self.bytes - resting
