"""How fast a CPU computes the products of a forward, relative to float32 on its vector units.

The speeds are constants of the processor's record, and no clock is read, so every run on it makes the same choices.
"""

from typing import NamedTuple

import torch

from wavelet._utils._torch import processor

_SPEED_OF_SPLIT_PRODUCTS = 1.7
"""The speed of float32 from bf16 terms on AMX: about 1.3 in a forward, and 2 in the two products of its backward."""


class Arithmetic(NamedTuple):
    """What the engine knows of a forward's products before it runs.

    Args:
        dtype: The dtype of the autocast around the loss, or else of the weights.
        casts_weights: Whether that autocast makes a 16-bit copy of the weights in each forward.
        has_fast_products: Whether Wavelet's kernel may compute the float32 products.
    """

    dtype: torch.dtype = torch.float32
    casts_weights: bool = False
    has_fast_products: bool = False

    def speed(self, *, is_convolutional: bool) -> float:
        """Return the speed of the products, relative to float32 in torch."""
        cpu = processor.current()
        speed = cpu.product_speed(self.dtype, "conv" if is_convolutional else "matmul")
        uses_kernel = self.has_fast_products and cpu.has_amx and self.dtype == torch.float32
        return max(speed, _SPEED_OF_SPLIT_PRODUCTS) if uses_kernel else speed
