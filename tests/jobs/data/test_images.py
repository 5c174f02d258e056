"""Folders and tables of images, as people have them."""

import os
import re
from pathlib import Path

import numpy
import pytest
from PIL import Image

import wavelet
from tests.jobs.data_files import texts_and_labels
from wavelet.jobs import FineTuning
from wavelet.jobs.data import image_files
from wavelet.jobs.data.image_files import open_image

pytestmark = pytest.mark.filterwarnings("error::wavelet.DataWarning")
TWO_CLASSES = "cat/1.jpg", "cat/2.png", "dog/3.jpg", "dog/4.png"


@pytest.fixture(autouse=True)
def _in_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def draw(folder, names=TWO_CLASSES):
    for number, name in enumerate(names):
        path = Path(folder, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (8, 6), (40 * number, 0, 0)).save(path, "PNG" if "png" in name.lower() else "JPEG")


def read(data="photos", **options):
    return FineTuning(data, **options).read_data()


def listed(examples):
    return [(Path(path).as_posix(), label) for path, label in zip(*texts_and_labels(examples), strict=True)]


def of(folder, names=TWO_CLASSES):
    return [(f"{folder}/{name}", name.partition("/")[0]) for name in names]


def test_a_folder_for_each_class_with_what_systems_and_cameras_leave_there():
    names = "cat/A.JPG", "cat/_DSC1.JPEG", "license/1.jpg", "license/2.jpg", "train/2019/b.PNG", "train/c.jpg"
    draw("photos", names)
    for stray in ".DS_Store", "cat/.DS_Store", "cat/._A.JPG", "cat/Thumbs.db", "README.md", "__MACOSX/cat/A.JPG":
        Path("photos", stray).parent.mkdir(parents=True, exist_ok=True)
        Path("photos", stray).write_text("no image")
    data = read()
    assert (listed(data.examples), data.validation) == (of("photos", names), None)
    assert data.summary()[0] == "Task: classification of images, 3 classes"


def test_a_photo_in_an_unknown_format_is_not_left_out_in_silence():
    draw("photos")
    Path("photos/dog/5.pgm").touch()
    with pytest.warns(wavelet.DataWarning, match=r"left out 1 of 5 files.*5\.pgm"):
        assert listed(read().examples) == of("photos")


@pytest.mark.parametrize(
    ("splits", "validation", "left_out"),
    [
        (("train", "val", "test"), "val", "test"),
        (("Training", "test"), "test", None),
        (("seg_train/seg_train", "seg_test/seg_test"), "seg_test/seg_test", None),
    ],
)
def test_folders_for_the_splits(splits, validation, left_out):
    for split in splits:
        draw(f"photos/{split}")
    data = read()
    assert listed(data.examples) == of(f"photos/{splits[0]}")
    assert listed(data.validation) == listed(read(validation="photos").validation) == of(f"photos/{validation}")
    assert (f"Folders left out: {left_out}" in data.summary()) == bool(left_out)


def test_a_test_folder_without_classes_is_no_class():
    draw("photos/train")
    draw("photos/test", ["1.jpg", "2.jpg"])
    data = read()
    assert (listed(data.examples), data.validation) == (of("photos/train"), None)
    assert "Folders left out: test" in data.summary()


def test_validation_data_that_is_named_replaces_that_of_the_folder():
    for folder in "photos/train", "photos/val", "other":
        draw(folder)
    assert listed(read(validation="other").validation) == of("other")


@pytest.mark.parametrize(
    ("table", "folder", "data"),
    [
        ("photos/metadata.csv", "photos", "photos"),
        ("photos/train.csv", "photos/train", "photos/train.csv"),
        ("photos/labels.csv", "photos/images", "photos/labels.csv"),
    ],
)
def test_a_table_of_file_names(table, folder, data):
    draw(folder)
    rows = (f"{number},{name.replace('/', chr(92))},{'xy'[number % 2]}\n" for number, name in enumerate(TWO_CLASSES))
    Path(table).write_text("id,File Name,label\n" + "".join(rows))
    assert listed(read(data).examples) == [(f"{folder}/{name}", "xy"[n % 2]) for n, name in enumerate(TWO_CLASSES)]


def test_file_names_that_are_asked_for_as_texts_stay_texts():
    Path("names.csv").write_text("name,label\na.jpg,x\nb.jpg,x\nc.jpg,y\nd.jpg,y\n")
    assert not read("names.csv", text_column="name").examples.are_images
    with pytest.raises(ValueError, match=r"it lists images, but line 2 names a\.jpg, which is not there"):
        read("names.csv")


def test_every_image_that_cannot_be_used_is_named(monkeypatch):
    draw("photos")
    noise = numpy.random.default_rng(0).integers(256, size=(64, 64, 3), dtype="uint8")
    Image.fromarray(noise).save("photos/cat/cut.jpg")
    os.truncate("photos/cat/cut.jpg", 1500)
    Path("photos/cat/page.png").write_text("<html>")
    Image.new("F", (4, 4)).save("photos/dog/depth.tif")
    Image.new("L", (100, 100)).save("photos/dog/large.png")
    monkeypatch.setattr(image_files, "MAX_PIXELS", 5000)
    causes = "cut.jpg: image file is truncated", "page.png: it is damaged", "depth.tif: its", "large.png: it has more"
    with pytest.raises(ValueError, match="(?s)4 of 8 images.*" + ".*".join(causes)):
        read()


@pytest.mark.parametrize(
    ("names", "options", "message"),
    [
        (["1.jpg", "2.jpg"], {}, "have no classes: put the images of each class into a folder"),
        (["cat/1.jpg", "cat/2.jpg"], {}, "needs at least two classes"),
        ([f"{year}/{name}" for year in (2019, 2020) for name in TWO_CLASSES], {}, "such as 2019 or those inside"),
        ([*TWO_CLASSES, *(f"val/{name}" for name in TWO_CLASSES)], {}, "val lies among the classes"),
        (TWO_CLASSES, {"lora": 4}, "--lora is for texts"),
        (TWO_CLASSES, {"task": "regression"}, "only classifies images"),
        (TWO_CLASSES, {"label_column": "kind"}, "has no columns"),
        ([*(f"train/{name}" for name in TWO_CLASSES), "val/cat/1.jpg", "val/cow/2.jpg"], {}, "'cow', which is not in"),
    ],
)
def test_refusals(names, options, message):
    draw("photos", names)
    with pytest.raises(ValueError, match=re.escape(message)):
        read(**options)


def test_the_fingerprint_follows_the_pixels_and_not_the_folder():
    draw("photos")
    before = read().fingerprint()
    Path("photos").rename("moved")
    assert read("moved").fingerprint() == before
    Image.new("RGB", (8, 6), "green").save("moved/cat/2.png")
    assert read("moved").fingerprint() != before


@pytest.mark.parametrize(
    ("mode", "stored", "seen"),
    [("L", 90, 90), ("1", 1, 255), ("RGBA", (0, 0, 0, 0), 255), ("LA", (0, 51), 204), ("I;16", 257 * 90, 90)],
)
def test_an_image_is_read_as_people_see_it(mode, stored, seen):
    draw("photos")
    Image.new(mode, (2, 2), stored).save("photos/cat/2.png")
    assert open_image("photos/cat/2.png").getpixel((0, 0)) == (seen,) * 3
    assert any("unlike in a pipeline" in line for line in read().summary()) == (mode not in ("L", "1"))


def test_a_photo_is_turned_as_its_camera_says():
    image, exif = Image.new("RGB", (4, 2)), Image.Exif()
    image.putpixel((0, 0), (255, 0, 0))
    exif[0x0112] = 6  # turn it clockwise
    image.save("turned.png", exif=exif)
    upright = open_image("turned.png")
    assert (upright.size, upright.getpixel((1, 0))) == ((2, 4), (255, 0, 0))


def test_a_stray_table_among_the_images_is_named():
    draw("photos")
    Path("photos/info.json").write_text('{"source": "my camera"}')
    with pytest.raises(ValueError, match=r"photos holds images, and is read through photos.info\.json\. In place of"):
        read()


@pytest.mark.parametrize("names", [("1.jpg", "2.jpg"), ("images/1.jpg", "images/2.jpg")])
def test_a_table_beside_images_without_classes_is_asked_for_their_names(names):
    draw("photos", names)
    Path("photos/labels.csv").write_text("id,size,weight\n1,3,4\n2,5,6\n")
    with pytest.raises(ValueError, match="needs a column with their file names") as raised:
        read()
    assert "as the classes" not in str(raised.value)


def test_a_table_that_lists_the_images_is_not_blamed_for_a_damaged_one():
    draw("photos")
    rows = "".join(f"{name},{name.partition('/')[0]}\n" for name in TWO_CLASSES)
    Path("photos/labels.csv").write_text(f"file,label\n{rows}")
    Path("photos/cat/1.jpg").write_text("no image")
    with pytest.raises(ValueError, match="1 of 4 images cannot be used") as raised:
        read()
    assert "is read through" not in str(raised.value)
