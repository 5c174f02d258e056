"""The layouts of public image datasets, read for a model that is known to take images."""

import json

import pytest

from tests.jobs.conftest import remedies_in, settings_of
from tests.jobs.image_data import LABELS, expected, hub_parquet, labels_by_path, read_for_images, table, write
from wavelet import DataWarning
from wavelet.jobs.data import decoding
from wavelet.jobs.data.image_files import open_image
from wavelet.jobs.model_inputs import takes_only_images

pytestmark = pytest.mark.usefixtures("in_empty_folder")
NAMES, IDS = "{n}.jpg,{label}", "{n},{label}"
FORM = {"d/sample_submission.csv": table("id,label", "9{n},0")}
OFFERS = {
    "another name for the label": (["d/images/{n}.jpg"], {"d/a.csv": table("image,species", NAMES)}),
    "ids": (["d/train/{n}.tif", "d/test/9{n}.tif"], {"d/labels.csv": table("id,label", IDS), **FORM}),
    "the same ids in both splits": (["d/train/{n}.jpg", "d/test/{n}.jpg"], {"d/a.csv": table("id,label", IDS)}),
    "codes": (["d/train/a{n}f.jpg"], {"d/labels.csv": table("id,breed", "a{n}f,{label}")}),
    "a map of labels": (["d/train_images/{n}.jpg"], {"d/train.csv": table("id,label", NAMES), "d/map.json": "{}"}),
    "the label in the path": (["d/imgs/{label}/{n}.jpg"], {"d/list.csv": table("img,label", NAMES)}),
    "no header": (["d/{n}.jpg"], {"d/a.csv": table("", NAMES)}),
    "masks": (["d/{n}.jpg", "d/{n}.png"], {"d/a.csv": table("photo,label,mask", NAMES + ",{n}.png")}),
    "an unlabelled test table": (
        ["d/train/{n}.jpg", "d/test/{n}.jpg"],
        {"d/Training_set.csv": table("filename,label", NAMES), "d/Testing_set.csv": table("filename", "{n}.jpg")},
    ),
    "a table in each split": (
        ["d/train/{n}.jpg", "d/test/{n}.jpg"],
        {f"d/{split}/metadata.csv": table("file_name,label", NAMES) for split in ("train", "test")},
    ),
    "one table for both splits": (
        ["d/train/{n}.jpg", "d/test/{n}.jpg"],
        {"d/metadata.csv": table("file_name,label", "train/" + NAMES, "test/" + NAMES)},
    ),
    "a column of splits": (
        ["d/train/{n}.jpg", "d/val/{n}.jpg"],
        {"d/a.csv": table("path,label,is_valid", f"train/{NAMES},False", f"val/{NAMES},True")},
    ),
    "lists for each class": (
        ["d/images/{label}/{n}.jpg"],
        {f"d/meta/{split}.json": '{"owl": ["owl/0"], "wren": ["wren/1"]}' for split in ("train", "test")},
    ),
    "notes beside photos": (["d/{label}/{n}.jpg"], {"d/{label}/{n}.jpg.json": '{"title": "0.jpg", "views": 1}'}),
    "a class only in val": (["d/train/{label}/{n}.jpg", "d/val/{label}/{n}.jpg", "d/val/fox/{n}.jpg"], {}),
    "images to predict": (["d/train/{label}/{n}.jpg", "d/predict/{n}.jpg"], {}),
}


def follow_offers(data):
    with pytest.raises(ValueError, match="`--") as refusal:
        read_for_images(data)
    return [read_for_images(offer if "--data" in offer else f"{data} {offer}") for offer in remedies_in(refusal)]


@pytest.mark.filterwarnings("ignore::wavelet.DataWarning")
@pytest.mark.parametrize(("images", "files"), OFFERS.values(), ids=OFFERS)
def test_each_offer_is_accepted_and_the_first_gives_the_training_images(images, files):
    write(images, files)
    assert labels_by_path(follow_offers("--data d")[0].examples) == expected(images[0])


@pytest.mark.parametrize(
    ("contents", "flags"),
    [
        (table("", "{n}.jpg {label}"), "--data d/a.txt"),
        (table("id,breed", IDS), "--data d/a.csv --label-column breed"),
        (table("id,label", IDS), "--data d/a.csv --image {id}.png"),
        (table("id,label", IDS), "--data d/a.csv --image {name}.jpg"),
    ],
)
def test_offers_for_a_named_table(contents, flags):
    write(["d/photos/{n}.jpg"], {flags.split()[1]: contents})
    assert [labels_by_path(data.examples) for data in follow_offers(flags)] == [expected("d/photos/{n}.jpg")]


@pytest.mark.filterwarnings("ignore:.*left out")
@pytest.mark.parametrize(
    ("images", "files", "data"),
    [
        (["d/{label}/{n}.jpg"], {"d/{label}/{n}.MOV": "", "d/{label}/{n}.xmp": ""}, "d"),
        (["d/Images/{label}/{n}.jpg"], {"d/Annotation/{label}/{n}": ""}, "d"),
        (["{label}/{n}.jpg", "{label}/{n}.png"], {}, "*/*.jpg"),
        (["d/train/{label}/{n}.jpg", "d/test/{n}.jpg"], FORM, "d"),
        (["d/train/{label}/images/{n}.jpg", "d/val/images/{n}.jpg"], {}, "d"),
        (["d/{n}.jpg"], {"d/metadata.csv": table("file_name,label,text", NAMES + ",A bird in tree {n}.")}, "d"),
    ],
)
def test_layouts_that_need_no_option(images, files, data):
    write(images, files)
    assert labels_by_path(read_for_images(f"--data {data}").examples) == expected(images[0])


@pytest.mark.parametrize(
    "folders", ["train valid test", "cars_train/cars_train cars_test", "train test1", "annotations/trimaps images"]
)
def test_splits_never_become_classes(folders):
    write([f"d/{folder}/{{n}}.jpg" for folder in folders.split()], FORM)
    with pytest.raises(ValueError, match="seem to be splits or parts"):
        read_for_images("--data d")


@pytest.mark.filterwarnings("error::wavelet.DataWarning")
def test_classes_may_resemble_splits():
    classes = ["bullet_train", "owl", "test_tube", "wren"]
    rows = (f"d/{name}/{{n}}.jpg,{number}" for number, name in enumerate(classes))
    write([f"d/{name}/{{n}}.jpg" for name in classes], {"a.csv": table("file,label", *rows)})
    assert read_for_images("--data d").examples.classes == classes
    assert len(read_for_images("--data a.csv").examples.texts) == 24


@pytest.mark.parametrize(
    ("images", "files", "message"),
    [
        (["d/{label}/{n}.jpg", "d/test/{n}.jpg"], {}, "test is trained on"),
        (["d/{label}/{n}.jpg", "d/fish/cod/{n}.jpg"], {}, "fish has its images in inner folders"),
        (["d/0.jpg"], {"d/boxes.csv": table("file,label", "0.jpg,{label}")}, "both 'owl' and 'wren'"),
    ],
)
def test_warnings(images, files, message):
    write(images, files)
    with pytest.warns(DataWarning, match=message):
        read_for_images("--data d")


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [("d/a/1.HEIC", "d", r"(?i)\.heic"), ("d/a/1.pgm", "d", r"only files with \.pgm"), ("d.zip", "d.zip", "unpack")],
)
def test_an_unknown_format_is_named(name, data, message):
    write(files={name: "?"})
    with pytest.raises(ValueError, match=message):
        read_for_images(f"--data {data}")


def test_a_condition_that_matches_in_neither_split_is_refused():
    write(["d/train/{label}/{n}.jpg", "d/val/{label}/{n}.jpg"])
    with pytest.raises(ValueError, match="matches no row"):
        read_for_images("--data d --drop-rows label=fox")


def test_images_in_parquet_do_not_count_towards_the_size_limit(monkeypatch):
    write(files={f"d/{split}-00000.parquet": hub_parquet() for split in ("train", "test")})
    with pytest.raises(ValueError, match="holds images") as refusal:
        settings_of("--data d/train-00000.parquet").read_data()
    assert settings_of(f"--data d/train-00000.parquet {remedies_in(refusal)[0]}").read_data().examples.are_images
    monkeypatch.setattr(decoding, "MAX_DATA_BYTES", 200)
    data, _ = follow_offers("--data d")
    assert data.examples.labels == data.validation.labels == LABELS
    assert [open_image(image).getpixel((0, 0))[0] for image in data.examples.images[::-1]] == [50, 40, 30, 20, 10, 0]


@pytest.mark.parametrize(
    ("keys", "answer"),
    [("num_channels", True), ("pretrained_cfg", True), ("vocab_size", False), ("image_size vocab_size", False)],
)
def test_what_a_model_takes(keys, answer):
    write(files={"model/config.json": json.dumps(dict.fromkeys(keys.split(), 3))})
    assert takes_only_images("model") == answer
