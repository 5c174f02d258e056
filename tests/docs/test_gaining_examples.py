"""The examples that measure their gain run on miniatures of their models, and take the paths that they advertise."""

import re
import runpy
import string
import sys
from pathlib import Path

import pytest
import torch
import transformers

EXAMPLES = Path(__file__).parents[2] / "examples"


def save_encoder(folder):
    letters = string.ascii_lowercase
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *letters, *(f"##{letter}" for letter in letters)]
    (folder / "vocab.txt").write_text("\n".join(words))
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2, "num_hidden_layers": 2}
    rates = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    transformers.BertModel(transformers.BertConfig(vocab_size=len(words), **sizes, **rates)).save_pretrained(folder)


def save_resnet(folder):
    config = transformers.ResNetConfig(embedding_size=32, hidden_sizes=[32], depths=[1], layer_type="basic")
    transformers.ResNetModel(config).save_pretrained(folder)


CASES = {
    "text_classifier": (save_encoder, lambda schedule: schedule.computed < 1),
    "image_classifier": (save_resnet, lambda schedule: "fast convolutions" in schedule.rewritten),
    "tick_tock": (save_encoder, lambda schedule: "tick-tock over 8 batches" in str(schedule)),
}


@pytest.mark.parametrize("name", CASES)
def test_it_takes_its_fast_path_to_the_plain_loops_losses(name, large_models, tmp_path, monkeypatch, capsys):
    save_model, has_run_fast = CASES[name]
    torch.manual_seed(0)
    save_model(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.setattr(torch, "set_flush_denormal", lambda _: True)  # which would outlast the test
    monkeypatch.setattr(sys, "argv", [name, "--model", str(tmp_path), "--batch-size", "8", "--steps", "4"])

    engine = runpy.run_path(str(EXAMPLES / f"{name}.py"))["engine"]
    printed = capsys.readouterr().out
    losses = [float(loss) for loss in re.findall(r"loss (\d\.\d+)", printed)]
    assert has_run_fast(engine.schedule), engine.schedule
    assert len(losses) == 8
    assert losses[1::2] == pytest.approx(losses[::2], abs=2e-3)
    assert "times the plain loop's speed" in printed


def test_the_index_lists_every_example():
    linked = set(re.findall(r"\]\((\w+\.\w+)\)", (EXAMPLES / "README.md").read_text(encoding="utf-8")))
    assert linked == {path.name for path in EXAMPLES.iterdir() if path.suffix in (".py", ".toml")}
