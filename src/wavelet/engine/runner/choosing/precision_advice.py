"""Tells the user, once, what would be faster than the way in which a model computes in 16 bits on this processor."""

from __future__ import annotations

import torch
from torch import nn

from wavelet._utils._torch import processor
from wavelet._utils._torch.modules import own_parameter
from wavelet._utils.text.warnings import WaveletWarning, warn
from wavelet.engine.runner.choosing.remedies import CHANNELS_LAST_BY_HAND
from wavelet.engine.runner.model import Model

_USE_FLOAT32 = (
    "this processor has no units for bfloat16 or float16, so torch computes several times faster in float32. Set "
    "bf16=False in the trainer's arguments (TRL's default is True), or leave out autocast, and load the weights in "
    "float32."
)
_USE_CHANNELS_LAST = f"Wavelet leaves convolutions in 16 bits to torch. {CHANNELS_LAST_BY_HAND}"


class PrecisionAdvice:
    """Gives one engine's advice on 16 bits."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self._is_given = False

    def give(self, *, has_16_bit_images: bool) -> None:
        """Advise on a forward in 16 bits. Call this before the first audit, whose plain loop may take very long."""
        if self._is_given or self._model.device.type != "cpu":
            return
        cpu = processor.current()
        if cpu.lacks_bf16_units:
            self._is_given = True
            warn(_USE_FLOAT32, WaveletWarning)
        elif has_16_bit_images and cpu.has_bf16_units:
            self._is_given = True
            if not self._is_channels_last():
                warn(_USE_CHANNELS_LAST, WaveletWarning)

    def _is_channels_last(self) -> bool:
        weights = (own_parameter(layer, "weight") for layer in self._model.tree.of_kind(nn.Conv2d))
        return all(weight is None or weight.is_contiguous(memory_format=torch.channels_last) for weight in weights)
