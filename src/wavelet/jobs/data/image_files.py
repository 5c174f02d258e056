"""Opens image files as a viewer would show them, and finds unreadable files before training starts."""

from __future__ import annotations

import io
import warnings
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from wavelet.jobs.data.values import spread

if TYPE_CHECKING:
    from PIL.Image import Image

IMAGE_SUFFIXES = (".jpg", ".jpeg", ".jfif", ".png", ".webp", ".bmp", ".gif", ".tif", ".tiff")
MAX_PIXELS = 80_000_000
"""Decoding and rotating this many pixels takes most of a gigabyte. It is just below Pillow's own size limit."""
MAX_IMAGE_BYTES = 2**29
"""The size of an uncompressed image of `MAX_PIXELS`, with room to spare."""

_FORMATS = ("JPEG", "PNG", "WEBP", "BMP", "GIF", "TIFF")
"""The accepted formats, whatever a file's suffix is. Some of Pillow's other formats start external programs."""
_LEVELS_OF_16_BITS = 257
"""The number of 16-bit levels per 8-bit level: 65535 / 255."""
_OPAQUE = 255
_NUM_FAULTS_SHOWN = 5


class CheckedImages(NamedTuple):
    """The checksum of each file, and how many would look different to a program that only converts them to RGB."""

    checksums: list[int]
    num_converted: int


def is_image(name: Any) -> bool:
    """Whether a path or a value of a table names an image file."""
    return isinstance(name, str | Path) and str(name).strip().lower().endswith(IMAGE_SUFFIXES)


def are_image_names(values: Sequence[Any]) -> bool:
    """Whether a column's values name image files, judging by a sample."""
    return bool(values) and all(map(is_image, spread(values)))


def open_image(path: str | Path) -> Image:
    """Return the image in 8-bit RGB, rotated by its EXIF orientation, and on white where it is transparent."""
    from PIL import Image, ImageOps

    with Image.open(path, formats=_FORMATS) as stored:
        image = ImageOps.exif_transpose(stored)
    assert image is not None
    if _has_16_bits(image):  # converting would make all but the darkest levels white
        image = image.convert("I").point(lambda level: level / _LEVELS_OF_16_BITS)
    elif image.has_transparency_data:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return image.convert("RGB")


def check_images(paths: Sequence[Path]) -> CheckedImages:
    """Decode every image file to check that it is usable, and compute its checksum.

    Raises:
        ValueError: A file is missing, damaged or too large, or Pillow is not installed.
    """
    try:
        import PIL  # noqa: F401
    except ImportError as error:
        raise ValueError(f'images need Pillow ({error}): pip install "wavelet-train[pretrained]"') from error

    checksums, num_converted, faults = [], 0, []
    for path in paths:
        try:
            if path.stat().st_size > MAX_IMAGE_BYTES:
                raise ValueError(f"it has more than {MAX_IMAGE_BYTES >> 20} MiB")
            contents = path.read_bytes()
            num_converted += _decode(contents)
            checksums.append(zlib.crc32(contents))
        except Exception as error:  # Pillow's decoders raise errors of many kinds
            faults.append(f"  {path}: {_cause_of(error)}")
    if faults:
        others = [f"  and {len(faults) - _NUM_FAULTS_SHOWN:,} more"] if len(faults) > _NUM_FAULTS_SHOWN else []
        finding = f"{len(faults):,} of {len(paths):,} images cannot be used:"
        remedy = "Replace or remove them, and their rows if a table lists them"
        raise ValueError("\n".join([finding, *faults[:_NUM_FAULTS_SHOWN], *others, remedy]))
    return CheckedImages(checksums, num_converted)


def _decode(contents: bytes) -> bool:
    """Decode an image, and return whether it is transparent or has 16 bits, which `open_image` has to convert."""
    from PIL import Image

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Image.DecompressionBombWarning)
        image = Image.open(io.BytesIO(contents), formats=_FORMATS)
    with image:
        if image.width * image.height > MAX_PIXELS:
            raise Image.DecompressionBombError
        if image.mode == "F":
            raise ValueError("its pixels are floating-point numbers, whose range is not known")
        image.draft(None, (1, 1))  # a JPEG is then decoded at an eighth of its size
        image.load()
        image.getexif()
        if image.has_transparency_data:
            lowest, _ = image.convert("RGBA").getchannel("A").getextrema()
            return lowest != _OPAQUE
        return _has_16_bits(image)


def _has_16_bits(image: Image) -> bool:
    return image.mode.startswith("I")


def _cause_of(error: Exception) -> str:
    from PIL import Image, UnidentifiedImageError

    if isinstance(error, Image.DecompressionBombError):
        return f"it has more than {MAX_PIXELS // 10**6} million pixels"
    if isinstance(error, UnidentifiedImageError):
        return "it is damaged, or in a format that is not known"
    return getattr(error, "strerror", None) or str(error)
