"""`wavelet evaluate` and `wavelet predict` for texts, against `wavelet train` and transformers' pipeline."""

import csv
import io
import json
from pathlib import Path

import pytest
import transformers as hf

from wavelet.jobs import inference
from wavelet.tools.cli.app import run

from .conftest import tokenizer_of
from .test_recipe import ROWS, WORDS, folder, train  # noqa: F401

CLASSIFY = "--text {title}{body} --label {tree}"
TASKS = {
    "classes": f"encoder {CLASSIFY}",
    "pairs": "encoder --text {body} --pair {title} --label {tree}",
    "decoder": f"decoder {CLASSIFY}",
    "adapter": f"encoder {CLASSIFY} --lora 2 --adapter-only",
    "scores": "encoder --text {body} --label {age} --task regression",
    "language": "decoder --text {body} --task lm",
    "answers": "decoder --prompt {body} --answer {tree} --lora 2 --adapter-only",
}


def trained(task):
    rows = ({"title": "old", "body": f" {text}", "tree": tree, "age": len(text) / 7} for text, tree in ROWS * 10)
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return train(f"{TASKS[task]} --data rows.jsonl --plain --steps 9 --batch-size 3 --lr 0.02 --output out")


@pytest.mark.parametrize("task", TASKS)
def test_evaluate_repeats_the_figures_of_train(task):
    result = trained(task)
    assert run(["evaluate", "out", "--data", "rows.jsonl", "--json", "scores.json"]) == 0
    scores = json.loads(Path("scores.json").read_text())
    assert scores["examples"] == 10  # all copies of one row
    for name in ("loss", "accuracy", "macro_f1"):
        assert scores[name] == pytest.approx(result[f"validation_{name}"], abs=1e-5)


@pytest.mark.parametrize("task", ["classes", "pairs", "decoder", "scores"])
def test_predict_gives_the_pipelines_results_on_the_fast_path(task, large_models, monkeypatch):
    trained(task)
    evaluators, make = [], inference.Evaluator
    monkeypatch.setattr(inference, "Evaluator", lambda *given: evaluators.append(make(*given)) or evaluators[0])
    bodies = [f" {'old ' * 9 * (number % 4 == 0)}{text}" for number, (text, _) in enumerate(ROWS * 2)]
    Path("new.jsonl").write_text("\n".join(json.dumps({"title": "old", "body": body}) for body in bodies))
    assert run(["predict", "out", "--data", "new.jsonl", "--batch-size", "6", "--output", "labels.jsonl"]) == 0
    assert evaluators[0].schedule.computed < 1
    rows = list(map(json.loads, Path("labels.jsonl").read_text().splitlines()))
    assert all(row["text"].endswith(body.strip()) for row, body in zip(rows, bodies, strict=True))
    inputs = [{"text": row["text"], "text_pair": "old"} if task == "pairs" else row["text"] for row in rows]
    pipeline = hf.pipeline("text-classification", model="out")
    if task == "decoder":  # GPT-2's own tokenizer gives no token types
        pipeline.tokenizer.model_input_names = ["input_ids", "attention_mask"]
    answers = pipeline(inputs)
    assert [row.get("label", "score") for row in rows] == [answer["label"] for answer in answers]
    assert [row["score"] for row in rows] == pytest.approx([answer["score"] for answer in answers], abs=1e-5)


@pytest.mark.parametrize("task", ["classes", "adapter"])
def test_a_model_without_a_record_predicts_and_no_cell_is_a_formula(task, capsys):
    trained(task)
    Path("out/wavelet_data.json").unlink()
    Path("new.csv").write_text("id,text\n-1,=1+2\n-2,@oak\n=A1,oak\n")
    capsys.readouterr()
    assert run(["predict", "out", "--data", "new.csv"]) == 0
    rows = list(csv.DictReader(io.StringIO(capsys.readouterr().out)))
    assert [(row["id"], row["text"]) for row in rows] == [("-1", "'=1+2"), ("-2", "'@oak"), ("'=A1", "oak")]
    assert {row["label"] for row in rows} <= {"oak", "elm", "ash"}


def test_a_text_classifier_gets_a_rate_for_its_head_and_a_pipeline_with_its_length(capsys):
    train("encoder --data a.csv --plain --steps 1 --max-length 5 --output out")
    printed = capsys.readouterr().out
    assert "The learning rate is 5e-05 (0.002 for the new head)." in printed
    assert "truncation=True, max_length=5)" in printed


def write_birds(name, text):
    Path(name).write_text("text,label\n" + f"{text},oak\n{text},elm\n" * 4)


@pytest.mark.parametrize(
    ("command", "texts"),
    [
        ("train encoder --data new.csv --plain", "texts"),
        ("train decoder --data new.csv --text {text} --task lm --plain", "texts"),
        ("train encoder --data a.csv --validation new.csv --plain", "validation texts"),
        ("evaluate out --data new.csv", "texts"),
        ("predict out --data new.csv --batch-size 3", "texts"),
    ],
)
def test_the_commands_give_a_large_share_of_unknown_tokens(command, texts, capsys):
    train("encoder --data a.csv --plain --steps 1 --output out")
    for text, is_large in (("owl wren jay oak", True), ("owl" + " oak" * 10, False)):
        write_birds("new.csv", text)
        capsys.readouterr()
        assert run(command.split()) == 0
        said = " ".join(capsys.readouterr().err.split())
        assert (f"cannot read the {texts}: 75% of their tokens" in said, "[UNK]" in said) == (is_large, is_large)


def test_train_advises_no_more_epochs_for_texts_of_unknown_tokens(capsys):
    write_birds("new.csv", "owl")
    train("encoder --data new.csv --validation new.csv --plain")
    printed = capsys.readouterr()
    assert "Train a model whose tokenizer can read the texts." in printed.err
    assert "epochs" not in printed.out + printed.err


def test_an_end_of_text_that_is_also_the_unknown_token_does_not_count(capsys):
    tokenizer_of(WORDS, eos_token="[UNK]").save_pretrained("decoder")
    train("decoder --data a.csv --text {text} --task lm --plain --steps 1")
    assert "unknown" not in capsys.readouterr().err


def test_a_late_failure_leaves_the_earlier_output(monkeypatch, capsys):
    trained("classes")
    predictions = inference.predictions

    def failing(*arguments):
        yield next(predictions(*arguments))
        raise ValueError("the second input is gone")

    monkeypatch.setattr(inference, "predictions", failing)
    Path("labels.csv").write_text("earlier")
    capsys.readouterr()
    for output in ("", "--output labels.csv --force"):
        assert run(f"predict out --data rows.jsonl {output}".split()) == 2
    assert [path.read_text() for path in Path().glob("*labels*")] == ["earlier"]
    assert not capsys.readouterr().out


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("evaluate encoder", "give --data"),
        ("evaluate ./runs/first/tuned --data a.csv", "no folder has that name"),
        ("evaluate encoder --data a.csv", "has no head"),
        ("predict decoder --data a.csv", "predicts no labels"),
        ("predict encoder --data a.csv --output b.xlsx", ".csv or .jsonl"),
        ("predict encoder --data a.csv --output a.csv --force", "would replace the data"),
        ("train encoder --data a.csv --keep-best", "give --output"),
        ("train encoder --data a.csv --image-size 32", "is for images"),
    ],
)
def test_refusals(command, message, capsys):
    assert run(command.split()) == 2
    assert message in capsys.readouterr().err
