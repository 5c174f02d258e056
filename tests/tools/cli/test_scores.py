"""The figures of `wavelet train` and `wavelet evaluate`, against transformers and scikit-learn."""

import csv
import itertools
import json
import math
import statistics
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import transformers as hf
from sklearn.dummy import DummyClassifier
from sklearn.metrics import accuracy_score, f1_score, log_loss, mean_squared_error

from wavelet.jobs import FineTuning, load
from wavelet.jobs.reading_record import ReadingRecord
from wavelet.jobs.settings import NEW_RUN_RULES, DataRules
from wavelet.tools.cli.app import run

from .test_recipe import WORDS, folder, train  # noqa: F401

TEXTS = [" ".join(words) for words in itertools.product(["oak", "elm", "ash", "old"], repeat=3)]
NO_BETTER = "no better than that of always guessing"


def write(name, header, rows):
    with Path(name).open("w", newline="") as file:
        csv.writer(file).writerows([header.split(","), *rows])


def evaluate(arguments):
    assert run(f"evaluate {arguments} --json scores.json --force".split()) == 0
    return json.loads(Path("scores.json").read_text())


def save_classifier(name, classes):
    """The model's weights are large, so that its classes differ."""
    torch.manual_seed(0)
    config = hf.AutoConfig.from_pretrained("encoder", id2label=dict(enumerate(classes)), initializer_range=0.5)
    model = hf.BertForSequenceClassification(config).eval()
    tokenizer = hf.AutoTokenizer.from_pretrained("encoder")
    model.save_pretrained(name)
    tokenizer.save_pretrained(name)
    return model(**tokenizer(TEXTS, return_tensors="pt")).logits.detach()


def mean_over_tokens(source, texts):
    model, tokenizer = hf.AutoModelForCausalLM.from_pretrained(source), hf.AutoTokenizer.from_pretrained(source)
    losses = []
    for text in texts:
        tokens = torch.tensor(tokenizer(text + tokenizer.eos_token)["input_ids"])
        logits = model(tokens[None]).logits[0, :-1]
        losses += torch.nn.functional.cross_entropy(logits, tokens[1:], reduction="none").tolist()
    return statistics.fmean(losses)


def test_a_language_models_loss_is_the_mean_over_tokens_at_any_batch_size():
    texts = ["oak", "elm", "ash", *(f"{'old ' * 20}{tree}" for tree in ("oak", "elm"))]
    write("b.csv", "text", zip(texts))
    result = train("decoder --data b.csv --validation b.csv --task lm --batch-size 3 --epochs 4 --lr 0.02 --output out")
    wanted = pytest.approx(mean_over_tokens("out", texts), rel=1e-5)

    assert result["validation_loss"] == wanted
    for batch_size in 1, 2, 5:
        scores = evaluate(f"out --data b.csv --batch-size {batch_size}")
        assert scores["loss"] == wanted
    assert scores["constant_guess"]["loss"] == pytest.approx(math.log(len(WORDS)))
    settings = FineTuning("b.csv", validation="b.csv", task="lm")
    assert load("out", fine_tuning=settings, batch_size=3).evaluate().loss == wanted


def test_two_classes_of_one_name_are_told_apart_by_their_numbers():
    names, labels = ["seal", "otter", "seal"], [number % 3 for number in range(len(TEXTS))]
    logits = save_classifier("twins", names)
    write("b.csv", "text,label", zip(TEXTS, labels, strict=True))
    scores = evaluate("twins --data b.csv")

    assert scores["loss"] == pytest.approx(log_loss(labels, logits.double().softmax(-1)), rel=1e-5)
    assert scores["accuracy"] == accuracy_score(labels, logits.argmax(-1))
    assert scores["macro_f1"] == pytest.approx(f1_score(labels, logits.argmax(-1), average="macro"))
    assert sorted(score["label"] for score in scores["classes"]) == ["otter", "seal #0", "seal #2"]
    assert run(["predict", "twins", "--data", "b.csv", "--output", "rows.jsonl"]) == 0
    rows = map(json.loads, Path("rows.jsonl").read_text().splitlines())
    assert [row["label"] for row in rows] == [names[index] for index in logits.argmax(-1)]


@pytest.mark.parametrize("is_right", [True, False])
def test_a_classifier_stands_beside_the_most_frequent_class(is_right, capsys):
    classes = ["a", "b", "c"]
    predicted = save_classifier("three", classes).argmax(-1).tolist()
    assert len(set(predicted)) > 1
    labels = [classes[(index + (not is_right)) % 3] for index in predicted]
    write("b.csv", "text,label", zip(TEXTS, labels, strict=True))
    constant = evaluate("three --data b.csv")["constant_guess"]

    dummy = DummyClassifier(strategy="prior").fit(TEXTS, labels)
    assert constant == {
        "guess": f"the most frequent class, '{dummy.predict(TEXTS)[0]}'",
        "loss": pytest.approx(log_loss(labels, dummy.predict_proba(TEXTS))),
        "accuracy": dummy.score(TEXTS, labels),
        "macro_f1": pytest.approx(f1_score(labels, dummy.predict(TEXTS), average="macro")),
    }
    printed = capsys.readouterr()
    assert "constant guess" in printed.out
    assert (NO_BETTER in printed.err) != is_right
    assert "--epochs" not in printed.err


def test_labels_of_one_class_give_no_warning(capsys):
    save_classifier("three", ["a", "b", "c"])
    write("b.csv", "text,label", zip(TEXTS, itertools.repeat("a")))
    assert evaluate("three --data b.csv")["constant_guess"]["accuracy"] == 1
    assert NO_BETTER not in capsys.readouterr().err


def write_scores(offset, unit):
    targets = [offset + unit * text.count("oak") for text in TEXTS]
    write("b.csv", "text,score", zip(TEXTS, targets, strict=True))
    return targets


def error_of_pipeline(source, targets):
    pipeline = hf.pipeline("text-classification", model=source)
    pipeline.tokenizer.model_input_names = ["input_ids", "attention_mask"]  # GPT-2's own tokenizer gives no types
    return mean_squared_error(targets, [answer["score"] for answer in pipeline(TEXTS)])


LEARNING = "--data b.csv --validation b.csv --plain --batch-size 16 --validate end"


def test_a_regression_learns_alike_at_any_scale(capsys):
    relative_losses = []
    for offset, unit in (0, 1), (300_000, 50_000), (0, 1e-7), (-2000, 3):
        targets = write_scores(offset, unit)
        result = train(f"encoder {LEARNING} --epochs 15 --lr 0.01 --output out")
        variance = statistics.pvariance(targets)

        assert result["validation_constant_guess"]["loss"] == pytest.approx(variance, rel=1e-5, abs=0)
        assert result["validation_loss"] == pytest.approx(error_of_pipeline("out", targets), rel=1e-2, abs=0)
        assert result["validation_loss"] == pytest.approx(evaluate("out --data b.csv")["loss"], rel=1e-2, abs=0)
        assert result["validation_loss"] < variance / 2
        relative_losses.append([loss / variance for loss in result["losses"][:10]])
    assert relative_losses[1:] == [pytest.approx(relative_losses[0], rel=1e-2)] * 3
    assert NO_BETTER not in capsys.readouterr().err


@pytest.mark.parametrize("model", ["encoder", "decoder"])
@pytest.mark.parametrize("options", ["--keep-best", "--lora 2", "--lora 2 --adapter-only"])
def test_a_saved_regression_has_the_users_units(model, options, capsys):
    targets = write_scores(500, 100)
    result = train(f"{model} --data b.csv --validation b.csv --epochs 2 --batch-size 16 {options} --output out")
    loading_lines = capsys.readouterr().out.partition("To load the result in Python:")[2]
    assert result["validation_loss"] < 200**2  # which a head that starts at 0 is far from
    assert evaluate("out --data b.csv")["loss"] == pytest.approx(result["validation_loss"], rel=1e-4)
    if "--adapter-only" not in options:
        assert error_of_pipeline("out", targets) == pytest.approx(result["validation_loss"], rel=1e-4)

    if model == "decoder":  # GPT-2's own tokenizer gives no types
        inputs = ["input_ids", "attention_mask"]
        hf.AutoTokenizer.from_pretrained("out", model_input_names=inputs).save_pretrained("out")
    printed = []
    exec(loading_lines.replace("A text", TEXTS[0]), {"print": printed.extend})
    assert run(["predict", "out", "--data", "b.csv", "--output", "rows.jsonl"]) == 0
    predicted = json.loads(Path("rows.jsonl").read_text().splitlines()[0])
    assert [row["score"] for row in printed] == [pytest.approx(predicted["score"], rel=1e-4)]


@pytest.mark.parametrize(("offset", "unit"), [(1e8, 1), (0, 1e20)])
def test_evaluate_neither_rounds_nor_overflows_the_error_of_a_regression(offset, unit):
    targets = write_scores(offset, unit)
    train(f"encoder {LEARNING} --steps 2 --output out")
    scores = evaluate("out --data b.csv")
    assert scores["loss"] == pytest.approx(error_of_pipeline("out", targets), rel=1e-3)
    assert scores["constant_guess"]["loss"] == pytest.approx(statistics.pvariance(targets))


@pytest.mark.parametrize(
    ("model", "offset", "cause"),
    [("encoder", 2000, None), ("encoder", 1e8, "float32"), ("decoder", 2, None), ("decoder", 2000, "no bias")],
)
def test_a_mean_that_the_model_cannot_hold_gets_a_warning(model, offset, cause, capsys):
    write_scores(offset, 1)
    train(f"{model} {LEARNING} --steps 1")
    printed = capsys.readouterr().err
    assert ("Subtract the mean" in printed) == (cause is not None)
    assert cause is None or cause in printed


def save_perceiver():
    heads = {"num_self_attends_per_block": 1, "num_self_attention_heads": 2, "num_cross_attention_heads": 2}
    config = hf.PerceiverConfig(num_latents=4, d_latents=32, d_model=32, max_position_embeddings=64, **heads)
    hf.PerceiverForSequenceClassification(config).save_pretrained("perceiver")
    hf.PerceiverTokenizer().save_pretrained("perceiver")


def read_with_rules(patch, rules):
    """Prepare the examples as an earlier release did."""
    read = FineTuning.read_data
    patch.setattr(FineTuning, "read_data", lambda *args: replace(read(*args), rules=rules))


def test_a_run_that_began_without_scaling_its_inner_head_resumes_without(monkeypatch):
    save_perceiver()
    write_scores(300_000, 50_000)
    arguments = "perceiver --data b.csv --validation b.csv --save run"
    with monkeypatch.context() as patch:
        read_with_rules(patch, NEW_RUN_RULES._replace(scales_inner_heads=False))
        train(f"{arguments} --steps 1")
    resumed = train(f"{arguments} --steps 2 --resume auto")
    assert resumed["validation_loss"] > 250_000**2  # The head still starts near 0, and not at the targets' mean.


@pytest.mark.parametrize("options", ["", "--lora 1 --lora-target all-linear"])
def test_a_head_inside_the_backbone_is_scaled_too(options):
    save_perceiver()
    targets = write_scores(300_000, 50_000)
    result = train(f"perceiver {LEARNING} --epochs 2 {options} --output out")
    assert result["validation_loss"] < 2 * statistics.pvariance(targets)
    assert evaluate("out --data b.csv")["loss"] == pytest.approx(result["validation_loss"], rel=1e-3)


def test_a_target_beyond_float32_is_named_with_its_line(capsys):
    write("b.csv", "text,score", [("oak", 1.5), ("elm", "1e39"), ("ash", 2.5)])
    assert run(["train", "encoder", "--data", "b.csv", "--task", "regression"]) == 2
    assert "line 3 has the score 1e39" in capsys.readouterr().err


def test_a_trained_regression_goes_on_in_its_own_units_or_in_others():
    write_scores(500, 100)
    first = train(f"encoder {LEARNING} --epochs 15 --lr 0.01 --output out")
    again = train("out --data b.csv --validation b.csv --plain --steps 1")
    assert again["validations"][0]["loss"] == pytest.approx(first["validation_loss"], rel=1e-3)

    targets = write_scores(0, 0.01)
    in_other_units = train("out --data b.csv --validation b.csv --plain --steps 1")
    assert in_other_units["validations"][0]["loss"] < statistics.pvariance(targets)


def test_a_resumed_regression_has_the_losses_of_the_whole_run():
    write_scores(500, 100)
    arguments = "encoder --data b.csv --batch-size 8 --waves 1"
    whole = train(f"{arguments} --steps 4")
    train(f"{arguments} --steps 2 --save run")
    assert run(f"train {arguments} --steps 4 --save run --resume auto --json rest.json".split()) == 0
    rest = json.loads(Path("rest.json").read_text())
    assert (rest["losses"], rest["validation_loss"]) == (whole["losses"][2:], whole["validation_loss"])


def test_a_regression_that_does_no_better_than_the_mean_gets_a_warning(capsys):
    write_scores(500, 100)
    write("c.csv", "text,score", ((f"old {text}", 900 - 100 * text.count("oak")) for text in TEXTS))
    train("encoder --data b.csv --validation c.csv --plain --steps 1 --output out")
    printed = capsys.readouterr()
    assert "loss of a constant guess" in printed.out
    assert f"{NO_BETTER} the mean, 825" in printed.err
    assert "in the training data too" not in printed.err
    evaluate("out --data c.csv")
    assert f"{NO_BETTER} the mean, 825" in capsys.readouterr().err


def test_validation_data_that_is_trained_on_gets_a_warning(capsys):
    train("encoder --data a.csv --validation a.csv --plain --steps 1")
    assert "in the training data too" in capsys.readouterr().err


@pytest.mark.parametrize("is_of_release", [False, True])
@pytest.mark.parametrize(("in_training", "in_evaluation"), [(64, 16), (16, 64)])
def test_the_maximum_length_does_not_move_the_held_out_part(is_of_release, in_training, in_evaluation, monkeypatch):
    rows = [(text, text.split()[0]) for text in TEXTS]
    rows[0] = "old " * 30, "oak"
    write("b.csv", "prompt,completion", rows)
    if is_of_release:
        with monkeypatch.context() as patch:
            read_with_rules(patch, DataRules())  # those of 0.7.0
            job = load("decoder", fine_tuning=FineTuning("b.csv", max_length=in_training))
        job.save_pretrained(Path("out"))
        wanted = job.evaluate().loss
    else:
        wanted = train(f"decoder --data b.csv --max-length {in_training} --plain --steps 1 --output out")
        wanted = wanted["validation_loss"]

    assert ReadingRecord.load("out").groups_copies != is_of_release
    scores = evaluate(f"out --data b.csv --max-length {in_evaluation}")
    assert (scores["examples"], scores["loss"]) == (6, pytest.approx(wanted, rel=1e-6))
