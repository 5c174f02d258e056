"""Opens an image and turns it upright by its EXIF orientation, whatever state the rest of its metadata is in.

Pillow's ``exif_transpose`` also writes the metadata anew, which fails if any tag has an unusual type. So it gets an
image that has no other metadata.
"""

from __future__ import annotations

import io
import warnings
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from PIL.Image import Image

_JPEG_START, _EXIF_START = b"\xff\xd8", b"Exif\0\0"
_MAX_SEGMENT_BYTES = 2**16  # A segment of a JPEG states its length in two bytes.
_ORIENTATION_TAG = 274


def open_despite_exif(contents: bytes, formats: tuple[str, ...]) -> Image:
    """Open an image in one of Pillow's ``formats``, even a JPEG whose EXIF data has a malformed resolution."""
    from PIL import Image, UnidentifiedImageError

    try:
        return Image.open(io.BytesIO(contents), formats=formats)
    except UnidentifiedImageError:
        before, marker, after = contents.partition(_EXIF_START)
        if not (contents.startswith(_JPEG_START) and marker):
            raise
    image = Image.open(io.BytesIO(before + bytes(len(marker)) + after), formats=formats)  # This hides the EXIF data.
    image.info["exif"] = after[:_MAX_SEGMENT_BYTES]
    return image


def decode_upright(image: Image) -> Image:
    """Decode an opened image, and return an upright copy. Unreadable EXIF data gives a UserWarning, as in Pillow."""
    from PIL.ImageOps import exif_transpose

    if image.format == "TIFF":  # Pillow turns it while it loads, and then goes through the other metadata too.
        if not isinstance(image.info.get("xmp"), bytes):
            image.info["xmp"] = b""
        exif = image.getexif()
        for tag in set(exif) - {_ORIENTATION_TAG}:
            del exif[tag]
    image.load()
    bare = image.copy()
    try:
        orientation = image.getexif().get(_ORIENTATION_TAG, 1)
        bare.info = {}
        bare.getexif()[_ORIENTATION_TAG] = orientation
        exif_transpose(bare, in_place=True)
    except MemoryError:
        raise
    except Exception as error:  # Pillow's parser raises errors of many kinds
        warnings.warn(f"The EXIF data cannot be read: {error}", stacklevel=1)
    bare.info = image.info  # which has the transparent colour
    return bare
