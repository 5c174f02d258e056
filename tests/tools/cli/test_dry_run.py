"""A dry run compares the model's configuration with the task, and needs no weights."""

import sys
from pathlib import Path

import pytest
import transformers as hf

from wavelet.tools.cli.app import run

from .conftest import tokenizer_of

CLASSIFY = "--text {question} --label {answer}"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.csv").write_text("question,answer\n" + "Is it an oak?,true\nIs it a cod?,false\n" * 2)
    for name, config in {
        "encoder": hf.BertConfig,
        "decoder": hf.GPT2Config,
        "images": hf.ViTConfig,
        "speech": hf.WhisperConfig,
    }.items():
        config().save_pretrained(name)
    tokenizer_of(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "oak"]).save_pretrained("encoder")
    Path("empty").mkdir()


def dry_run(arguments):
    return run(f"train {arguments} --data a.csv --dry-run".split())


@pytest.mark.parametrize("arguments", ["decoder", f"decoder {CLASSIFY}", f"encoder {CLASSIFY}"])
def test_a_model_that_suits_the_task(arguments, capsys):
    assert dry_run(arguments) == 0
    assert "suits this task" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("encoder", "not a causal language model: give `--text '{question}' --label '{answer}'`"),
        ("images", "classifies images, and no column has the names of image files"),
        (f"images {CLASSIFY}", "--text is for texts, and the model classifies images"),
        (f"speech {CLASSIFY}", "has no head for the classification of texts"),
        ("empty", "cannot be loaded"),
        (f"encoder {CLASSIFY} --max-length 600", "give at most 512"),
        ("decoder --waves many", "--waves many makes no sense"),
    ],
)
def test_a_command_that_cannot_run_is_refused(arguments, message, capsys):
    assert dry_run(arguments) == 2
    assert message in capsys.readouterr().err


def test_without_transformers_it_says_what_it_has_not_checked(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "transformers", None)
    assert dry_run("encoder") == 0
    assert "The model was not checked" in capsys.readouterr().out
