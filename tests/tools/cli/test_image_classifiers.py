"""`wavelet train` on a folder of scikit-learn's digits, checked against the plain loop and transformers' pipeline."""

import csv
import json
import shutil
import weakref
from pathlib import Path

import pytest
import torch
import transformers as hf
from PIL import Image
from safetensors.torch import load_file
from sklearn.datasets import load_digits
from sklearn.metrics import accuracy_score, f1_score, precision_recall_fscore_support

from wavelet._utils.text.tables import significant
from wavelet.jobs import FineTuning, inference, load
from wavelet.jobs.data.image_files import ImageDecoding, open_image
from wavelet.jobs.reading_record import ReadingRecord
from wavelet.tools.cli.app import run

NAMES = "zero", "one", "two"


@pytest.fixture(autouse=True)
def _digits_and_a_model(tmp_path, monkeypatch, large_models):
    monkeypatch.chdir(tmp_path)
    digits = load_digits(n_class=len(NAMES))
    for number, (pixels, label) in enumerate(zip(digits.images[:90], digits.target, strict=False)):
        path = Path("digits", "train" if number < 64 else "val", NAMES[label], f"{number}.png")
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray((pixels * 15).astype("uint8")).save(path)
    torch.manual_seed(0)
    config = hf.ResNetConfig(embedding_size=32, hidden_sizes=[32], depths=[1], layer_type="basic", num_labels=7)
    hf.ResNetForImageClassification(config).save_pretrained("resnet")
    processor = {"image_processor_type": "ConvNextImageProcessor", "size": {"shortest_edge": 32}, "crop_pct": 1.0}
    Path("resnet/preprocessor_config.json").write_text(json.dumps(processor))


def train(options):
    assert run(f"train resnet --data digits --json run.json --force {options}".split()) == 0
    return json.loads(Path("run.json").read_text())


def test_the_pipeline_has_the_printed_results_and_the_names_of_the_classes(capsys):
    result = train("--epochs 6 --lr 0.01 --output runs/first/model --report page.html --brief-report")
    assert "faster kernels" in result["schedule"]
    assert 'pipeline("image-classification", model="runs/first/model")' in capsys.readouterr().out
    files = sorted(Path("digits/val").glob("*/*"))
    answers = hf.pipeline("image-classification", model="runs/first/model")(list(map(str, files)))
    labels, predicted = [file.parent.name for file in files], [ranked[0]["label"] for ranked in answers]
    assert result["validation_accuracy"] == pytest.approx(accuracy_score(labels, predicted))
    assert result["validation_macro_f1"] == pytest.approx(f1_score(labels, predicted, average="macro"))
    assert result["validation_accuracy"] > 0.8

    page = Path("page.html").read_text("utf-8")
    assert all(part in page for part in ("validation accuracy", "<p>one, two, zero</p>", 'id="losses"'))
    assert not any(part in page for part in ('id="frontier"', 'id="usage"'))


def test_the_report_of_one_wave_has_no_table_of_waits():
    train("--steps 3 --waves 1 --report page.html --brief-report")
    assert "Where forwards wait" not in Path("page.html").read_text("utf-8")


def test_the_losses_are_the_plain_loops_and_a_resumed_run_has_the_same_weights():
    whole = train("--steps 6 --output whole")
    assert whole["losses"] == pytest.approx(train("--steps 6 --plain")["losses"], rel=1e-3)
    train("--steps 3 --save run")
    train("--steps 6 --save run --resume auto --output resumed")
    weights = (load_file(f"{folder}/model.safetensors") for folder in ("resumed", "whole"))
    torch.testing.assert_close(*weights, rtol=0, atol=0)


def test_only_the_images_of_a_batch_are_read(monkeypatch):
    opened = []
    monkeypatch.setattr("wavelet.jobs.pixels.open_image", lambda path, _: opened.append(path) or open_image(path))
    job = load("resnet", batch_size=4, fine_tuning=FineTuning("digits"))
    assert next(iter(job.loader))["pixel_values"].shape == (4, 3, 32, 32)
    assert len(opened) == 4


def test_a_model_for_the_other_kind_of_data_is_refused(capsys):
    hf.BertConfig().save_pretrained("bert")
    Path("texts.csv").write_text("text,label\nIt broke.,bad\nIt is late.,bad\nIt works.,good\nIt is fine.,good\n")
    for arguments, message in (
        ("bert --data digits", "does not classify images"),
        ("resnet --data texts.csv", "a folder"),
    ):
        assert run(f"train {arguments} --dry-run".split()) == 2
        assert message in capsys.readouterr().err


def test_a_processor_that_leaves_the_sizes_is_refused(capsys):
    processor = {"image_processor_type": "ConvNextImageProcessor", "do_resize": False}
    Path("resnet/preprocessor_config.json").write_text(json.dumps(processor))
    assert run(["train", "resnet", "--data", "digits"]) == 2
    assert "leaves images in different sizes" in capsys.readouterr().err


def test_the_scale_of_deep_images_is_saved_with_the_model():
    for path in Path("digits").glob("*/one/*"):
        Image.new("I;16", (8, 8), 4000).save(path)
    train("--steps 1 --output new")
    assert ReadingRecord.load("new").decoding == ImageDecoding(0, 4095, 512)


def evaluated(arguments):
    assert run(f"evaluate {arguments} --json scores.json --force".split()) == 0
    return json.loads(Path("scores.json").read_text())


def save_vit():
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}
    hf.ViTForImageClassification(hf.ViTConfig(**sizes, image_size=32, patch_size=8)).save_pretrained("vit")
    processor = {"image_processor_type": "ViTImageProcessor", "size": {"height": 32, "width": 32}}
    Path("vit/preprocessor_config.json").write_text(json.dumps(processor))


@pytest.mark.parametrize("model", ["resnet", "vit"])
def test_evaluate_and_predict_agree_with_train_and_the_pipeline_at_another_size(model, capsys):
    save_vit()
    assert run(f"train {model} --data digits --image-size 16 --plain --output out --json run.json".split()) == 0
    assert "16 × 16 pixels" in capsys.readouterr().out
    scores = evaluated("out --data digits")
    assert scores["loss"] == pytest.approx(json.loads(Path("run.json").read_text())["validation_loss"], rel=1e-5)

    assert run(["predict", "out", "--data", "digits/val", "--batch-size", "4", "--output", "labels.csv"]) == 0
    rows = list(csv.DictReader(Path("labels.csv").read_text().splitlines()))
    files = sorted(Path("digits/val").glob("*/*"))
    answers = [ranked[0] for ranked in hf.pipeline("image-classification", model="out")(list(map(str, files)))]
    assert [Path(row["input"]) for row in rows] == files
    assert [row["label"] for row in rows] == [answer["label"] for answer in answers]
    assert [float(row["score"]) for row in rows] == pytest.approx([answer["score"] for answer in answers], abs=1e-5)

    names = [entry["label"] for entry in scores["classes"]]
    labels, predicted = [file.parent.name for file in files], [row["label"] for row in rows]
    wanted = precision_recall_fscore_support(labels, predicted, labels=names, zero_division=0)
    for key, values in zip(("precision", "recall", "f1", "examples"), wanted, strict=True):
        assert [entry[key] for entry in scores["classes"]] == pytest.approx(values)


def test_a_timm_model_is_saved_with_its_new_size_and_classes_and_is_known_without_a_record():
    timm = pytest.importorskip("timm")
    settings = timm.get_pretrained_cfg("resnet10t").to_dict()
    config = hf.TimmWrapperConfig(architecture="resnet10t", pretrained_cfg=settings)
    hf.TimmWrapperForImageClassification(config).save_pretrained("timm")
    arguments = "timm --data digits --image-size 48 --steps 1 --plain --output out --json run.json"
    assert run(f"train {arguments}".split()) == 0
    assert hf.AutoImageProcessor.from_pretrained("out")(Image.new("RGB", (8, 8))).pixel_values.shape == (1, 3, 48, 48)

    Path("out/wavelet_data.json").unlink()
    saved = Path("out/config.json")
    saved.write_text(json.dumps(json.loads(saved.read_text()) | {"architectures": None}))  # as timm publishes a model
    of_training = json.loads(Path("run.json").read_text())["validation_loss"]
    assert evaluated("out --data digits")["loss"] == pytest.approx(of_training, rel=1e-5)


def test_predict_holds_the_pixels_of_one_batch(monkeypatch):
    references, counts, pixels_of = [], [], inference.pixels_of

    def counting(processor, image):
        pixels = pixels_of(processor, image)
        references.append((weakref.ref(image), weakref.ref(pixels)))
        counts.append(sum(any(reference() is not None for reference in pair) for pair in references))
        return pixels

    monkeypatch.setattr(inference, "pixels_of", counting)
    assert run(["predict", "resnet", "--data", "digits", "--batch-size", "4"]) == 0
    assert (len(counts), max(counts)) == (90, 4)


def test_a_vit_at_another_size_computes_what_transformers_interpolates():
    save_vit()
    job, pixels = load("vit", fine_tuning=FineTuning("digits", image_size=48)), torch.randn(2, 3, 48, 48)
    wanted = hf.ViTForImageClassification.from_pretrained("vit").vit(pixels, interpolate_pos_encoding=True)
    torch.testing.assert_close(job.model.vit(pixels).last_hidden_state, wanted.last_hidden_state)


@pytest.mark.parametrize(("pixels", "num_steps"), [(8, 1), (32, 2)])
def test_a_last_batch_of_one_image_is_left_out_only_if_batch_norm_would_fail(pixels, num_steps):
    config = hf.ResNetConfig(embedding_size=8, hidden_sizes=[8, 8], depths=[1, 1], layer_type="basic")
    hf.ResNetForImageClassification(config).save_pretrained("resnet")
    size = len(list(Path("digits/train").glob("*/*"))) - 1
    assert train(f"--plain --image-size {pixels} --batch-size {size}")["steps"] == num_steps


def test_evaluate_warns_if_the_training_images_have_changed(capsys):
    train("--plain --steps 1 --output out")
    min(Path("digits/train").glob("*/*")).unlink()
    evaluated("out --data digits/train")
    assert "the scores may be too good" in capsys.readouterr().err


def first_changes(model, arguments=""):
    """Adam's first step moves each weight by its learning rate."""
    before = load(model, fine_tuning=FineTuning("digits")).model.named_parameters()
    command = f"train {model} --data digits --plain --steps 1 --weight-decay 0 --output {model}-next --force"
    assert run(f"{command} {arguments}".split()) == 0
    after = hf.AutoModelForImageClassification.from_pretrained(f"{model}-next").state_dict()
    changes = {name: (after[name] - weight).abs().max().item() for name, weight in before}
    return [max(changes[name] for name in changes if ("classifier" in name) == is_head) for is_head in (False, True)]


@pytest.mark.parametrize(("model", "rate"), [("resnet", 1e-4), ("vit", 1e-4), ("dino", 2e-6), ("deit", 1e-5)])
def test_only_a_new_head_has_its_own_rate_and_an_explicit_rate_is_for_all_weights(model, rate):
    save_vit()
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 32, "patch_size": 8}
    hf.Dinov2Model(hf.Dinov2Config(**sizes)).save_pretrained("dino")
    hf.DeiTModel(hf.DeiTConfig(**sizes)).save_pretrained("deit")
    for folder in ("dino", "deit"):
        shutil.copy("vit/preprocessor_config.json", folder)
    assert first_changes(model) == pytest.approx([rate, 1e-2], rel=0.05)
    assert first_changes(f"{model}-next") == pytest.approx([rate, rate], rel=0.05)
    assert first_changes(model, "--lr 0.5") == pytest.approx([0.5, 0.5], rel=0.02)


def test_a_loaded_job_takes_the_optimizer_state_that_a_program_for_0_6_has_saved():
    job = load("resnet", fine_tuning=FineTuning("digits"))
    job.optimizer.load_state_dict(torch.optim.AdamW(job.model.parameters(), 0.3).state_dict())
    assert [group["lr"] for group in job.optimizer.param_groups] == [0.3]


@pytest.mark.parametrize(
    ("first", "then", "message"),
    [
        ("", "", "for the new head), as in the checkpoint"),
        ("", "--lr 0.1", "for the new head) to 0.1."),
        ("--lr 0.1", "", "stays 0.1, as in the checkpoint"),
    ],
)
def test_a_resumed_run_keeps_its_rates_unless_it_is_given_one(first, then, message, capsys):
    train(f"--waves 1 --steps 1 --lr-warmup 2 --save run --resume auto {first}")
    train(f"--waves 1 --steps 2 --lr-warmup 2 --save run --resume auto {then}")
    assert message in capsys.readouterr().out


def test_a_model_that_predicts_one_class_gets_a_warning_and_no_advice_for_more_epochs(capsys):
    for path in Path("digits/val").glob("*/*"):
        Image.new("L", (8, 8)).save(path)
    train("--plain --batch-size 4")
    printed = capsys.readouterr()
    assert "takes every example for" in printed.err
    assert "The worst classes" in printed.out
    assert "more to learn" not in printed.out


def test_keep_best_saves_an_epoch_from_before_a_resume(capsys):
    first = train("--waves 1 --epochs 5 --lr 0.01 --keep-best --save run --output first")
    capsys.readouterr()
    ruined = train("--waves 1 --epochs 6 --lr 1000 --keep-best --save run --resume auto --output out")
    assert ruined["validations"][-1]["accuracy"] < ruined["validation_accuracy"] == first["validation_accuracy"]
    assert f"Validation at the end: loss {significant(ruined['validations'][-1]['loss'])}" in capsys.readouterr().out
    assert ruined["best_step"] == first.get("best_step", 20)
    torch.testing.assert_close(*(load_file(f"{name}/model.safetensors") for name in ("out", "first")), rtol=0, atol=0)
