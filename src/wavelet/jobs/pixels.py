"""Turns images into the tensors that a model takes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from wavelet.jobs.data.image_files import ImageDecoding, ImageSource, open_image


@dataclass
class PixelReader:
    """Decodes images and applies a model's image processor. A resumed run sets `decoding` to its checkpoint's.

    Args:
        processor: The model's Hugging Face image processor.
        decoding: How levels of more than 8 bits are scaled, and down to which size a JPEG may be decoded.
    """

    processor: Any
    decoding: ImageDecoding

    def __call__(self, image: ImageSource) -> Tensor:
        return pixels_of(self.processor, open_image(image, self.decoding))


def pixels_of(processor: Any, image: Any) -> Tensor:
    """Return the tensor for one decoded image, of shape ``(channels, height, width)``."""
    pixels: Tensor = processor(images=[image], return_tensors="pt")["pixel_values"][0]
    return pixels
