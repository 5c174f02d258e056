"""Decodes all images before they are used, to find unreadable ones and to choose the scale of deep ones.

A *deep* image is a greyscale image with more than 8 bits. An `ImageDecoding` says which of its pixel values, or
*levels*, become black and white.
"""

import re
import warnings
import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from wavelet.jobs.data.image_files import (
    FULL_DECODING,
    WHITE,
    ImageDecoding,
    ImageSource,
    alpha_of,
    is_deep,
    open_encoded,
    read_encoded,
)
from wavelet.jobs.data.image_orientation import decode_upright
from wavelet.jobs.data.values import warn_of_data

_OPAQUE = 255
_NUM_FAULTS_SHOWN = 5
_DARK_SHARE = 1 / 16
"""An image is almost black if it stays within this share of the range, as 12 bits do among 16."""
_PHOTOMETRIC_TAG, _ZERO_IS_WHITE = 262, 0  # from the TIFF specification
_SAMPLE_FORMAT_TAG, _SIGNED = 339, 2
_RAW_MODE_OF_16_BITS = re.compile(r";16[BLN]")


class CheckedImages(NamedTuple):
    """The checksum of each file, the decoding for all of them, and sentences that say how they are converted."""

    checksums: list[int]
    decoding: ImageDecoding
    notes: tuple[str, ...]


class _Inspection(NamedTuple):
    """What decoding one image has shown.

    Args:
        levels: The lowest and the highest level of a deep image, or None for any other image.
        flaw: The end of a warning about such images, if the model will not see what the file means.
    """

    checksum: int
    is_transparent: bool
    levels: tuple[int, int] | None
    flaw: str | None
    has_damaged_metadata: bool = False


def check_images(images: Sequence[ImageSource], decoding: ImageDecoding | None = None) -> CheckedImages:
    """Decode one image at a time, and warn of those that lose their contents.

    Args:
        decoding: The decoding of the training images. None chooses it from these images.

    Raises:
        ValueError: A file is missing, damaged or too large, the memory runs out, or Pillow is not installed.
    """
    inspections = _inspect_all(images)
    ranges = [inspection.levels for inspection in inspections if inspection.levels]
    decoding = decoding or _covering(ranges)
    _warn_of_flaws(images, inspections, decoding)
    notes = []
    if num_transparent := sum(inspection.is_transparent for inspection in inspections):
        notes.append(f"{num_transparent:,} images are transparent. They are put on white, unlike in a pipeline.")
    if ranges:
        notes.append(
            f"{len(ranges):,} images have more than 8 bits. Their levels from {decoding.black_level:,} to "
            f"{decoding.white_level:,} are scaled to 8 bits, unlike in a pipeline."
        )
    return CheckedImages([inspection.checksum for inspection in inspections], decoding, tuple(notes))


def cause_of(error: Exception) -> str:
    """Return why an image could not be opened, without the name of its file."""
    if "MAX_TEXT_" in str(error):  # the names of Pillow's limits for PNG
        return "its metadata is too large: save it without metadata"
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


def out_of_memory(image: ImageSource) -> str:
    """Return the message for a MemoryError, which is no fault of the image."""
    return f"the memory ran out while decoding {image}: allow more memory, or scale the largest images down"


def _inspect_all(images: Sequence[ImageSource]) -> list[_Inspection]:
    try:
        import PIL  # noqa: F401
    except ImportError as error:
        raise ValueError(f'images need Pillow ({error}): pip install "wavelet-train[pretrained]"') from error

    inspections, faults = [], []
    for image in images:
        try:
            with warnings.catch_warnings(record=True) as complaints:
                warnings.simplefilter("always", UserWarning)
                inspection = _inspect(read_encoded(image))
            has_complaints = any(complaint.category is UserWarning for complaint in complaints)
            inspections.append(inspection._replace(has_damaged_metadata=has_complaints))
        except MemoryError:
            raise ValueError(out_of_memory(image)) from None
        except Exception as error:  # Pillow's decoders raise errors of many kinds
            faults.append(f"  {image}: {cause_of(error)}")
    if faults:
        others = [f"  and {len(faults) - _NUM_FAULTS_SHOWN:,} more"] if len(faults) > _NUM_FAULTS_SHOWN else []
        finding = f"{len(faults):,} of {len(images):,} images cannot be used:"
        remedy = "Replace or remove them, and their rows if a table lists them"
        raise ValueError("\n".join([finding, *faults[:_NUM_FAULTS_SHOWN], *others, remedy]))
    return inspections


def _inspect(contents: bytes) -> _Inspection:
    image: Any = open_encoded(contents, draft_size=1)  # a JPEG is then decoded at an eighth of its size
    with image:
        stores_16_bits = bool(image.tile and _RAW_MODE_OF_16_BITS.search(str(image.tile[0])))  # loading clears this
        decode_upright(image)
        _check_sign(image)
        levels = image.convert("I").getextrema() if is_deep(image) else None
        alpha = alpha_of(image)
        is_transparent = alpha is not None and alpha.getextrema()[0] != _OPAQUE
        return _Inspection(zlib.crc32(contents), is_transparent, levels, _flaw(image, stores_16_bits))


def _check_sign(image: Any) -> None:
    """Raise a ValueError if levels wrap around, since Pillow reads 8 bits as unsigned and 32 bits as signed."""
    if image.format != "TIFF" or image.mode not in ("L", "I"):
        return
    lowest, highest = image.getextrema()
    is_signed = _SIGNED in image.tag_v2.get(_SAMPLE_FORMAT_TAG, ())
    if is_signed and image.mode == "L" and highest > WHITE // 2:
        raise ValueError("it has negative levels of 8 bits, which cannot be read: save it with 16 bits")
    if not is_signed and lowest < 0:
        raise ValueError("it has levels that need all 32 bits, which cannot be read: save it with 16 bits")


def _flaw(image: Any, stores_16_bits: bool) -> str | None:
    if image.format == "TIFF" and image.is_animated:
        return "have several pages or channels, of which only the first is read. To use all, save them as RGB"
    if image.format == "TIFF" and is_deep(image) and image.tag_v2.get(_PHOTOMETRIC_TAG) == _ZERO_IS_WHITE:
        return "store white as zero, and are read as negatives. Save them with black as zero"
    if stores_16_bits and not is_deep(image):
        brightest = max(highest for _, highest in image.convert("RGB").getextrema())
        if brightest < _DARK_SHARE * WHITE:
            return "are almost black, since only the upper 8 of 16 bits are read in colour. Scale them to 8 bits"
    return None


def _covering(ranges: Sequence[tuple[int, int]]) -> ImageDecoding:
    """Return the scale with the fewest whole bits that hold all levels, which leaves some room for later images."""
    if not ranges:
        return FULL_DECODING
    black = min(0, *(lowest for lowest, _ in ranges))
    span = max(WHITE, *(highest - black for _, highest in ranges))
    return ImageDecoding(black, black + (1 << span.bit_length()) - 1)


def _warn_of_flaws(images: Sequence[ImageSource], inspections: Sequence[_Inspection], decoding: ImageDecoding) -> None:
    flawed = defaultdict(list)
    for image, inspection in zip(images, inspections, strict=True):
        for flaw in _flaws_under(decoding, inspection):
            flawed[flaw].append(image)
    for flaw, found in flawed.items():
        warn_of_data(f"{len(found):,} of {len(images):,} images, first {found[0]}, {flaw}.")


def _flaws_under(decoding: ImageDecoding, inspection: _Inspection) -> Iterator[str]:
    if inspection.flaw:
        yield inspection.flaw
    if inspection.has_damaged_metadata:
        yield "have damaged metadata, so they may not be turned upright. If they lie on their side, rotate them"
    if inspection.levels is None:
        return
    lowest, highest = inspection.levels
    black, white = decoding.black_level, decoding.white_level
    scale = f"the model's range of levels, {black:,} to {white:,}"
    if lowest < black or highest > white:
        yield f"are clipped to {scale}. Scale them to that range"
    elif highest - black < _DARK_SHARE * (white - black):
        yield f"are almost black in {scale}. Unless they are meant to be, scale them to 8 bits"
