"""Turns images into the tensors that a model takes."""

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from wavelet.jobs.data.image_files import ImageDecoding, ImageSource, open_image

_MAX_ASPECT_RATIO = 1000
"""Many processors enlarge the shorter side to 256 pixels or more before they crop, which takes 200 MB at this ratio."""
_KEPT_ASPECT_RATIO = 32
"""This leaves room for a resampling filter around the square in the middle, even if that is a single pixel."""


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
    if max(image.size) > _MAX_ASPECT_RATIO * min(image.size):
        middle = _middle_of(image)
        image = middle if _ignores_the_ends(processor, middle.size) else image
    pixels: Tensor = processor(images=[image], return_tensors="pt")["pixel_values"][0]
    return pixels


def _middle_of(image: Any) -> Any:
    """Cut whole squares off both ends of a thin image, so that its centre and its scale stay the same."""
    width, height = image.size
    side = min(width, height)
    cut = (max(width, height) // side - _KEPT_ASPECT_RATIO) // 2 * side
    return image.crop((cut, 0, width - cut, height) if width > height else (0, cut, width, height - cut))


def _ignores_the_ends(processor: Any, size: tuple[int, int]) -> bool:
    """Whether a processor crops the middle out of a thin image of this size, and does not squeeze all of it in."""
    from PIL import Image

    black = Image.new("RGB", size)
    marked = black.copy()
    width, height = size
    first_third = (0, 0, width // 3, height) if width > height else (0, 0, width, height // 3)
    marked.paste("white", first_third)  # A processor that squeezes the image may still cut off its margins.
    return pixels_of(processor, marked).equal(pixels_of(processor, black))
