"""The pixels of deep images, large JPEGs and HEIC photos, compared with NumPy's arithmetic and with Pillow itself."""

import struct
import zlib

import numpy
import pytest
from PIL import Image, ImageFile

from tests.jobs.image_data import read_for_images, write
from wavelet import DataWarning
from wavelet.jobs.data.image_files import ImageDecoding, open_image

pytestmark = [pytest.mark.usefixtures("in_empty_folder"), pytest.mark.filterwarnings("error::wavelet.DataWarning")]


@pytest.fixture(autouse=True)
def _photos(in_empty_folder):
    write(["d/train/{label}/{n}.png", "d/val/{label}/{n}.png"])


def ramp(path, lowest, highest):
    levels = numpy.arange(lowest, highest + 1, dtype="int32" if lowest < 0 else "uint16")[None]
    Image.fromarray(levels).save(path)
    return levels


@pytest.mark.parametrize(("black", "highest", "white"), [(0, 200, 255), (0, 4000, 4095), (-1024, 3000, 3071)])
def test_deep_images_keep_their_contrast_on_the_scale_of_the_training_data(black, highest, white):
    ramp("d/train/owl/deep.tif", black, highest)
    levels = ramp("d/val/owl/deep.tif", black, highest // 3)
    image = open_image("d/val/owl/deep.tif", read_for_images("--data d").validation.decoding)
    assert numpy.asarray(image)[..., 0] == pytest.approx(255.0 * (levels - black) / (white - black), abs=1.001)


def test_the_full_range_has_the_pixels_of_earlier_releases():
    levels = ramp("d/train/owl/deep.tif", 0, 65535)
    assert read_for_images("--data d").examples.decoding == ImageDecoding()
    released = Image.fromarray(levels).convert("I").point(lambda level: level / 257).convert("RGB")
    assert open_image("d/train/owl/deep.tif").tobytes() == released.tobytes()


@pytest.mark.parametrize(("highest", "message"), [(100, "almost black"), (5000, "clipped")])
def test_images_that_do_not_suit_the_scale_are_named(highest, message):
    ramp("d/train/owl/deep.tif", 0, 4000)
    ramp("d/val/owl/odd.tif", 0, highest)
    with pytest.warns(DataWarning, match=rf"odd\.tif, are {message}"):
        read_for_images("--data d")


def test_a_stack_of_channels_is_named():
    channel = Image.new("L", (4, 4))
    channel.save("d/train/owl/stack.tif", save_all=True, append_images=[channel.copy()])
    with pytest.warns(DataWarning, match="only the first is read"):
        read_for_images("--data d")


def test_twelve_bits_in_colour_are_named():
    header, pixel = struct.pack(">IIBBBBB", 1, 1, 16, 2, 0, 0, 0), struct.pack(">BHHH", 0, 4095, 2000, 0)
    chunks = b"IHDR" + header, b"IDAT" + zlib.compress(pixel), b"IEND"
    body = b"".join(
        struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks
    )
    write(files={"d/train/owl/colour.png": b"\x89PNG\r\n\x1a\n" + body})
    with pytest.warns(DataWarning, match="upper 8 of 16 bits"):
        read_for_images("--data d")


def test_a_large_jpeg_is_decoded_only_as_finely_as_needed():
    Image.radial_gradient("L").resize((400, 200)).convert("RGB").save("large.jpg")
    with Image.open("large.jpg") as whole:
        assert open_image("large.jpg").tobytes() == whole.tobytes()
        reduced = numpy.asarray(whole.reduce(4), dtype=float)
    assert abs(numpy.asarray(open_image("large.jpg", ImageDecoding(draft_size=40))) - reduced).max() <= 2


def test_lack_of_memory_does_not_blame_an_image(monkeypatch):
    def fail(image):
        raise MemoryError

    monkeypatch.setattr(ImageFile.ImageFile, "load", fail)
    with pytest.raises(ValueError, match=r"the memory ran out while decoding .*0\.png: allow more"):
        read_for_images("--data d")


def test_heic_photos_are_read_if_the_library_is_installed():
    pytest.importorskip("pillow_heif").from_pillow(Image.new("RGB", (64, 32), (200, 90, 20))).save("d/train/owl/!.HEIC")
    image = open_image(read_for_images("--data d").examples.images[0])
    assert (image.size, image.getpixel((5, 5))) == ((64, 32), pytest.approx((200, 90, 20), abs=6))
