"""Tells the user, once, if float32 would be faster than the 16 bits in which a model computes."""

import torch

from wavelet._utils._torch import processor
from wavelet._utils.text.warnings import WaveletWarning, warn
from wavelet.engine.common.options import Options
from wavelet.engine.runner.loss import is_autocast
from wavelet.engine.runner.model import Model

_USE_FLOAT32 = (
    "this processor has no units for bfloat16 or float16, so torch computes several times faster in float32. Set "
    "bf16=False in the trainer's arguments (TRL's default is True), or leave out autocast, and load the weights in "
    "float32."
)


class PrecisionAdvice:
    """Gives one engine's advice on 16 bits."""

    def __init__(self, model: Model, options: Options) -> None:
        self._model = model
        self._options = options
        self._is_given = False

    def give(self, *, has_seen_16_bits: bool = False) -> None:
        """Advise about a batch on a CPU, if its forward is in 16 bits. An autocast inside the loss shows only later."""
        is_16_bits = has_seen_16_bits or self._model.has_16_bit_weights or is_autocast(self._model, self._options)
        if self._is_given or not is_16_bits:
            return
        self._is_given = True
        if processor.current().lacks_units_for(torch.bfloat16):
            warn(_USE_FLOAT32, WaveletWarning)
